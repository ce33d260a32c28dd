"""Programs for what cluster version 3 stores. As in `programs.py`, leave them as they are.

The dates in them are far ahead, and the periods long, so that the data reads the same in any year.
"""

import contextlib
import dataclasses
import enum
import os
import signal
import subprocess
import sys
import threading
import time
from datetime import UTC, datetime

import pytest

from octopii import (
    ApplyFailed,
    BlockingWorker,
    CommandError,
    Fail,
    IdempotencyKeyReused,
    JobCancelled,
    JobFailed,
    Overloaded,
    Retry,
    TypedStateMachine,
    command,
    current_job,
    query,
    sql,
    task,
)
from octopii.machines import CompositeStateMachine
from tests.support.waiting import wait_until

DECADE = "3650d"
FAR_AHEAD = datetime(2300, 1, 1, tzinfo=UTC)
TRACE_ID = 0x0123456789ABCDEF0123456789ABCDEF
LEASE_SECONDS = 7200
MAX_COMMAND_BYTES = 4096


def without_path(function):
    """Keep the directories of this host out of the traceback that a failed job stores."""
    function.__code__ = function.__code__.replace(co_filename="programs_1_2.py")
    return function


@task(name="label", queue="print")
def label(text: str) -> None:
    """No worker has it, so its jobs wait."""


@task(name="sync", queue="sync", max_running=2, rate="1/3650d", per_key=True, result_ttl=DECADE)
def sync(account: str) -> str:
    return f"synced {account}"


@task(name="poll", queue="poll", result_ttl=DECADE)
@without_path
def poll(outcome: str) -> int:
    job = current_job()
    if not job.postponements:
        raise Retry(after=0)
    if outcome == "fail":
        raise Fail("the order is gone")
    if outcome == "wait":
        raise Retry(after=DECADE)
    return job.postponements


@task(name="new-year", queue="poll", cron="0 0 1 1 *", priority=7, expires="1h")
def new_year() -> None:
    """Its schedule is stored. `read` leaves it out, because it is forgotten after 30 days."""


@task(name="crash", queue="crash")
def crash() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@task(name="hang", queue="hang", max_running=2, per_key=True)
def hang() -> None:
    threading.Event().wait()


@contextlib.contextmanager
def worker_process(address, *options, ending):
    """Run `octopii worker` for the tasks of this module, and end it with a signal."""
    words = [sys.executable, "-m", "octopii", "worker", __name__, "--cluster", address, *options]
    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.send_signal(ending)


@contextlib.contextmanager
def tracing():
    """Give the jobs and commands of a block the headers of one trace."""
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    from octopii import otel

    otel.instrument(tracer_provider=TracerProvider())
    parent = trace.SpanContext(TRACE_ID, 1, is_remote=True, trace_flags=trace.TraceFlags(trace.TraceFlags.SAMPLED))
    try:
        with trace.use_span(trace.NonRecordingSpan(parent)):
            yield
    finally:
        otel.uninstrument()


def read_jobs(node):
    """Return the jobs and the queues, without what changes as time passes."""
    values = {}
    for job in (node.jobs.get(each.id).info() for each in node.jobs.list()):
        fields = ("task", "queue", "state", "priority", "attempts", "postponements", "key", "idempotency_key")
        fields += ("is_paused", "waits_for", "started_at", "expires_at", "arguments", "result", "error", "error_type")
        shown = [f"{name}={value!s:.60}" for name in fields if (value := getattr(job, name))]
        shown += ["has a worker"] if job.worker else []
        shown += [f"due_at={job.due_at}"] if job.due_at == FAR_AHEAD else []
        values[f"job {job.id}"] = ", ".join(shown)
    for queue in node.jobs.status().queues:
        values[f"queue {queue.name}"] = repr((queue.is_paused, sorted(queue.totals.items())))
    return values


class Size(enum.Enum):
    SMALL = enum.auto()
    LARGE = enum.auto()


@dataclasses.dataclass
class Box:
    size: Size
    note: str = "none"


@dataclasses.dataclass
class Doubling:
    """Each copy has another value."""

    number: int

    def __post_init__(self) -> None:
        self.number *= 2


