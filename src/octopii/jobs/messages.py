"""Commands, queries and results for jobs, as MessagePack arrays. The commands need cluster version 2.

Cluster version 3 has added fields at the end of some arrays. Release 1.1 ignores those, and so does the table under
version 2.

Durations are seconds of the replicated monotonic time. Dates are UTC seconds.
"""

from typing import Annotated, Final, Literal, TypeAlias, get_args

from msgspec import Meta, Struct

from octopii.errors import CommandError

MAX_NAME_CHARACTERS = 255
"""Maximum characters of the name of a task, queue or worker, of a schedule's definition, and of an idempotency key."""

MAX_PAYLOAD_BYTES = 256 << 10
"""Maximum bytes of the arguments of a job, and of its result. Several fit into one command."""

MAX_ERROR_CHARACTERS = 500
MAX_TRACEBACK_CHARACTERS = 10_000
"""Maximum characters of the error of a job, and of its traceback. A worker shortens longer ones."""

MAX_CONCURRENCY = 10_000
"""Maximum jobs that one worker runs at a time."""

MAX_SECONDS = 10 * 365 * 86_400
"""Maximum delay of a job, and maximum time for which it is kept."""

MAX_PRIORITY = 1_000_000
"""Priorities go from minus this number to this number."""

MAX_CRASHES = 3
"""Crashes of its own process after which a job has failed."""

MAX_LISTED_JOBS = 1000
"""Maximum jobs in one page of a list."""

KEY_REUSED: Final = "the idempotency key was already used for a job of this task with other arguments"
"""Begins the text of that rejection. Clients of 1.1 recognise it by that."""


class JobKeyReused(CommandError):
    """The rejection of an `Enqueue` with such a key. A client raises it as `IdempotencyKeyReused`."""


JobState: TypeAlias = Literal["delayed", "queued", "running", "succeeded", "failed", "cancelled"]
"""`delayed` waits for its time or its next attempt, and `queued` for a worker. The last three are finished."""

STATES: Final[tuple[JobState, ...]] = get_args(JobState)
FINISHED: Final = frozenset(STATES[3:])

Name: TypeAlias = Annotated[str, Meta(max_length=MAX_NAME_CHARACTERS)]
Payload: TypeAlias = Annotated[bytes, Meta(max_length=MAX_PAYLOAD_BYTES)]
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Date: TypeAlias = Annotated[float, Meta(ge=0, lt=253_402_300_800)]
Id: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class JobRecord(Struct, array_like=True, frozen=True, gc=False):
    """A job.

    `at` is a monotonic time: when a delayed job is due, since when a queued one waits, and when a finished one is
    deleted. `attempts` counts how often a worker has taken it, `failures` how often it has failed since it was enqueued
    or retried, and `losses` how often its worker has died since. `worker` is the lease of the one that runs it.
    """

    id: int
    task: str
    arguments: bytes
    state: JobState
    at: float
    enqueued_at: float
    changed_at: float
    priority: int = 0
    key: str = ""
    scheduled_at: float = 0.0
    attempts: int = 0
    failures: int = 0
    losses: int = 0
    worker: int = 0
    result: bytes = b""
    error: str = ""
    traceback: str = ""


# --- commands ---------------------------------------------------------------------------------------------------------


