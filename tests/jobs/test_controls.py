"""What cluster version 3 adds to the replicated jobs: limits, unique jobs, dates, pauses, and whom a crash blames."""

import random

import pytest

from octopii.errors import CommandError, StoreFull
from octopii.jobs import attempts, rates, states, task_jobs
from octopii.jobs.messages import (
    MAX_CRASHES,
    CancelJob,
    EnqueueMany,
    EnqueueOptions,
    GetJobStatus,
    GetSchedule,
    Outcome,
    PauseQueue,
    QueueRecord,
    RetryJob,
    ScheduleRecord,
    StatusRecord,
    TaskLimits,
    Tick,
    Work,
)
from octopii.store.messages import encode
from octopii.version import CLUSTER_VERSION
from tests.jobs.tables import START, Table, add, done, take, work
from tests.support.tracing import lines_of

# --- max_running and rate ---------------------------------------------------------------------------------------------


def test_max_running_holds_across_workers():
    """The jobs that wait delay no other task. The end of a job, or of its worker, wakes another worker."""
    one = Table()
    first, second = (one.join("task", limits=TaskLimits(2)) for _ in range(2))
    jobs = [one.enqueue() for _ in range(5)]
    assert (take(one, first, 1), take(one, second)) == (jobs[:1], jobs[1:2])
    asleep = work(one, second)
    assert not asleep.has_jobs
    assert take(one, first, 10, done(jobs[0])) == jobs[2:3]
    assert work(one, second) == asleep
    one.leave(first)
    assert work(one, second) == Work(True, asleep.arrivals + 1, 0, 0)
    assert len(take(one, second, running=jobs[1:2])) == 1


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(3))
def test_claims_take_the_first_jobs_that_the_limits_allow(seed):
    """A search through all jobs finds the same ones, while deploys change the limits."""
    rng, one = random.Random(seed), Table()
    limits, running, worker = TaskLimits(), [], 0
    for _ in range(150):
        one.seconds += 0.1
        if not worker or rng.random() < 0.1:
            limits = TaskLimits(rng.randrange(4), per_key=rng.random() < 0.7)
            worker = one.join(limits=limits, previous=worker)
        add(one, priority=rng.randrange(2), key=rng.choice(("", "a", "a", "b", "c")))
        jobs = one.built_in.jobs.index.jobs
        ended = [job for job in running if rng.random() < 0.3]
        running, expected, wanted = [job for job in running if job not in ended], [], rng.randrange(3)
        for job in sorted(jobs.values(), key=lambda each: (-each.priority, each.id)):
            rivals = [
                each for each in running + expected if not limits.per_key or jobs[each].limit_key == job.limit_key
            ]
            if job.state == "queued" and len(expected) < wanted and not 0 < limits.max_running <= len(rivals):
                expected.append(job.id)
        assert take(one, worker, wanted, *map(done, ended), running=running) == expected
        running += expected


def test_no_period_has_more_starts_than_the_rate():
    """And nearly as many start as it allows, although a window has a bounded size."""
    one, starts = Table(), []
    worker = one.join(limits=TaskLimits(0, 100, 10.0))
    one.apply(EnqueueMany("task", "default", [b""] * 400))
    taken = []
    for _ in range(600):
        one.wait(0.05)
        taken = take(one, worker, 1, *map(done, taken))
        starts += [one.seconds] * len(taken)
        assert len(one.built_in.jobs.index.tasks["task"].windows[""].starts) <= rates.SLOTS_PER_PERIOD + 1
    assert all(later - earlier >= 10 for earlier, later in zip(starts, starts[100:], strict=False))
    assert len(starts) == 300


