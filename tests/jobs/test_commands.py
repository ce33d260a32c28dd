"""Commands that enqueue, in every kind of state machine, and the options of tasks."""

import datetime
import random

import pytest

from octopii import CommandError, TypedStateMachine, command, task
from octopii.jobs.messages import JobOptions, TaskLimits
from octopii.jobs.tasks import declaration_of
from octopii.machines import CompositeStateMachine, IncrementalStateMachine
from octopii.sim import Simulation, Workload
from octopii.sim.checks.invariants import snapshot_bytes
from octopii.store.messages import encode
from octopii.testing import NotDeterministic, apply_with_jobs, check_determinism, enqueued_jobs
from octopii.wire import entries
from tests.jobs.enqueuing import Raw, Replica, note

NOON = datetime.datetime(2030, 1, 1, 12, tzinfo=datetime.UTC)


class Batches(TypedStateMachine, transactional=True):
    """Goes on after a part of a command has failed."""

    @command
    def one(self, text: str) -> None:
        """Enqueue, and then check."""
        note.options(idempotency_key=text.strip("!")).enqueue(text)
        if text.endswith("!"):
            raise CommandError("too loud")

    @command
    def each(self, texts: list[str]) -> int:
        """Return the number of failures."""
        failures = 0
        for text in texts:
            try:
                self.one(text)
            except CommandError:
                failures += 1
        return failures


@pytest.mark.parametrize(
    ("create", "prefix"),
    [
        (Raw, b""),
        (lambda: IncrementalStateMachine(Raw), b""),
        (lambda: CompositeStateMachine({"part": Raw}), b"part:"),
    ],
)
def test_any_state_machine_enqueues(create, prefix):
    """Also in `compact`. A command that fails has no jobs, and neither has one for which there is no room."""
    replica = Replica(create(), jobs=4)
    for words in (b"a b", b"c fail", b"d e f"):
        replica.call(prefix + words)
    replica.run(entries.Compact())
    assert replica.texts == ["a", "b", "compacted"]


def test_a_nested_command_that_fails_has_no_job():
    """Its caller has caught the error. Its idempotency key is free again."""
    plain, replica, texts = Batches(), Replica(Batches()), ["a", "b!", "b", "a", "c!"]
    assert plain.each(texts) == 2
    replica.call(Batches.each.encode(texts))
    assert [job.arguments["text"] for job in enqueued_jobs(plain)] == replica.texts == ["a", "b"]


def test_an_incremental_snapshot_is_restored_after_a_job_was_refused():
    """The restore replays commands without the queue, which had no room for one of them."""
    replica = Replica(IncrementalStateMachine(Raw), jobs=1)
    for words in (b"a", b"b", b"fail"):
        snapshot_bytes(replica.applier.state_machine)
        replica.call(words)
        IncrementalStateMachine(Raw).restore(memoryview(snapshot_bytes(replica.applier.state_machine)))
    assert replica.texts == ["a"]


def test_replicas_agree_whatever_the_options_of_a_task():
    """Or its parameters with defaults. Other arguments are another effect, and show as one."""

    class Next(Raw):
        task = task(name="note", queue="other", retries=3, result_ttl=5)(lambda text, loud=False: None)

    replicas = [Replica(Raw()), Replica(Next()), Replica(Raw())]
    for replica, words in zip(replicas, (b"a", b"a", b"b"), strict=True):
        replica.call(words)
    old, new, other = (replica.applier.state.results_digest for replica in replicas)
    assert old == new != other


def test_a_pause_stops_commands_but_not_jobs():
    """Workers go on during a deploy."""
    replica = Replica(Raw())
    replica.run(entries.SetPause(True))
    replica.call(b"a")
    replica.run(entries.Compact())
    replica.call(encode(note._message(("b",), {})), entries.StoreBatch)
    assert replica.texts == ["b"]


class Careless(Raw):
    """Its jobs differ between replicas."""

    def apply(self, command: bytes) -> bytes:
        """Enqueue."""
        return super().apply(b"%f" % random.random())


def test_check_determinism_compares_jobs():
    """Also those of a state machine that is not typed."""
    for create in (Raw, lambda: IncrementalStateMachine(Raw)):
        check_determinism(create, ["a", "b fail"] * 30, other_processes=False, compare_snapshots=False)
    with pytest.raises(NotDeterministic, match="random"):
        check_determinism(Careless, ["a"], other_processes=False)


