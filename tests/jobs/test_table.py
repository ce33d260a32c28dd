"""The replicated jobs, without a cluster."""

import random

import msgspec
import pytest
import xxhash
from msgspec.structs import replace

from octopii.environment import Environment
from octopii.errors import CommandError, LeaseEnded, StoreFull
from octopii.jobs import attempts, index, messages, queries, states, task_jobs
from octopii.jobs.messages import (
    MAX_PAYLOAD_BYTES,
    AddWorker,
    CancelJob,
    Claim,
    DeclaredTask,
    Enqueue,
    EnqueueMany,
    EnqueueOptions,
    GetJob,
    GetJobStatus,
    GetOutcome,
    GetSchedule,
    GetWork,
    JobPage,
    ListJobs,
    Outcome,
    PauseQueue,
    RetryJob,
    StatusRecord,
    TaskLimits,
    Tick,
)
from octopii.jobs.tasks import TaskCall
from octopii.replica.apply.command_jobs import CommandJobs
from octopii.store.messages import (
    FIRST_CLIENT_LEASE,
    Attempt,
    EndLeases,
    KeyChange,
    NewLease,
    Write,
    attempt_key,
    encode,
    query_subject,
    queue_name,
)
from octopii.version import CLUSTER_VERSION
from tests.jobs.tables import START, Table, done
from tests.support.tracing import lines_of

SMALL = {"jobs": 12, "size_bytes": 300, "displaceable_jobs": 3, "tasks": 3, "workers": 3, "traceback_bytes": 20}
LIMITS = (None, TaskLimits(), TaskLimits(1), TaskLimits(0, 2, 3.0), TaskLimits(1, 2, 3.0, per_key=True))
LEASES = [FIRST_CLIENT_LEASE + number for number in range(4)]


def random_command(rng, one):
    """Any command, which mostly fits the state."""
    jobs, name, lease = one.built_in.jobs, rng.choice("aaabbcd"), rng.choice(LEASES)
    job, kind = rng.choice([1, *jobs.index.jobs]), rng.random()
    if kind < 0.25:
        delay, key = rng.choice((0, 0, 1.5)), rng.choice(("", "", "", "k", "l"))
        at, expires = rng.choice((0, 0, START + one.seconds + 1)), rng.choice((0, 0, 2))
        options = rng.choice((None, EnqueueOptions(rng.choice(("", "x", "y")), rng.random() < 0.5, at, expires)))
        if one.built_in.version > 2 and rng.random() < 0.1:
            return EnqueueMany(name, "q", [b"", b"", b"1"], delay, 0, options)
        return Enqueue(name, rng.choice("qr"), bytes(rng.choice((1, 1, 60))), delay, rng.randint(-1, 1), key, options)
    if kind < 0.28 and one.built_in.version > 2:
        return PauseQueue(rng.choice("qr"), rng.random() < 0.3)
    if kind < 0.37:
        tasks = [
            DeclaredTask(each, rng.choice("qr"), rng.choice(("", "x", "x", "y")), rng.choice(LIMITS))
            for each in (name, "a")
        ]
        return AddWorker(lease, 15.0, "worker", tasks, rng.choice((0, 0, *LEASES)), rng.choice((0, 0, 5)))
    if kind < 0.67:
        running = [each for each in jobs.index.jobs.values() if each.state == "running" and rng.random() < 0.8]
        ends = ("succeeded", "delayed", "failed")
        outcomes = [
            Outcome(
                each.id,
                each.attempts - (rng.random() < 0.2),
                rng.choice(ends),
                rng.choice((0, 9)),
                bytes(40),
                "error",
                "traceback",
                "type",
                rng.random() < 0.2,
                rng.random() < 0.2,
            )
            for each in running
            if rng.random() < 0.3
        ]
        sequence = (jobs.workers.records[lease].sequence if lease in jobs.workers.records else 0) + (rng.random() < 0.9)
        interrupted = [(each, 1) for each in sorted(jobs.index.by_worker.get(lease, ())) if each % 2]
        return Claim(lease, sequence, outcomes, [each.id for each in running], rng.randrange(4), interrupted)
    if kind < 0.75 and (schedule := jobs.schedules.records.get(name)):
        now = START + one.seconds
        return Tick(
            name,
            schedule.definition,
            schedule.next_at,
            now + 1,
            schedule.next_at,
            rng.random() < 0.5,
            False,
            1,
            rng.choice((0, 2)),
        )
    return rng.choice((CancelJob(job), RetryJob(job), EndLeases([lease]), EndLeases([lease]), EndLeases([])))