def test_a_rate_wakes_workers_and_forgets_its_keys():
    """Its starts survive a snapshot and a deploy, and the number of keys that it remembers has a limit."""
    one, limits = Table(rate_keys=2), TaskLimits(0, 1, 60.0, per_key=True)
    worker = one.join(limits=limits)
    first, second, other = add(one, key="a"), add(one, key="a"), add(one, key="b")
    assert take(one, worker) == [first, other]
    assert take(one, worker, 10, done(first), done(other)) == []
    with pytest.raises(StoreFull, match="shorter periods"):
        add(one, key="c")
    one.leave(worker)
    one.load(one.snapshot())
    worker = one.join(limits=limits)
    one.wait(59)
    assert (take(one, worker), one.built_in.jobs.usage.wakeup) == ([], 60)
    one.wait(1)
    assert work(one, worker).has_jobs
    assert take(one, worker) == [second]
    assert list(one.built_in.jobs.index.tasks["task"].windows) == ["a"]


@pytest.mark.parametrize(("old", "new"), [(86_400.0, 10.0), (10.0, 3600.0)])
def test_a_new_period_holds_for_earlier_starts(old, new):
    """Whoever corrects "1/d" to "1/10s" does not wait for a day, and a longer period is not exceeded."""
    one = Table()
    worker, first, second = one.join(limits=TaskLimits(0, 1, old)), one.enqueue(), one.enqueue()
    assert take(one, worker) == [first]
    one.wait(5)
    worker = one.join(limits=TaskLimits(0, 1, new), previous=worker)
    one.wait(new - 6)
    assert take(one, worker, 1, done(first)) == []
    one.wait(1)
    assert work(one, worker).has_jobs
    assert take(one, worker) == [second]


def at_their_rate(keys):
    """Return a table in which each key has used up its rate of "1/d" and has a job that waits, and the worker."""
    one = Table()
    worker = one.join(limits=TaskLimits(0, 1, 86_400.0, True))
    for key in range(keys):
        one.apply(EnqueueMany("task", "", [b""] * 2, options=EnqueueOptions(str(key))))
    one.claim(worker, 0, *map(done, take(one, worker, keys)))
    return one, worker


@pytest.fixture
def small_steps(monkeypatch):
    """Let one entry convert three windows."""
    for module in (states, task_jobs):
        monkeypatch.setattr(module, "MAX_TIMERS_PER_ENTRY", 3)


def test_a_new_rate_costs_one_entry_the_same_for_any_number_of_keys(small_steps):
    """Rewriting all of them at once would delay every other command."""

    def cost(keys):
        one, _ = at_their_rate(keys)
        return lines_of(lambda: (one.join(limits=TaskLimits(0, 2, 60.0, True)), one.wait(1)))

    assert cost(100) < 1.3 * cost(10)


@pytest.mark.parametrize("new", [TaskLimits(0, 1, 1.0, True), TaskLimits(0, 99, 60.0), TaskLimits()], ids=repr)
def test_a_new_rate_reaches_all_keys_in_steps(small_steps, new):
    """The leader is asked for the entries, and a member that starts from a snapshot meanwhile agrees."""
    (one, worker), (other, _), started = at_their_rate(10), at_their_rate(10), []
    for each in (one, other):
        each.wait(5)
        for limits in (new, TaskLimits(0, 1, 3600.0, True), new):  # as in a deploy that is rolled back and repeated
            worker = each.join(limits=limits)
    for _ in range(4):
        other.load(one.snapshot())
        taken = take(one, worker, running=started)
        assert take(other, worker, running=started) == taken
        started += taken
        for each in (one, other):
            if each.built_in.jobs.usage.wakeup <= each.seconds:
                each.wait(0)
        assert one.snapshot() == other.snapshot()
    assert (len(started), one.built_in.jobs.usage.wakeup > one.seconds) == (10, True)