class Depot(TypedStateMachine, transactional=True):
    boxes: list[Box]
    owners: list[str | None]
    doubling: Doubling | None = None
    unused: int = 5

    @command
    def pack(self, size: Size, owner: str = None) -> int:  # noqa: RUF013
        self.boxes.append(Box(size))
        self.owners.append(owner)
        label.options(unique=True, key="depot").enqueue(f"box {len(self.boxes)}")
        return len(self.boxes)

    @command
    def store_changing_value(self) -> None:
        self.doubling = Doubling(1)

    @query
    def show(self) -> str:
        return repr(([(box.size.name, box.note) for box in self.boxes], list(self.owners), self.doubling))


class OtherCaller:
    """The types of a caller that the cluster would misread."""

    class Size(enum.Enum):
        """Its members have other numbers."""

        LARGE = enum.auto()
        SMALL = enum.auto()

    class Depot(TypedStateMachine, transactional=True):
        """Its command takes them."""

        @command
        def pack(self, size: "OtherCaller.Size", owner: str | None = None) -> int:
            return 0


class MistypedCaller(TypedStateMachine, transactional=True):
    @command
    def pack(self, size: Size, owner: int) -> int:
        return 0


class Longest:
    text = ""

    def step(self, text):
        self.text = max(self.text, text, key=len)

    def finalize(self):
        return self.text


class Orders(sql.SqliteStateMachine):
    sql_functions = [
        sql.Function("slug", lambda title: "-".join(title.lower().split()), arguments=1),
        sql.Function("ticket", lambda context: f"{context.now():.0f}/{context.rng.random()}", takes_context=True),
        sql.Aggregate("longest", Longest, arguments=1),
    ]


class Warehouse(CompositeStateMachine):
    def __init__(self) -> None:
        super().__init__({"depot": Depot, "orders": Orders})


class JobControls:
    """Jobs with every option and outcome, and keys with a ttl."""

    create = Depot
    leases = [LEASE_SECONDS] * 3  # of one key, and two workers that were killed

    @classmethod
    def write(cls, client, address, turn):
        client.kv.put("leased", str(turn), ttl=LEASE_SECONDS)
        with tracing():
            client.call(Depot.pack, Size.SMALL)
            client.enqueue_many(label.options(key="many", priority=turn), [(f"one {turn}",), (f"two {turn}",)])
            client.enqueue(label.options(at=FAR_AHEAD, expires="1d"), f"dated {turn}")
        cls.write_unique(client, priority=turn)
        with pytest.raises(JobCancelled):
            client.enqueue(label.options(expires=0.001), "expired").result(timeout=30)
        job = client.enqueue(label.options(idempotency_key=f"label {turn}"), "kept")
        with pytest.raises(IdempotencyKeyReused):
            client.enqueue(label.options(idempotency_key=f"label {turn}"), "other")
        assert [job.cancel(if_state="running"), job.cancel(if_state="queued")] == [False, True]
        assert [job.retry(if_state="failed"), job.retry(if_state="cancelled")] == [False, True]
        client.jobs.pause("print")
        client.jobs.pause(f"spare {turn}")
        client.jobs.resume(f"spare {turn - 1}")
        cls.run_jobs(client, turn)
        if turn == 1:
            with worker_process(address, "--queue", "crash", "--processes", "1", ending=signal.SIGTERM):
                with pytest.raises(JobFailed):
                    client.enqueue(crash).result(timeout=60)
        else:
            cls.leave_worker(client, address, turn)

    @staticmethod
    def write_unique(client, priority=0):
        """Every call is merged into the same job."""
        return client.enqueue(label.options(unique=True, key="unique", priority=priority), "unique")

    @staticmethod
    def run_jobs(client, turn):
        with BlockingWorker(client, sync, poll, new_year):
            limited = sync.options(key=f"account {turn}")
            client.enqueue(limited, "first").result(timeout=30)
            assert client.enqueue(limited, "held back by the rate").info().waits_for == "rate"
            assert client.enqueue(poll, "succeed").result(timeout=30) == 1
            failing, waiting = client.enqueue(poll, "fail"), client.enqueue(poll, "wait")
            wait_until(lambda: failing.info().state == "failed")
            failing.retry()  # the job keeps its postponement, and hides it
            wait_until(lambda: failing.info().state == "failed")
            wait_until(lambda: waiting.info().postponements == 2)

    @staticmethod
    def leave_worker(client, address, turn):
        """Kill a worker that has a running job, and a cancelled one whose thread goes on. Both count for the limit."""
        limited, ttl = hang.options(key=f"account {turn}"), str(LEASE_SECONDS)
        with worker_process(address, "--queue", "hang", "--ttl", ttl, ending=signal.SIGKILL):
            for is_cancelled in (True, False):
                time.sleep(2)  # so that the worker's claim waits at the leader
                job = client.enqueue(limited)
                wait_until(lambda job=job: job.info().state == "running")
                assert not is_cancelled or job.cancel()
        time.sleep(0.5)  # until the leader has dropped the next claim, which would replace that one
        assert client.enqueue(limited).info().waits_for == "max_running"

    @staticmethod
    def read(node):
        item = node.kv.get("leased")
        return {"depot": node.call(Depot.show), "leased": repr((item.value, item.lease)), **read_jobs(node)}