class Enqueue(Struct, array_like=True, tag=20, frozen=True, gc=False):
    """Add a job, unless its task has one with this key. The result is its id.

    `arguments` is a map of the arguments that the caller gave, by name. `queue` only labels the task.
    """

    task: Name
    queue: Name
    arguments: Payload
    delay: Seconds = 0.0
    priority: Annotated[int, Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    key: Name = ""


class DeclaredTask(Struct, array_like=True, frozen=True, gc=False):
    """A task that a worker runs. `schedule` is the text of its definition, or empty."""

    name: Name
    queue: Name
    schedule: Name = ""


class AddWorker(Struct, array_like=True, tag=21, frozen=True):
    """Create a lease, and a worker that exists for as long. The result is its rank: later ones have higher ranks.

    A worker that has lost its lease names it as `previous`, and keeps its `rank` and the jobs that it still has.
    """

    lease: Id
    ttl: float
    name: Name
    tasks: list[DeclaredTask]
    previous: Id = 0
    rank: Id = 0


class Outcome(Struct, array_like=True, frozen=True, gc=False):
    """How an attempt has ended. After `seconds`, a delayed job is due, and a finished one is deleted.

    The last three fields count from cluster version 3 on; see `ClaimedJob.has_controls`. An older cluster goes by
    `state` and `seconds` alone, and so counts a failure for a job that was postponed or has crashed.

    - `error_type` is the name of the exception's class, as a traceback shows it.
    - `is_postponed`, with the state "delayed": the job runs again after `seconds`. This run is neither a failure nor an
      attempt that users see, and the job keeps the error that it had.
    - `is_crash`, with the state "delayed" or "failed": the job has killed a process that ran nothing else. That uses up
      no retry and blames no other job. Whatever the state and the seconds, the job is queued again at once, and has
      failed with this error after `MAX_CRASHES`.
    """

    job: Id
    attempt: Id
    state: Literal["succeeded", "delayed", "failed"]
    seconds: Seconds
    result: Payload = b""
    error: Annotated[str, Meta(max_length=MAX_ERROR_CHARACTERS)] = ""
    traceback: Annotated[str, Meta(max_length=MAX_TRACEBACK_CHARACTERS)] = ""
    error_type: Name = ""
    is_postponed: bool = False
    is_crash: bool = False


class Claim(Struct, array_like=True, tag=22, frozen=True):
    """Record outcomes, and take up to `wanted` jobs. The result is `Claimed`.

    `running` has all jobs that the worker still runs. It gets none of these again, and gives all others back. So a lost
    reply strands no job. `sequence` increases with each claim of a worker; one that was overtaken is ignored.

    A job whose code goes on after its timeout or its cancellation stays in `running` until the code has ended, and then
    the worker has to claim again. From cluster version 3 on, such a job holds back the next tick of its schedule, and
    counts for `max_running`.
    """

    worker: Id
    sequence: Id
    outcomes: list[Outcome]
    running: list[Id]
    wanted: Annotated[int, Meta(ge=0, le=MAX_CONCURRENCY)]


class ClaimedJob(Struct, array_like=True, frozen=True, gc=False):
    """What a worker needs to run a job. Under cluster version 2, the array ends with `scheduled_at`.

    `attempt` is different each time, and belongs in the `Outcome`. Users see `visible_attempt`. `has_controls` says
    that cluster version 3 is active, so that all fields of an outcome count.
    """

    id: int
    task: str
    arguments: bytes
    attempt: int
    failures: int
    enqueued_at: float
    scheduled_at: float
    has_controls: bool = False
    postponements: int = 0
    crashes: int = 0

    @property
    def visible_attempt(self) -> int:
        """The number of this attempt, without the runs that were postponed."""
        return self.attempt - self.postponements


class Claimed(Struct, array_like=True, frozen=True):
    """The jobs that a worker has got, and whether it should ask for `more` at once.

    `refused` has the jobs whose outcomes came too late, and `revoked` those of `running` that are no longer its own.
    """

    jobs: list[ClaimedJob]
    more: bool
    refused: list[int]
    revoked: list[int]


class Tick(Struct, array_like=True, tag=23, frozen=True, gc=False):
    """If a schedule has this definition and `expected` as its next tick, move on to `next_at`.

    With `scheduled_at`, that waits until the cluster's clock has reached this date, and makes a job unless the tick
    `is_missed`. The result is the cluster's date.
    """

    task: Name
    definition: Name
    expected: Date
    next_at: Date
    scheduled_at: Date = 0.0
    overlap: bool = False
    is_missed: bool = False


class CancelJob(Struct, array_like=True, tag=24, frozen=True, gc=False):
    """Cancel a job, unless it has succeeded or was cancelled. The result says whether this has cancelled it."""

    job: Id


class RetryJob(Struct, array_like=True, tag=25, frozen=True, gc=False):
    """Queue a job again that has failed or was cancelled. The result says whether it had."""

    job: Id


JobCommand: TypeAlias = Enqueue | AddWorker | Claim | Tick | CancelJob | RetryJob


# --- queries ----------------------------------------------------------------------------------------------------------


class GetJob(Struct, array_like=True, tag=20, frozen=True, gc=False):
    """Get one job. The result is a `FoundJob`, or None."""

    job: Id


class GetOutcome(Struct, array_like=True, tag=21, frozen=True, gc=False):
    """Get a finished job, without its arguments. The result is a `JobRecord`; False before its end; or None."""

    job: Id


class FoundJob(Struct, array_like=True, frozen=True, gc=False):
    """A job, the queue of its task, the name of its worker, when it is due if delayed, and how many could run it."""

    record: JobRecord
    queue: str
    worker: str
    due_at: float
    workers: int


class ListJobs(Struct, array_like=True, tag=22, frozen=True, gc=False):
    """Get jobs with ids above `after`, without arguments, results and tracebacks. The result is a `JobPage`."""

    state: JobState | None = None
    queue: str = ""
    task: str = ""
    after: Id = 0
    limit: Annotated[int, Meta(ge=1, le=MAX_LISTED_JOBS)] = MAX_LISTED_JOBS


class JobPage(Struct, array_like=True, frozen=True):
    """Jobs in the order of their ids. `next` is the `after` of the next page, or 0."""

    jobs: list[FoundJob]
    next: int


class GetWork(Struct, array_like=True, tag=23, frozen=True, gc=False):
    """Has a worker a reason to claim? The result is `Work`, or None if its lease has ended."""

    worker: Id


class Work(Struct, array_like=True, frozen=True, gc=False):
    """Whether jobs wait for a worker, and two counters, so that no change is hidden by a later one.

    `arrivals` increases with a job that is the only one, or the first after a claim has found too few. `revocations`
    increases when a job is taken from the worker.
    """

    has_jobs: bool
    arrivals: int
    revocations: int


class GetSchedule(Struct, array_like=True, tag=24, frozen=True, gc=False):
    """Get the schedule of a task. The result is a `ScheduleRecord`, or None."""

    task: str


class ScheduleRecord(Struct, array_like=True, frozen=True, gc=False):
    """A schedule. `next_at` is 0 until a worker has found the first tick later than `after`.

    `job` is the one of the last tick. `skipped` counts the ticks that made none: that job had not finished, the queue
    was full, or the tick was missed.
    `unused_since` is the date at which its last worker left, or 0.
    """

    task: str
    definition: str
    after: float
    next_at: float = 0.0
    last_at: float = 0.0
    job: int = 0
    skipped: int = 0
    unused_since: float = 0.0


class GetJobStatus(Struct, array_like=True, tag=25, frozen=True, gc=False):
    """Get the numbers of all tasks, and all schedules. The result is a `StatusRecord`."""


class TaskStatus(Struct, array_like=True, frozen=True):
    """The jobs of a task by state, the date since which its oldest queued one waits or 0, and totals."""

    name: str
    queue: str
    counts: dict[JobState, int]
    oldest_at: float
    workers: int
    succeeded: int
    failed: int
    failed_attempts: int


class StatusRecord(Struct, array_like=True, frozen=True):
    """All tasks that have jobs or workers, and all schedules."""

    tasks: list[TaskStatus]
    schedules: list[ScheduleRecord]
    workers_by_queue: dict[str, int]


JobQuery: TypeAlias = GetJob | GetOutcome | ListJobs | GetWork | GetSchedule | GetJobStatus

WORK_SUBJECT: Final = "work"
"""The subject of all `GetWork` queries. Subjects of locks begin with a zero byte."""


def job_query_subject(query: JobQuery) -> str | None:
    """Return what has to change before the result of an observed query does; None if that is not tracked."""
    if isinstance(query, GetOutcome):
        return f"job {query.job}"
    if isinstance(query, GetSchedule):
        return f"schedule {query.task}"
    return WORK_SUBJECT if isinstance(query, GetWork) else None