def test_a_worker_of_1_1_keeps_the_limits():
    """It obeys them too, also as the only worker. A newer worker that declares none removes them."""
    one = Table()
    jobs, new, old = [one.enqueue() for _ in range(3)], one.join(limits=TaskLimits(1)), one.join()
    one.leave(new)
    assert take(one, old) == jobs[:1]
    one.join(limits=TaskLimits())
    assert work(one, old).has_jobs
    assert take(one, old, running=jobs[:1]) == jobs[1:]


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout", "cancel"])
def test_code_that_goes_on_counts_as_running(is_cancelled):
    """For `max_running` and for the next tick, until its worker says that it has ended, even if the job is gone."""
    one = Table()
    worker = one.join(schedule="x", limits=TaskLimits(1))
    one.apply(Tick("task", "x", 0.0, START))

    def tick():
        record = one.query(GetSchedule("task"), ScheduleRecord)
        one.wait(100_000)
        one.apply(Tick("task", "x", record.next_at, record.next_at + 1, record.next_at))
        return one.query(GetSchedule("task"), ScheduleRecord)

    job, waiting = tick().job, one.enqueue()
    assert take(one, worker) == [job]
    if is_cancelled:
        one.apply(CancelJob(job))
    else:
        assert take(one, worker, 1, Outcome(job, 1, "failed", 1.0), running=[job]) == []
    assert (tick().job, one.job(job)) == (job, None)
    assert take(one, one.join(schedule="x")) == take(one, worker, running=[job]) == []
    assert take(one, worker) == [waiting]
    assert tick().job > waiting