@pytest.mark.slow
def test_the_simulator_runs_commands_that_enqueue():
    """It compares the jobs of all replicas, after crashes and snapshots."""

    class Words(Workload):
        def command(self, rng):
            return rng.choice((b"a", b"b c", b"d fail"))

    assert Simulation(Raw, workload=Words, seed=2, profile="crashes", members=3, seconds=3.0).run().calls


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"retry": 1}, "no option retry"),
        ({"retries": True}, "whole number"),
        ({"retries": 1, "retry_on": (OSError(),)}, "class of exceptions"),
        ({"retries": 1, "retry_on": ()}, "class of exceptions"),
        ({"retry_on": OSError}, "set retries"),
        ({"max_running": 0}, "from 1 to"),
        *(
            ({"rate": rate}, "at least a second")
            for rate in (10, "10", "0/s", "1.5/s", "1/ms", "1/0s", "1/month", "1/.5h")
        ),
        ({"per_key": True}, "set max_running or rate"),
        ({"unique": True}, r"options\(unique"),
        ({"expires": 5}, r"options\(expires"),
        ({"every": 1, "expires": 0}, "above 0"),
        ({"every": 1, "priority": "high"}, "whole number"),
        ({"timeout": 0}, "above 0"),
        ({"backoff": "2"}, "number of seconds"),
        ({"result_ttl": float("inf")}, "10 years"),
        ({"queue": ""}, "1 to 255"),
        ({"every": 0.01}, "at least 0.1"),
        ({"every": 1, "cron": "@daily"}, "one schedule"),
        ({"every": 1, "timezone": "UTC"}, "with cron"),
        ({"every": 1, "catch_up": "no"}, "True or False"),
        ({"overlap": True}, "belongs to a schedule"),
        ({"cron": "0 2 * *"}, "no schedule"),
        ({"cron": "0 30 2 * * *"}, "no schedule"),  # other libraries have the seconds last
        ({"cron": "0 0 30 2 *"}, "no schedule"),
        ({"cron": "0," * 130 + "1 * * * *"}, "too long"),
        ({"cron": "@daily", "timezone": "Berlin"}, "no time zone"),
    ],
)
def test_wrong_options_fail_at_the_definition(options, text):
    """The error names the option."""
    with pytest.raises((TypeError, ValueError), match=text):
        task(**options)(lambda: None)


@pytest.mark.parametrize(
    ("rate", "expected"),
    [("10/s", (10, 1)), ("100 / min", (100, 60)), ("5/h", (5, 3600)), ("1/30s", (1, 30)), ("2/1h30m", (2, 5400))],
)
def test_a_rate_has_a_number_and_a_period(rate, expected):
    """A worker declares both."""
    assert declaration_of(task(rate=rate)(lambda: None)).limits == TaskLimits(0, *expected)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"at": NOON.replace(tzinfo=None)}, "time zone"),
        ({"at": NOON.date()}, "has to be a datetime"),
        ({"at": NOON.replace(year=9999)}, "before the year"),
        ({"at": NOON, "delay": 1}, "delay or at"),
        ({"expires": NOON}, "number of seconds"),
        ({"unique": 1}, "True or False"),
        ({"unique": True, "idempotency_key": "k"}, "unique or idempotency_key"),
    ],
)
def test_wrong_options_of_a_job_fail_in_the_caller(options, text):
    """None is ignored."""
    with pytest.raises((TypeError, ValueError), match=text):
        note.options(**options)


def test_a_command_enqueues_with_the_options_of_version_3():
    """Before that version, it fails whole. A plain object merges unique jobs as a cluster does."""
    limited = task(name="note", max_running=1, per_key=True)(note.function)

    class Reminders(Raw):
        task = limited.options(at=NOON, expires=60, unique=True, key="acme")

    plain, replica = Reminders(), Replica(Reminders(), version=2)
    replica.call(b"early")
    replica.run(entries.ActivateClusterVersion(3))
    for words in (b"a b a", b"b"):
        replica.call(words)
        apply_with_jobs(plain, words)
    assert [job.arguments["text"] for job in enqueued_jobs(plain)] == replica.texts == ["a", "b"]
    assert {(job.at, job.expires, job.unique, job.key) for job in enqueued_jobs(plain)} == {(NOON, 60, True, "acme")}
    stored = {job.options for job in replica.applier.state.built_in.jobs.index.jobs.values()}
    assert stored == {JobOptions("acme", True, NOON.timestamp(), NOON.timestamp() + 60)}


@pytest.mark.parametrize(
    ("args", "kwargs", "text"),
    [((), {}, "missing"), ((7,), {}, "text cannot be encoded"), (("a",), {"delay": 1}, r"options\(delay")],
)
def test_wrong_arguments_fail_in_the_caller(args, kwargs, text):
    """No job is made of them."""
    with pytest.raises(TypeError, match=text):
        note._message(args, kwargs)
