"""The jobs of the table, and the orders in which it needs them. A change costs the same however many there are."""

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from sortedcontainers import SortedList

from octopii.jobs.messages import STATES, DeclaredTask, JobRecord, JobState

SUSPECT_LOSSES = 2
"""Dead workers after which a job is suspected of killing them. No worker runs two such jobs at a time."""

MAX_SCANNED_PRIORITIES = 1000
"""Maximum priorities of a task among which the oldest job is looked for."""

QueueEntry = tuple[int, float, int]
"""The place of a queued job: its negated priority, since when it waits, and its id."""


class TaskRecord(msgspec.Struct, array_like=True):
    """What is stored of a task. `is_drained` says that a claim has found too few jobs since the last arrival."""

    name: str
    queue: str
    arrivals: int = 0
    is_drained: bool = True
    succeeded: int = 0
    failed: int = 0
    failed_attempts: int = 0


class TaskJobs:
    """A task that has jobs or workers."""

    def __init__(self, record: TaskRecord) -> None:
        self.record: Final = record
        self.queued: Final[SortedList[QueueEntry]] = SortedList()
        self.suspects: Final[SortedList[QueueEntry]] = SortedList()
        """The queued jobs with `SUSPECT_LOSSES`."""
        self.counts: Final[Counter[JobState]] = Counter()
        self.keys: Final[dict[str, int]] = {}
        """The jobs by idempotency key."""
        self.workers: Final[dict[int, DeclaredTask]] = {}
        """What each worker that runs the task has declared, by its lease."""


class JobIndex:
    """All jobs. Their tasks have to be in `tasks`."""

    def __init__(self, tasks: Iterable[TaskRecord] = (), jobs: Iterable[JobRecord] = ()) -> None:
        self.tasks: Final = {record.name: TaskJobs(record) for record in tasks}
        self.jobs: Final[dict[int, JobRecord]] = {}
        self.by_state: Final[dict[JobState, SortedList[int]]] = {state: SortedList() for state in STATES}
        self.timers: Final[SortedList[tuple[float, int]]] = SortedList()
        """The `at` and id of each job that is delayed or finished."""
        self.displaceable: Final[SortedList[tuple[float, int]]] = SortedList()
        """The date and id of each job that may be deleted early: it has succeeded or was cancelled, and has no key."""
        self.size_bytes: int = 0
        self.displaceable_bytes: int = 0
        for job in jobs:
            self.add(job)

    @property
    def next_timer(self) -> float:
        """The earliest time in `timers`, or infinity."""
        return self.timers[0][0] if self.timers else math.inf

    def add(self, job: JobRecord) -> None:
        """Add a job."""
        self.jobs[job.id] = job
        task = self.tasks[job.task]
        task.counts[job.state] += 1
        if job.key:
            task.keys[job.key] = job.id
        self.size_bytes += job_size(job)
        self.by_state[job.state].add(job.id)
        if job.state == "queued":
            (task.queued if job.losses < SUSPECT_LOSSES else task.suspects).add((-job.priority, job.at, job.id))
        elif job.state != "running":
            self.timers.add((job.at, job.id))
            if not job.key and job.state in ("succeeded", "cancelled"):
                self.displaceable.add((job.changed_at, job.id))
                self.displaceable_bytes += job_size(job)

    def remove(self, job: JobRecord) -> None:
        """Remove a job."""
        del self.jobs[job.id]
        task = self.tasks[job.task]
        task.counts[job.state] -= 1
        if job.key:
            del task.keys[job.key]
        self.size_bytes -= job_size(job)
        self.by_state[job.state].remove(job.id)
        if job.state == "queued":
            (task.queued if job.losses < SUSPECT_LOSSES else task.suspects).remove((-job.priority, job.at, job.id))
        elif job.state != "running":
            self.timers.remove((job.at, job.id))
            if not job.key and job.state in ("succeeded", "cancelled"):
                self.displaceable.remove((job.changed_at, job.id))
                self.displaceable_bytes -= job_size(job)

    def oldest_queued(self, task: TaskJobs) -> float:
        """Return the date since which the oldest queued job of a task waits, or 0."""
        dates: list[float] = []
        for queue in (task.queued, task.suspects):
            position = 0
            while position < len(queue) and len(dates) < MAX_SCANNED_PRIORITIES:
                priority, _, job = queue[position]
                dates.append(self.jobs[job].changed_at)
                position = queue.bisect_left((priority + 1, -math.inf, 0))
        return min(dates, default=0.0)


def job_size(job: JobRecord) -> int:
    """Return the bytes that a job counts."""
    return len(job.arguments) + len(job.key) + len(job.result) + len(job.error) + len(job.traceback)