def effect(one, command):
    """The result of a command, and the subjects that it has changed."""
    try:
        result = one.apply(command)
    except CommandError as error:
        result = repr(error)
    return result, one.built_in.take_changed_subjects(), one.built_in.store.usage, one.built_in.jobs.usage


def results_of(one, asked):
    """The encoded results of queries."""
    return {query: one.built_in.query(query) for query in asked}


def replicated_status(one):
    """The status without the count of unfit jobs, which by design is in no snapshot."""
    status = one.query(GetJobStatus(), StatusRecord)
    return replace(status, tasks=[replace(task, unfit=0) for task in status.tasks])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "upgrade_at", "version"),
    [(0, 400, 3), (1, 150, 3), (2, 0, 3), (3, 50, CLUSTER_VERSION), (4, 0, CLUSTER_VERSION)],
)
def test_a_restored_table_behaves_as_the_original(seed, upgrade_at, version):
    """At any point, byte for byte. A rejected command changes nothing, and no observed query changes unnoticed."""
    rng, one, other = random.Random(seed), Table(version=2, **SMALL), Table(**SMALL)
    effect(one, Enqueue("a", "q", b""))
    for step in range(400):
        if step == upgrade_at:
            one.built_in.version = version
            one.built_in.change_jobs()
        one.seconds = other.seconds = one.seconds + rng.choice((0, 0.1, 0.7) * 20 + (15 * 86_400,))
        command, before = random_command(rng, one), one.snapshot()
        observed = [*map(GetWork, LEASES), *map(GetSchedule, "abcd"), *map(GetOutcome, one.built_in.jobs.index.jobs)]
        seen = results_of(one, map(encode, observed))
        other.load(before)
        result, subjects, *_ = expected = effect(one, command)
        assert effect(other, command) == expected
        assert other.snapshot() == one.snapshot()
        assert not isinstance(result, str) or one.snapshot() == before
        asked = [*seen, encode(ListJobs())]
        assert results_of(one, asked) == results_of(other, asked)
        assert replicated_status(one) == replicated_status(other)
        for query, found in results_of(one, seen).items():
            if found != seen[query] and query_subject(query) not in subjects:  # only news are worth a wake-up
                old, new = map(msgspec.msgpack.decode, (seen[query], found))
                assert query_subject(query) == messages.WORK_SUBJECT
                assert old is None or new == [False, *old[1:]]


def version_2_history(seed, steps):
    """Yield the time, a random command with all fields of version 3, and its result under version 2."""
    rng, one = random.Random(seed), Table(version=2, **SMALL)
    for _ in range(steps):
        one.seconds += rng.choice((0, 0.1, 0.7) * 20 + (15 * 86_400,))
        command = random_command(rng, one)
        try:
            yield one.seconds, encode(command), encode(one.apply(command))
        except CommandError:
            yield one.seconds, encode(command), b"rejected"


@pytest.mark.slow
def test_cluster_version_2_applies_as_release_1_1():
    """Members compare results. The digest is that of the results which release 1.1.0 gives for these commands."""
    results = b"".join(result for _, _, result in version_2_history(0, 3000))
    assert xxhash.xxh3_64_hexdigest(results) == "58e25180db8be749"


