"""The jobs of the table, and the orders in which it needs them. A change costs the same however many there are."""

import math
from collections.abc import Iterable
from typing import Final

from sortedcontainers import SortedList

from octopii.jobs.messages import FINISHED, STATES, JobOptions, JobRecord, JobState, LimitName
from octopii.jobs.rates import RateWindow
from octopii.jobs.task_jobs import MAX_LOSSES, QueueEntry, RateTimer, TaskJobs, TaskRecord

MAX_SCANNED_PRIORITIES = 1000
"""Maximum priorities of a task among which the oldest job is looked for."""


class WorkerTasks:
    """The tasks of one worker. It may have thousands, so neither a job nor a claim walks through them."""

    def __init__(self, tasks: list[TaskJobs]) -> None:
        self._tasks = tasks
        self._positions = {task.record.name: position for position, task in enumerate(tasks)}
        self.arrivals: int = sum(task.record.arrivals for task in tasks)
        """The sum of their `arrivals`."""

    def among(self, names: set[str]) -> list[TaskJobs]:
        """Return those with these names, in the order in which the worker has declared them."""
        positions = map(self._positions.__getitem__, self._positions.keys() & names)  # walks through the smaller set
        return [self._tasks[position] for position in sorted(positions)]


class JobIndex:
    """All jobs. Their tasks have to be in `tasks`."""

    def __init__(
        self, tasks: Iterable[TaskRecord] = (), jobs: Iterable[JobRecord] = (), windows: Iterable[RateWindow] = ()
    ) -> None:
        self.rate_timers: Final[SortedList[RateTimer]] = SortedList()
        self.tasks: Final = {record.name: TaskJobs(record, self.rate_timers) for record in tasks}
        self.stale_rates: Final = {name for name, task in self.tasks.items() if task.record.stale_windows}
        """The tasks that have `stale_windows`."""
        self.with_queued: Final[set[str]] = set()
        """The tasks that have queued jobs."""
        self.undrained: Final = {name for name, task in self.tasks.items() if not task.record.is_drained}
        """At least the tasks whose `is_drained` is false."""
        self.worker_tasks: Final[dict[int, WorkerTasks]] = {}
        """The tasks by the lease of their worker."""
        self.jobs: Final[dict[int, JobRecord]] = {}
        self.by_state: Final[dict[JobState, SortedList[int]]] = {state: SortedList() for state in STATES}
        self.by_worker: Final[dict[int, set[int]]] = {}
        """The running jobs by the lease of their worker."""
        self.timers: Final[SortedList[tuple[float, int]]] = SortedList()
        """The `at` and id of each job that is finished, or delayed by a duration."""
        self.dates: Final[SortedList[tuple[float, int]]] = SortedList()
        """The date and id of each job that is due at a date, or else expires at one."""
        self.displaceable: Final[SortedList[tuple[float, int]]] = SortedList()
        """The date and id of each job that may be deleted early: it has succeeded or was cancelled, and has no key."""
        self.tracebacks: Final[SortedList[tuple[float, int]]] = SortedList()
        """The date and id of each other job that has a traceback."""
        self.size_bytes: int = 0
        self.displaceable_jobs: int = 0
        self.displaceable_bytes: int = 0
        self.traceback_bytes: int = 0
        self._delays = 0  # the `timers` of jobs that have not finished
        for window in windows:
            self.tasks[window.task].put_window(window)
        for job in jobs:
            self.add(job)

    @property
    def next_timer(self) -> float:
        """The earliest monotonic time at which something is due, or infinity."""
        if self.stale_rates:
            return 0.0
        return min(
            self.timers[0][0] if self.timers else math.inf, self.rate_timers[0][0] if self.rate_timers else math.inf
        )

    @property
    def next_date(self) -> float:
        """The earliest date in `dates`, or infinity."""
        return self.dates[0][0] if self.dates else math.inf

    @property
    def has_delays(self) -> bool:
        """Whether any timer is for more than the deletion of a finished job."""
        return bool(self._delays or self.rate_timers)

    def add(self, job: JobRecord) -> None:
        """Add a job."""
        self.jobs[job.id] = job
        task, size = self.tasks[job.task], job_size(job)
        task.counts[job.state] += 1
        if task.unfit and job.state not in ("queued", "delayed"):
            task.unfit.discard(job.id)
        if job.key:
            task.keys[job.key] = job.id
        self.size_bytes += size
        self.by_state[job.state].add(job.id)
        options = job.options and _pending_options(job)
        if options is not None:
            if options.is_unique:
                task.unique[options.key, job.arguments] = job.id
            if date := options.due_at or options.expires_at:
                self.dates.add((date, job.id))
        if job.state == "queued":
            task.push(job)
            if task.counts["queued"] == 1:
                self.with_queued.add(job.task)
        elif job.state == "running":
            self.by_worker.setdefault(job.worker, set()).add(job.id)
            if job.options is None:
                task.running_plain += 1
            else:
                task.count_running(job.options.key, 1)
        elif options is None or not options.due_at:
            self.timers.add((job.at, job.id))
            self._delays += job.state == "delayed"
        if not job.key and job.state in ("succeeded", "cancelled"):
            self.displaceable.add((job.changed_at, job.id))
            self.displaceable_jobs += 1
            self.displaceable_bytes += size
        elif job.traceback:
            self.tracebacks.add((job.changed_at, job.id))
            self.traceback_bytes += len(job.traceback)

    def remove(self, job: JobRecord) -> None:
        """Remove a job."""
        del self.jobs[job.id]
        task, size = self.tasks[job.task], job_size(job)
        task.counts[job.state] -= 1
        if job.key:
            del task.keys[job.key]
        self.size_bytes -= size
        self.by_state[job.state].remove(job.id)
        options = job.options and _pending_options(job)
        if options is not None:
            if options.is_unique:
                del task.unique[options.key, job.arguments]
            if date := options.due_at or options.expires_at:
                self.dates.remove((date, job.id))
        if job.state == "queued":
            task.pull(job)
            if not task.counts["queued"]:
                self.with_queued.remove(job.task)
        elif job.state == "running":
            self.by_worker[job.worker].remove(job.id)
            if job.options is None:
                task.running_plain -= 1
            else:
                task.count_running(job.options.key, -1)
        elif options is None or not options.due_at:
            self.timers.remove((job.at, job.id))
            self._delays -= job.state == "delayed"
        if not job.key and job.state in ("succeeded", "cancelled"):
            self.displaceable.remove((job.changed_at, job.id))
            self.displaceable_jobs -= 1
            self.displaceable_bytes -= size
        elif job.traceback:
            self.tracebacks.remove((job.changed_at, job.id))
            self.traceback_bytes -= len(job.traceback)

    def first_with_room(self, task: TaskJobs, entries: Iterable[QueueEntry]) -> QueueEntry | None:
        """Return the first of some queued jobs of a task that its limits allow to start."""
        for entry in entries:
            if self.reached_limit(self.jobs[entry[2]]) is None:
                return entry
            if not task.record.limits.per_key:
                break
        return None

    def reached_limit(self, job: JobRecord) -> LimitName | None:
        """Return the limit of its task for which a queued job waits."""
        return self.tasks[job.task].reached_limit(job.limit_key, is_isolated=job.losses >= MAX_LOSSES)

    def can_start(self, task: TaskJobs) -> bool:
        """Whether a task has a job that a worker may take."""
        if task.is_paused or not task.counts["queued"]:
            return False
        return bool(
            task.first() or self.first_with_room(task, task.suspects) or self.first_with_room(task, task.isolated)
        )

    def oldest_queued(self, task: TaskJobs) -> float:
        """Return the date since which the oldest queued job of a task waits, or 0. Of a key, its first job counts."""
        dates: list[float] = []
        for queue in (task.queued, task.open_heads, task.blocked_heads, task.suspects, task.isolated):
            position = 0
            while position < len(queue) and len(dates) < MAX_SCANNED_PRIORITIES:
                priority, _, job = queue[position]
                dates.append(self.jobs[job].changed_at)
                position = queue.bisect_left((priority + 1, -math.inf, 0))
        return min(dates, default=0.0)


def _pending_options(job: JobRecord) -> JobOptions | None:
    """Return the options of a job that waits for its first attempt. After that, only their key matters."""
    return None if job.attempts or job.state in FINISHED else job.options


def job_size(job: JobRecord) -> int:
    """Return the bytes that a job counts."""
    size = len(job.arguments) + len(job.key) + len(job.result) + len(job.error) + len(job.traceback) + len(job.headers)
    return size if job.options is None else size + len(job.options.key) + len(job.options.numbering)
