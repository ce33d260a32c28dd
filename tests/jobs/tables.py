"""A built-in store without a cluster, driven as a replica drives it."""

import msgspec

from octopii.errors import CommandError
from octopii.jobs.limits import JobLimits
from octopii.jobs.messages import (
    AddWorker,
    Claim,
    Claimed,
    DeclaredTask,
    Enqueue,
    EnqueueOptions,
    FoundJob,
    GetJob,
    GetWork,
    Outcome,
    Work,
)
from octopii.jobs.table import NO_ARGUMENTS
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.store.built_in import BuiltInState
from octopii.store.messages import FIRST_CLIENT_LEASE, EndLeases, decode_error, encode
from octopii.store.store import StoreLimits
from octopii.version import CLUSTER_VERSION

START = 1_798_000_000.0


class Table:
    """`seconds` is the time since the start. `limits` are those of jobs, and `version` is the cluster's."""

    def __init__(
        self, store_limits: dict[str, int] | None = None, *, version: int = CLUSTER_VERSION, **limits: int
    ) -> None:
        self.limits = StoreLimits(**(store_limits or {})), JobLimits(**limits)
        self.seconds = 0.0
        self.outage = 0.0
        """Seconds by which the date has advanced, but not the monotonic time."""
        self._leases = self._sequence = 0
        self.load(b"")
        self.built_in.version = version

    def load(self, snapshot: bytes, cluster_id: bytes = b"one") -> None:
        """Go on with another store, from a snapshot."""
        self.built_in = BuiltInState(*self.limits)
        self.built_in.restore(memoryview(snapshot))
        self._driver = ClockDriver(self.built_in, cluster_id=cluster_id)

    def snapshot(self) -> bytes:
        """Return the whole state."""
        return b"".join(SnapshotChunks(self.built_in.snapshot()))

    def apply(self, command, kind=object):
        """Apply a command, and return its result. Raises what a client would."""
        self._driver.enter_entry(1, 1, START + self.seconds + self.outage, self.seconds)
        try:
            return msgspec.msgpack.decode(self.built_in.apply(encode(command)), type=kind)
        except CommandError as error:
            raise decode_error(error) from None

    def query(self, query, kind=object):
        """Return the result of a query."""
        return msgspec.msgpack.decode(self.built_in.query(encode(query)), type=kind)

    def wait(self, seconds: float) -> None:
        """Let time pass, and write the leader's entry."""
        self.seconds += seconds
        self.apply(EndLeases([]))

    def enqueue(self, task: str = "task", arguments: bytes = NO_ARGUMENTS, **options) -> int:
        """Add a job."""
        return self.apply(Enqueue(task, "default", arguments, **options))

    def join(self, *tasks: str, schedule: str = "", queue: str = "default", limits=None, **options) -> int:
        """Add a worker, and return its lease."""
        self._leases += 1
        declared = [DeclaredTask(name, queue, schedule, limits) for name in tasks or ["task"]]
        self.apply(AddWorker(FIRST_CLIENT_LEASE + self._leases, 15.0, "worker", declared, **options))
        return FIRST_CLIENT_LEASE + self._leases

    def leave(self, worker: int) -> None:
        """End the lease of a worker."""
        self.apply(EndLeases([worker]))

    def claim(self, worker: int, wanted: int = 1, *outcomes, running=()) -> Claimed:
        """Record outcomes, and take jobs."""
        self._sequence += 1
        return self.apply(Claim(worker, self._sequence, list(outcomes), list(running), wanted), Claimed)

    def job(self, job: int):
        """Return the record of a job, or None."""
        found = self.query(GetJob(job), FoundJob | None)
        return found and found.record


def done(job, result=b"\xc0", attempt=1):
    """The outcome of an attempt that has succeeded."""
    return Outcome(job, attempt, "succeeded", 100.0, result)


def add(one, arguments=b"", *, delay=0.0, priority=0, task="task", **options):
    """Add a job with `EnqueueOptions`."""
    return one.enqueue(task, arguments, delay=delay, priority=priority, options=EnqueueOptions(**options))


def take(one, worker, wanted=10, *outcomes, running=()):
    """Return the ids of the jobs that a claim gets."""
    return [job.id for job in one.claim(worker, wanted, *outcomes, running=running).jobs]


def work(one, worker):
    """Return what a worker observes."""
    return one.query(GetWork(worker), Work)