@pytest.mark.slow
def test_malformed_commands_are_rejected_whole():
    """Any field may have any value. What is accepted can be saved, restored and listed."""
    rng, one = random.Random(1), Table(**SMALL)
    odd = (None, -1, 0, 2**63 - 1, 2**64 - 1, 1e308, float("nan"), float("inf"), "", "x" * 256, b"", [], [[]], [0, 0])
    one.enqueue()
    for _ in range(1500):
        fields = inner = msgspec.msgpack.decode(encode(random_command(rng, one)))
        if rng.random() < 0.7:
            at = rng.randrange(1, len(fields))
            while isinstance(inner[at], list) and inner[at] and rng.random() < 0.7:
                inner, at = inner[at], rng.randrange(len(inner[at]))
            inner[at] = rng.choice(odd)
        before, one.seconds = one.snapshot(), one.seconds + 0.5
        try:
            one.apply(fields)
        except CommandError:
            assert one.snapshot() == before
        else:
            one.load(one.snapshot())
            one.query(GetJobStatus(), StatusRecord)
            one.query(ListJobs(), JobPage)


# --- attempts ---------------------------------------------------------------------------------------------------------


def test_one_outcome_is_recorded():
    """That of an earlier attempt is refused, and so is a repetition."""
    one = Table()
    job, first, second = one.enqueue(), one.join(), one.join()
    one.claim(first)
    one.leave(first)
    assert one.claim(second).jobs[0].attempt == 2
    with pytest.raises(LeaseEnded):
        one.claim(first, 0, done(job))
    assert one.claim(one.join(previous=first), 0, done(job, b"\1")).refused == [job]
    assert one.claim(second, 0, done(job, b"\2", 2), done(job, b"\3", 2)).refused == [job]
    assert one.job(job).result == b"\2"


def test_a_lost_reply_strands_no_job():
    """The next claim gives it back, and a claim that arrives after a later one takes none."""
    one = Table()
    job, worker = one.enqueue(), one.join()
    one.claim(worker)
    one.claim(worker, 0)
    with pytest.raises(CommandError, match="later claim"):
        one.apply(Claim(worker, 2, [], [], 1))
    assert (one.job(job).state, one.job(job).losses) == ("queued", 0)


def test_a_job_that_kills_its_workers_fails_alone():
    """The jobs that ran beside it are not blamed."""
    one = Table()
    killer, *others = (one.enqueue() for _ in range(3))
    taken = []
    for _ in range(task_jobs.MAX_LOSSES):
        worker = one.join()
        taken.append([job.id for job in one.claim(worker, 8).jobs])
        one.leave(worker)
    assert taken == [[killer, *others], [killer, *others], [killer]]
    assert [one.job(job).state for job in (killer, *others)] == ["failed", "queued", "queued"]
    assert one.job(killer).error.startswith("WorkerLost")


# --- limits -----------------------------------------------------------------------------------------------------------


def write_key_and_lock(one, name):
    """Put a key, and enter the queue of a lock."""
    lease = FIRST_CLIENT_LEASE + 1000 + ord(name)
    one.apply(Write([KeyChange(name, b"")]))
    attempt = KeyChange(attempt_key(queue_name("lock", name), lease), encode(Attempt("me", 1)), lease)
    one.apply(Write([attempt], leases=[NewLease(lease, 15.0)]))


@pytest.mark.parametrize(
    ("limits", "name", "add"),
    [
        ({"jobs": 3}, "jobs", lambda one, _: one.enqueue()),
        ({"size_bytes": 35}, "job_bytes", lambda one, number: one.enqueue(key=f"{number:09}")),
        ({"tasks": 3}, "tasks", lambda one, number: one.enqueue(f"task {number}")),
        ({"tasks": 3}, "tasks", lambda one, number: one.join(f"task {number}")),
        ({"tasks": 3}, "tasks", lambda one, number: one.leave(one.join(f"task {number}", schedule="x"))),
        ({"workers": 3}, "workers", lambda one, _: one.join()),
    ],
)
def test_a_full_queue_blocks_neither_keys_nor_locks(limits, name, add):
    """The error names the limit."""
    one = Table(**limits)
    for number in range(3):
        add(one, number)
    with pytest.raises(StoreFull) as full:
        add(one, 3)
    assert full.value.limit == name
    write_key_and_lock(one, "a")