class SqlBesideAClass:
    """SQL with functions and jobs, typed calls that are refused, and an archive."""

    create = Warehouse
    settings = {"max_command_bytes": MAX_COMMAND_BYTES, "max_idempotency_keys": 1, "idempotency_ttl": 86_400}
    has_archive = True

    @classmethod
    def write(cls, client, address, turn):
        cls.write_typed(client, turn)
        with contextlib.closing(sql.connect(address, transactions="locking")) as db:
            columns = "title CHECK (title REGEXP '^[A-Z]'), address AS (slug(title)) UNIQUE, ticket, x"
            db.execute(f"CREATE TABLE IF NOT EXISTS posts ({columns})")
            insert = "INSERT INTO posts (title, ticket, x) VALUES (?, ticket(), exp(?) + sin(1))"
            with tracing(), db:
                db.executemany(insert, [(f"Hello {turn}", turn), ("Deleted", 0)])
                db.execute("DELETE FROM posts WHERE address = 'deleted'")
                db.enqueue(label.options(key="sql"), f"with rows {turn}")
            with db:  # its jobs are too large for the commit, so they are uploaded
                db.execute("INSERT INTO posts (title) SELECT longest(title) || ' again' FROM posts")
                for letter in "ab":
                    db.enqueue(label, letter * (MAX_COMMAND_BYTES // 2))
        with contextlib.closing(sql.connect(address, autocommit=True, part="orders")) as db:
            db.enqueue(label, f"without rows {turn}")

    @staticmethod
    def write_typed(client, turn):
        if turn == 1:
            with pytest.raises(CommandError):  # it lacks the name of its part, and leaves the key unused
                client.propose(Depot.pack.encode(Size.SMALL), idempotency_key="once")
        assert client.call(Depot.pack.options(idempotency_key="once"), Size.LARGE, "zoë") == 1
        with pytest.raises(Overloaded):
            client.call(Depot.pack.options(idempotency_key="one too many"), Size.LARGE)
        assert client.call(Depot.pack, Size.SMALL, None) == 1 + turn
        with pytest.raises(ApplyFailed, match="would be changed"):
            client.call(Depot.store_changing_value)
        with pytest.raises(CommandError, match="owner"):
            client.propose(b"depot:" + MistypedCaller.pack.encode(Size.SMALL, 7))
        with pytest.raises(CommandError, match="types"):
            client.call(OtherCaller.Depot.pack, OtherCaller.Size.SMALL)

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            rows = {f"row {row[0]}": repr(row) for row in db.execute("SELECT rowid, * FROM posts")}
        return {"depot": node.call(Depot.show), **rows, **read_jobs(node)}


class Deploys:
    """A switch from one program to another, and then verdicts, because one member has other code."""

    create = Depot
    settings = {"rolling_deploys": True, "program": "second", "log_keep_entries": 1000}
    first_program = "first"
    has_archive = True

    @staticmethod
    def create_with_other_code():
        return type("Depot", (Depot,), {"__module__": "tests.releases.programs_1_1"}, transactional=True)()

    @staticmethod
    def write(client, address, turn):
        assert client.call(Depot.pack, Size.LARGE, f"owner {turn}") == turn

    @staticmethod
    def read(node):
        return {"depot": node.call(Depot.show), **read_jobs(node)}


PROGRAMS = {"job-controls": JobControls, "sql-beside-a-class": SqlBesideAClass, "deploys": Deploys}