def test_a_job_that_its_worker_still_runs_delays_no_other_of_its_key():
    """The worker cannot take its retry yet, but it takes the next job."""
    one = Table()
    worker, stuck = one.join(limits=TaskLimits(2, per_key=True)), add(one, key="a", priority=1)
    take(one, worker)
    following = add(one, key="a")
    assert take(one, worker, 1, Outcome(stuck, 1, "delayed", 0.0), running=[stuck]) == [following]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waiting", "keys"),
    [(3000, 500), pytest.param(1_000_000, 100_000, marks=[pytest.mark.heavy, pytest.mark.timeout(900)])],
)
@pytest.mark.parametrize(
    "limits", [TaskLimits(1, per_key=True), TaskLimits(0, 1, 3600.0, True), TaskLimits(1)], ids=repr
)
def test_jobs_that_wait_for_a_limit_cost_others_nothing(limits, waiting, keys):
    """A job behind them, of another key or task, runs as many lines of Python as one behind a few."""

    def cost(waiting, keys):
        one = Table()
        worker = one.join("task", "other", limits=limits)
        for key in range(keys):
            one.apply(EnqueueMany("task", "", [b""] * (waiting // keys), options=EnqueueOptions(str(key))))
        while one.claim(one.join(limits=limits), 10_000).more:  # each key is at its limit
            pass

        def run():
            job = add(one, task="task" if limits.per_key else "other", key="new")
            assert work(one, worker).has_jobs
            assert take(one, worker) == [job]
            assert take(one, worker, 10, done(job)) == []
            one.query(GetJobStatus())
            one.wait(1)

        return lines_of(run)

    cost(12, 4)  # the first decoding of a type runs Python code
    assert cost(waiting, keys) < 1.3 * cost(12, 4)


# --- unique, at and expires -------------------------------------------------------------------------------------------


def test_unique_jobs_merge_until_they_start():
    """A merged request needs no room. Other arguments, and a request during a run or after it, make a job."""
    one = Table(jobs=2)
    worker, first = one.join(), add(one, is_unique=True)
    other = add(one, b"other", is_unique=True)
    assert add(one, is_unique=True) == first != other
    one.apply(CancelJob(other))
    take(one, worker)
    second = add(one, is_unique=True)
    one.claim(worker, 0, Outcome(first, 1, "delayed", 5.0))
    assert add(one, is_unique=True) == second != first


def test_unique_jobs_of_different_keys_do_not_merge():
    """Each counts for the limit of its own key. A full queue takes only the request that is merged."""
    one = Table(jobs=3)
    jobs = [add(one, is_unique=True, key=key) for key in ("a", "b", "")]
    one.load(one.snapshot())
    assert (len(set(jobs)), add(one, is_unique=True, key="b")) == (3, jobs[1])
    with pytest.raises(StoreFull):
        add(one, is_unique=True, key="c")


def test_a_merged_request_is_neither_late_nor_lost():
    """The job is due as early, is as urgent, and expires as late as any of its requests."""
    one = Table()
    job = add(one, is_unique=True, at=START + 100, expires=5.0)
    assert add(one, is_unique=True, delay=10.0, expires=5.0, priority=2) == job
    assert add(one, is_unique=True, delay=50.0, expires=5.0) == job
    one.wait(9)
    assert one.job(job).state == "delayed"
    one.wait(95)
    assert (one.job(job).state, one.job(job).priority) == ("queued", 2)
    add(one, is_unique=True)
    one.wait(1000)
    assert one.job(job).state == "queued"


def test_neither_an_outage_nor_a_restore_shifts_a_date():
    """They do shift a delay."""
    one = Table()
    dated, delayed, past = add(one, at=START + 100), one.enqueue(delay=100.0), add(one, at=START - 1)
    assert (one.built_in.jobs.usage.wakeup_date, one.job(past).state) == (START + 100, "queued")
    one.load(one.snapshot(), b"another")
    one.outage = 98
    one.wait(1)
    assert one.job(dated).state == "delayed"
    one.wait(1)
    assert (one.job(dated).state, one.job(delayed).state) == ("queued", "delayed")


def test_a_job_expires_unless_it_has_started():
    """The time counts from when it is due. A retry by hand runs it anyway."""
    one = Table()
    worker, started = one.join(), add(one, expires=10.0)
    take(one, worker)
    one.claim(worker, 0, Outcome(started, 1, "delayed", 0.0))
    jobs = [add(one, expires=10.0), add(one, expires=10.0, delay=5.0), add(one, expires=10.0, at=START + 6)]
    for seconds, expired in ((9, 0), (1, 1), (5, 2), (1, 3)):
        one.wait(seconds)
        assert [one.job(job).error_type for job in jobs] == ["Expired"] * expired + [""] * (3 - expired)
    one.apply(RetryJob(jobs[0]))
    assert (one.job(jobs[0]).error, one.job(jobs[0]).error_type) == ("", "")
    assert take(one, worker) == [started, jobs[0]]


def test_an_outage_lets_no_delayed_job_expire_before_it_is_due():
    """The outage is longer than `expires`, and has ended long before the delay."""
    one = Table()
    worker, job = one.join(), add(one, delay=3600.0, expires=60.0)
    one.outage = 120
    one.wait(3479)
    assert take(one, worker) == []
    one.wait(1)
    assert take(one, worker) == [job]


def test_a_claim_takes_no_expired_job(monkeypatch):
    """The leader may not have written its entry yet. One claim passes over a bounded number of them."""
    monkeypatch.setattr(attempts, "MAX_TIMERS_PER_ENTRY", 2)
    one = Table()
    worker, _, fresh = one.join(), [add(one, expires=1.0) for _ in range(3)], one.enqueue()
    one.outage = 1
    claimed = one.claim(worker, 10)
    assert (claimed.jobs, claimed.more, take(one, worker)) == ([], True, [fresh])


def test_the_job_of_a_tick_has_a_priority_and_expires():
    """The time counts from the tick, so a job that catches up too late does not run."""
    one = Table()
    worker = one.join(schedule="x")
    one.apply(Tick("task", "x", 0.0, START + 10))
    one.wait(30)
    one.apply(Tick("task", "x", START + 10, START + 99, START + 10, priority=4, expires=20.0))
    assert take(one, worker) == []
    job = one.job(one.query(GetSchedule("task"), ScheduleRecord).job)
    assert (job.state, job.priority) == ("cancelled", 4)


def test_many_jobs_are_made_together_or_not_at_all():
    """Unique ones merge with each other."""
    one = Table(jobs=3)
    first, same, _ = one.apply(EnqueueMany("task", "", [b"a", b"a", b"b"], options=EnqueueOptions(is_unique=True)))
    before = one.snapshot()
    with pytest.raises(StoreFull):
        one.apply(EnqueueMany("task", "", [b"c", b"d"]))
    assert (first, one.snapshot()) == (same, before)


# --- outcomes and deaths ----------------------------------------------------------------------------------------------


def test_a_postponed_job_has_not_failed():
    """It keeps its last error, and a repetition of the outcome does not postpone its next run."""
    one = Table()
    worker, job = one.join(), one.enqueue()
    take(one, worker)
    take(one, worker, 1, Outcome(job, 1, "delayed", 0.0, error="OSError: no", error_type="OSError"))
    one.claim(worker, 0, postponed := Outcome(job, 2, "delayed", 30.0, is_postponed=True))
    one.wait(29)
    assert take(one, worker) == []
    one.wait(1)
    (claimed,) = one.claim(worker).jobs
    assert (claimed.visible_attempt, claimed.failures, one.job(job).error_type) == (2, 1, "OSError")
    assert one.claim(worker, 0, postponed, running=[job]).refused == [job]
    assert one.query(GetJobStatus(), StatusRecord).tasks[0].failed_attempts == 1


def test_a_retry_by_hand_counts_postponements_anew():
    """Otherwise a job that has given up would do so again at once. The earlier ones still are no attempts."""
    one = Table()
    worker, job = one.join(), one.enqueue()
    take(one, worker)
    (claimed,) = one.claim(worker, 1, Outcome(job, 1, "delayed", 0.0, is_postponed=True)).jobs
    assert (claimed.visible_attempt, claimed.visible_postponements) == (1, 1)
    one.claim(worker, 0, Outcome(job, 2, "failed", 99.0))
    one.apply(RetryJob(job))
    (claimed,) = one.claim(worker).jobs
    assert (claimed.visible_attempt, claimed.visible_postponements) == (2, 0)


def test_a_crash_blames_only_its_job():
    """It uses up no retry, and the job goes on running beside others."""
    one = Table()
    worker, healthy, job = one.join(), one.enqueue(), one.enqueue()
    take(one, worker)
    for attempt in range(1, MAX_CRASHES + 1):
        crash = Outcome(job, attempt, "failed", 9.0, error="killed", is_crash=True)
        assert take(one, worker, 1, crash, running=[healthy]) == [job] * (attempt < MAX_CRASHES)
    assert (one.job(job).state, one.job(job).error, one.job(job).failures) == ("failed", "killed", 0)
    assert (one.job(healthy).state, one.job(healthy).losses) == ("running", 0)


def test_a_healthy_job_survives_others_that_kill_its_workers():
    """A new killer arrives for each worker. Only a job that was alone is blamed for good."""
    one, killers = Table(), []
    healthy = one.enqueue()
    for number in range(20):
        killers += [one.enqueue()] if number < 4 else []
        worker = one.join()
        if (taken := take(one, worker)) == [healthy]:
            one.claim(worker, 0, done(healthy, attempt=one.job(healthy).attempts))
        one.leave(worker)
    assert (taken, one.job(healthy).state) == ([], "succeeded")
    assert {(one.job(job).state, one.job(job).error_type) for job in killers} == {("failed", "WorkerLost")}


def test_one_busy_worker_makes_room_for_a_job_that_has_to_run_alone():
    """The other workers go on meanwhile. If one of them takes the job, the first is woken."""
    one = Table()
    suspect = one.enqueue(priority=1)
    first, second = one.join(), one.join()
    own = {worker: [one.enqueue(priority=2)] for worker in (first, second)}
    for worker in own:
        take(one, worker, 1)
    for _ in range(3):
        companion, worker = one.enqueue(), one.join()
        assert take(one, worker) == [suspect, companion]
        one.leave(worker)
        one.apply(CancelJob(companion))
    fresh = [one.enqueue(), one.enqueue()]
    assert (take(one, first, running=own[first]), take(one, second, 1, running=own[second])) == ([], fresh[:1])
    asleep, backup = work(one, first), one.snapshot()
    assert take(one, second, 10, *map(done, own[second]), done(fresh[0])) == [suspect]
    assert work(one, first) == Work(True, asleep.arrivals + 1, 0, 0)
    one.load(backup)
    assert take(one, first, 10, done(own[first][0])) == [suspect]
    assert take(one, first, running=[suspect]) == []
    assert take(one, first, 10, done(suspect, attempt=4)) == fresh[1:]


def lose_workers(one, count, *tasks):
    """Let workers take the jobs of these tasks, and die."""
    for _ in range(count):
        take(one, worker := one.join(*tasks))
        one.leave(worker)


def test_a_suspect_that_waits_for_its_limit_delays_no_other():
    """A job of the same claim has taken its room."""
    one = Table()
    _, other = one.enqueue(), one.enqueue("other")
    lose_workers(one, 2, "task", "other")
    worker, urgent = one.join("task", "other", limits=TaskLimits(1)), one.enqueue(priority=1)
    assert take(one, worker) == [urgent, other]


@pytest.mark.parametrize(
    "limits", [TaskLimits(1), TaskLimits(2, per_key=True), TaskLimits(0, 1, 1.0), TaskLimits(0, 2, 1.0, True)], ids=repr
)
def test_a_backlog_leaves_room_for_a_job_that_has_to_run_alone(limits):
    """A busy worker would use each room in the claim that frees it. Jobs of other keys go on."""
    one = Table()
    free, busy, long = one.join(limits=limits), one.join("task", "other"), one.enqueue("other")
    take(one, busy)
    alone, *_ = one.apply(EnqueueMany("task", "", [b""] * 20, options=EnqueueOptions("a")))
    one.built_in.jobs.states.move(one.job(alone), "queued", losses=task_jobs.MAX_LOSSES)
    other_key = add(one, key="b")
    taken = take(one, busy, running=[long])
    assert (other_key in taken) == limits.per_key
    one.wait(1)
    take(one, busy, 10, *map(done, taken), running=[long])
    assert take(one, free) == [alone]
    one.wait(1)
    assert take(one, free, 1, done(alone))


def test_no_worker_stays_free_for_a_job_that_is_paused():
    """It had taken no others, because that job has to run alone."""
    one = Table()
    worker, long = one.join("task", "other", queue="mail"), one.enqueue("other")
    take(one, worker)
    one.enqueue()
    for _ in range(3):
        companion = one.enqueue()
        lose_workers(one, 1, "task")
        one.apply(CancelJob(companion))
    one.join("other")
    fresh = one.enqueue("other")
    assert take(one, worker, running=[long]) == []
    asleep = work(one, worker)
    one.apply(PauseQueue("mail", True))
    assert work(one, worker) == Work(True, asleep.arrivals + 1, 0, 0)
    assert take(one, worker, running=[long]) == [fresh]


def test_tracebacks_cannot_fill_the_queue():
    """The oldest are dropped, and their jobs keep their errors."""
    one = Table(size_bytes=100, traceback_bytes=250)
    worker, jobs = one.join(), []
    for _ in range(10):
        jobs.append(one.enqueue())
        take(one, worker)
        one.claim(worker, 0, Outcome(jobs[-1], 1, "failed", 99.0, error="no", traceback="x" * 100))
    assert [(one.job(job).error, len(one.job(job).traceback)) for job in jobs] == [("no", 0)] * 8 + [("no", 100)] * 2


# --- queues -----------------------------------------------------------------------------------------------------------


def test_a_paused_queue_starts_no_job():
    """That holds for tasks that come later, and ends for a task that moves to another queue."""
    one = Table()
    assert [one.apply(PauseQueue("default", True)) for _ in range(2)] == [True, False]
    one.load(one.snapshot())
    worker, job, moved = one.join("task", "moved"), one.enqueue(), one.enqueue("moved")
    assert (take(one, worker), work(one, worker).has_jobs) == ([], False)
    one.join("moved", queue="other")
    assert take(one, worker) == [moved]
    asleep = work(one, worker)
    assert one.apply(PauseQueue("default", False))
    assert work(one, worker) == Work(True, asleep.arrivals + 1, 0, 0)
    assert take(one, worker, running=[moved]) == [job]


def test_the_totals_of_a_queue_outlast_its_tasks():
    """A task is forgotten, and another moves to a new queue, where it begins with none."""
    one = Table()
    worker, jobs = one.join("gone", "moved"), [one.enqueue("gone"), one.enqueue("moved")]
    take(one, worker)
    one.claim(worker, 0, done(jobs[0]), Outcome(jobs[1], 1, "failed", 999.0))
    one.leave(worker)
    one.wait(100)
    one.join("moved", queue="other")
    status = one.query(GetJobStatus(), StatusRecord)
    assert status.queues == [QueueRecord("default", False, 1, 1, 1)]
    assert [(task.queue, task.failed) for task in status.tasks] == [("other", 0)]


def test_stored_queues_have_a_limit():
    """Totals make room for a pause, and no pause is forgotten."""
    one = Table(tasks=2)
    worker, job = one.join(), one.enqueue()
    take(one, worker)
    one.claim(worker, 0, done(job))
    one.join(queue="other")
    for name in "ab":
        one.apply(PauseQueue(name, True))
    with pytest.raises(StoreFull, match="resume some"):
        one.apply(PauseQueue("c", True))
    assert [queue.name for queue in one.query(GetJobStatus(), StatusRecord).queues] == ["a", "b"]


# --- formats ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [PauseQueue("default", True), EnqueueMany("task", "", [b""])])
def test_new_commands_need_cluster_version_3(command):
    """Release 1.1 has rejected them, so a replay does too."""
    with pytest.raises(CommandError, match="cluster version 3"):
        Table(version=2).apply(command)


@pytest.mark.parametrize("version", [3, CLUSTER_VERSION])
def test_the_formats_of_version_3_are_as_documented(version):
    """Logs and snapshots keep them, so a field may only be added at the end."""
    one = Table(version=version)
    lease, limits = 1 << 62, [2, 5, 60.0, True]
    one.apply([21, lease, 15.0, "host", [["task", "mail", "", limits]], 0, 7])
    (job,) = one.apply([26, "task", "mail", [b"\x80"], 0.0, 3, ["acme", True, 0.0, 9.0], b"h"])
    assert one.apply([22, lease, 1, [], [], 2])[0] == [[job, "task", b"\x80", 1, 0, START, 0.0, True, 0, 0, 0, b"h"]]
    one.apply([22, lease, 2, [[job, 1, "delayed", 0.0, b"", "error", "trace", "type", False, True]], [job], 0])
    one.apply([27, "mail", True])
    task = ["task", "mail", 2, True, 0, 0, 1, limits, 0]
    worker = [lease, "host", 7, [["task", "mail", "", limits]], 2, 0, [[job, "task", "acme"]], []]
    old = [job, "task", b"\x80", "queued", 0.0, START, START, 3, "", 0.0, 1, 0, 0, 0, b"", "error", "trace"]
    assert encode([5, job, [task], [worker], [], [["mail", True, 0, 0, 0]]]) in one.snapshot()
    assert (
        encode([6, [[*old, ["acme", True, 0.0, START + 9, 0, b""], START, "host", "type", 0, 1, b"h"]]])
        in one.snapshot()
    )
    assert encode([7, [["task", "acme", [[60.0, 1]], 1, 60.0, limits]]]) in one.snapshot()


@pytest.mark.parametrize("version", [2, 3, CLUSTER_VERSION])
def test_a_job_is_cancelled_or_retried_only_in_the_named_state(version):
    """Release 1.1 does not see the state, so it counts only from cluster version 3 on."""
    one = Table(version=version)
    job = one.enqueue()
    one.claim(one.join(), 1)
    assert one.apply(CancelJob(job, "queued")) == (version == 2)
    assert one.apply(CancelJob(job, "running")) == (version >= 3)
    assert one.apply(RetryJob(job, "failed")) == (version == 2)
    assert one.apply(RetryJob(job, "cancelled")) == (version >= 3)