def test_a_full_store_blocks_no_jobs():
    """A worker needs no room for its lease."""
    one = Table({"keys": 2, "leases": 1})
    write_key_and_lock(one, "a")
    with pytest.raises(StoreFull):
        write_key_and_lock(one, "b")
    job, worker = one.enqueue(), one.join()
    one.claim(worker)
    assert not one.claim(worker, 0, done(job)).refused


def test_results_make_room_unless_they_have_a_key():
    """The oldest go first. A repetition of a key needs no room."""
    one = Table(jobs=4, displaceable_jobs=2)
    jobs, worker = [one.enqueue(key="k"), one.enqueue(), one.enqueue(), one.enqueue()], one.join()
    one.claim(worker, 4)
    one.claim(worker, 0, *map(done, jobs))
    assert [bool(one.job(job)) for job in jobs] == [True, False, True, True]
    for _ in range(3):
        one.enqueue()
    assert [bool(one.job(job)) for job in jobs] == [True, False, False, False]
    assert one.enqueue(key="k") == jobs[0]


def test_failed_jobs_cannot_fill_the_queue_for_good():
    """The error says what fills it, and cancelling helps."""
    one = Table(jobs=1)
    job, worker = one.enqueue(), one.join()
    one.claim(worker)
    one.claim(worker, 0, Outcome(job, 1, "failed", messages.KEEP_FAILED_SECONDS))
    with pytest.raises(StoreFull, match="1 have failed"):
        one.enqueue()
    assert one.apply(CancelJob(job))
    one.enqueue()


@pytest.mark.parametrize(("version", "traceback"), [(2, ""), (CLUSTER_VERSION, "trace")])
def test_a_full_queue_records_outcomes_without_their_large_parts(version, traceback):
    """So its bytes stay bounded, and its jobs still finish. From version 3 on, tracebacks have room of their own."""
    one = Table(version=version, size_bytes=100)
    jobs, worker = [one.enqueue(key=key) for key in "abc"], one.join()
    one.claim(worker, 3)
    failure = Outcome(jobs[2], 1, "failed", 9.0, b"", "error", "trace")
    one.claim(worker, 0, done(jobs[0], bytes(200)), done(jobs[1], bytes(200)), failure)
    found = [(each.state, len(each.result), each.traceback) for each in map(one.job, jobs)]
    assert found == [("succeeded", 200, ""), ("succeeded", 0, ""), ("failed", 0, traceback)]


def test_one_command_does_bounded_work(monkeypatch):
    """Timers, claimed bytes, and the jobs and priorities that a query looks at. The rest follows."""
    monkeypatch.setattr(states, "MAX_TIMERS_PER_ENTRY", 4)
    monkeypatch.setattr(queries, "MAX_SCANNED_JOBS", 4)
    monkeypatch.setattr(index, "MAX_SCANNED_PRIORITIES", 1)
    one = Table()
    jobs = [one.enqueue("task", bytes(MAX_PAYLOAD_BYTES), delay=1.0, priority=each) for each in range(6)]
    one.wait(1)
    assert [one.job(job).state for job in jobs] == ["queued"] * 4 + ["delayed"] * 2
    assert one.built_in.jobs.usage.wakeup == 1
    one.wait(1)
    assert one.query(ListJobs(task="other"), JobPage) == JobPage([], jobs[3])
    assert one.query(GetJobStatus(), StatusRecord).tasks[0].oldest_at == START + 2
    claimed = one.claim(one.join(), 6)
    assert (len(claimed.jobs), claimed.more) == (attempts.MAX_CLAIMED_BYTES // MAX_PAYLOAD_BYTES, True)


def test_finished_jobs_expire():
    """Then nothing is left of their task."""
    one = Table()
    one.apply(CancelJob(job := one.enqueue()))
    one.wait(states.KEEP_CANCELLED_SECONDS - 1)
    assert one.job(job)
    one.wait(1)
    assert (one.job(job), one.query(GetJobStatus(), StatusRecord).tasks) == (None, [])


# --- cost -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_job_costs_the_same_however_many_wait():
    """Also those that are delayed, or of another task."""

    def cost(waiting):
        one = Table()
        worker = one.join()
        for number in range(waiting):
            one.enqueue(("task", "other")[number % 2], delay=(0.0, 0.0, 99.0)[number % 3])

        def run():
            one.enqueue()
            one.claim(worker, 0, done(one.claim(worker).jobs[0].id))
            one.query(GetWork(worker))
            one.query(GetJobStatus())
            one.wait(1)

        return lines_of(run)

    cost(12)  # the first decoding of a type runs Python code
    assert cost(6000) < 1.3 * cost(12)


def test_many_tasks_and_large_commands_cost_no_square():
    """A worker with ten times the tasks, or a command with ten times the jobs, costs ten times as much."""

    def join(count):
        return lines_of(lambda: Table().join(*map(str, range(count))))

    def enqueue(count):
        outbox = CommandJobs(Table().built_in.change_jobs, Environment())
        return lines_of(lambda: [outbox.add(TaskCall(None, Enqueue("new", "", b""))) for _ in range(count)])

    assert join(300) < 11 * join(30)
    assert enqueue(300) < 11 * enqueue(30)


# --- formats ----------------------------------------------------------------------------------------------------------


def test_jobs_need_cluster_version_2():
    """Before it, a snapshot has no block that a node of 1.0 could not read."""
    one = Table()
    one.built_in.version = 1
    one.apply(Write([KeyChange("key", b"")]))
    before = one.snapshot()
    for command in (Enqueue("task", "", b""), AddWorker(LEASES[0], 15.0, "", []), CancelJob(1)):
        with pytest.raises(CommandError, match="cluster version 2"):
            one.apply(command)
    one.wait(1)
    assert (one.query(GetJob(1)), one.built_in.jobs.capture(), one.snapshot()) == (None, None, before)


def test_a_restored_cluster_uses_no_id_again():
    """The old cluster has gone on after the backup."""
    one = Table()
    kept, backup = one.enqueue(), one.snapshot()
    lost = [one.enqueue() for _ in range(100)]
    one.seconds += 1
    one.load(backup, b"another")
    assert one.enqueue() > max(lost)
    assert one.job(kept).state == "queued"


def test_the_formats_of_version_2_are_as_documented():
    """Logs and snapshots keep them, so a field may only be added at the end."""
    one, lease = Table(version=2), LEASES[0]
    one.apply([21, lease, 15.0, "host", [["task", "mail", "daily"]], 0, 7])
    job = one.apply([20, "task", "mail", b"\x80", 0.0, 3, "key"])
    assert one.apply([22, lease, 1, [], [], 2]) == [[[job, "task", b"\x80", 1, 0, START, 0.0]], False, [], []]
    one.apply([22, lease, 2, [[job, 1, "failed", 9.0, b"", "error", "trace"]], [], 0])
    assert one.apply([23, "task", "daily", 0.0, START + 5, 0.0, False, False]) == START
    assert (one.apply([25, job]), one.apply([24, job])) == (True, True)
    task = ["task", "mail", 2, False, 0, 1, 1, [0, 0, 1.0, False], 0]
    worker = [lease, "host", 7, [["task", "mail", "daily", None]], 2, 0, [], []]
    schedule = ["task", "daily", START, START + 5, 0.0, 0, 0, 0.0]
    record = [
        job,
        "task",
        b"\x80",
        "cancelled",
        86_400.0,
        START,
        START,
        3,
        "key",
        0.0,
        1,
        0,
        0,
        0,
        b"",
        "error",
        "trace",
        *(None, 0.0, "", "", 0, 0, b""),
    ]
    assert encode([5, job, [task], [worker], [schedule], []]) in one.snapshot()
    assert encode([6, [record]]) in one.snapshot()
