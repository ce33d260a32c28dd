"""`JobStates`: moves jobs between their states, wakes the workers, and deletes what is no longer needed.

    delayed -> queued -> running -> succeeded, or failed, or delayed for another attempt
                  ^---------'       if its worker gives it back, or dies

A job that is cancelled, or expires before its first attempt, is in the state "cancelled".
"""

import math
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from octopii.jobs.index import JobIndex
from octopii.jobs.limits import MAX_TIMERS_PER_ENTRY, JobLimits
from octopii.jobs.messages import EXPIRED, FINISHED, WORK_SUBJECT, JobRecord, JobState, TaskLimits
from octopii.jobs.queues import Queues
from octopii.jobs.task_jobs import MAX_LOSSES, TaskJobs, TaskRecord

KEEP_CANCELLED_SECONDS = 86_400


class JobStates:
    """Call `wake_workers` at the end of each change. `on_change` gets the subjects of the queries that it affects."""

    def __init__(self, limits: JobLimits, on_change: Callable[[str], None], index: JobIndex, queues: Queues) -> None:
        self.limits: Final = limits
        self.on_change: Final = on_change
        self.index: Final = index
        self.queues: Final = queues
        self.date: float = 0.0
        self.monotonic: float = 0.0
        """The times of the present entry. `BuiltInState` sets them before each call."""
        self.has_controls: bool = False
        """Whether `JOB_CONTROLS_VERSION` is active. Until then, everything is applied as release 1.1 does."""
        self.keeps_places: bool = False
        """Whether `JOB_ORDER_VERSION` is active. A running job then has the `at` with which it was queued."""
        self.keeps_numberings: bool = False
        """Whether `JOB_NUMBERING_VERSION` is active. Until then, a job has none, as on a member of release 2.0."""
        self.has_claimed_numbering: bool = False
        """Whether the result of the running claim has a numbering. `BuiltInState` resets it."""
        self.changed_tasks: Final[dict[str, TaskJobs]] = {}
        """The tasks with limits or a pause that may have got, or lost, a job that can start."""
        for task in index.tasks.values():
            task.is_paused = queues.is_paused(task.record.queue)

    @property
    def used_bytes(self) -> int:
        """The bytes that count for the limit, because nothing displaces them."""
        index = self.index
        return index.size_bytes - index.displaceable_bytes - (index.traceback_bytes if self.has_controls else 0)

    # --- tasks --------------------------------------------------------------------------------------------------------

    def task(self, name: str, queue: str) -> TaskJobs:
        """Return a task, which is created in this queue if it is new."""
        task = self.index.tasks.get(name)
        if task is None:
            task = self.index.tasks[name] = TaskJobs(TaskRecord(name, queue), self.index.rate_timers)
            task.is_paused = self.queues.is_paused(queue)
        return task

    def set_queue(self, task: TaskJobs, queue: str) -> None:
        """Put a task into a queue, and let it follow the pause of that queue."""
        if self.has_controls and queue != task.record.queue:
            self.queues.take_totals(task.record)
        task.record.queue = queue
        if task.is_paused != self.queues.is_paused(queue):
            task.is_paused = not task.is_paused
            self.changed_tasks[task.record.name] = task

    def set_limits(self, task: TaskJobs, limits: TaskLimits) -> None:
        """Change the limits of a task. A new rate may take further entries to reach all keys."""
        task.set_limits(limits, self.monotonic)
        self._on_limits_changed(task)

    def _on_limits_changed(self, task: TaskJobs) -> None:
        name, stale = task.record.name, self.index.stale_rates
        self.changed_tasks[name] = task
        (stale.add if task.record.stale_windows else stale.discard)(name)

    def maybe_forget(self, task: TaskJobs) -> None:
        """Forget a task that has neither workers nor jobs, nor starts that count for its rate."""
        if not task.workers and not task.counts.total() and not task.windows:
            if self.has_controls:
                self.queues.take_totals(task.record)
            del self.index.tasks[task.record.name]
            self.index.stale_rates.discard(task.record.name)
            self.index.undrained.discard(task.record.name)

    def wake_workers(self) -> None:
        """Announce the `changed_tasks` with a job that can start. Room that a claim frees and uses wakes nobody."""
        for task in self.changed_tasks.values():
            can_start = self.index.can_start(task)
            if task.isolated or (can_start and task.record.is_drained):  # a worker may keep itself free for the former
                self._announce(task)
            task.record.is_drained = not can_start
        self.changed_tasks.clear()

    def _announce(self, task: TaskJobs) -> None:
        task.record.is_drained, task.record.arrivals = False, task.record.arrivals + 1
        self.index.undrained.add(task.record.name)
        for lease in task.workers:
            self.index.worker_tasks[lease].arrivals += 1
        self.on_change(WORK_SUBJECT)

    # --- jobs ---------------------------------------------------------------------------------------------------------

    def add(self, job: JobRecord) -> None:
        """Add a job that the index lacks."""
        self.index.add(job)
        task = self.index.tasks[job.task]
        if task.is_limited or task.is_paused:
            self.changed_tasks[job.task] = task
        elif job.state == "queued" and (task.record.is_drained or task.counts["queued"] == 1):  # a worker may wait
            self._announce(task)

    def move(self, job: JobRecord, state: JobState, seconds: float = 0.0, **changes: object) -> JobRecord:
        """Give a job another state. Its `at` is in `seconds` from now, unless it keeps its place while it runs."""
        self.index.remove(job)
        at = self.monotonic + seconds
        if state in FINISHED:  # one entry deletes those of a whole second
            at = float(math.ceil(at))
        elif state == "running" and self.keeps_places:
            at = job.at
        new = replace(job, state=state, **{"at": at, "changed_at": self.date, "worker": 0, **changes})
        self.add(new)
        if job.losses >= MAX_LOSSES and job.state == "queued":  # a worker may have kept itself free for this job
            self._announce(self.index.tasks[job.task])
        if state in FINISHED or job.state in FINISHED:
            self.on_change(f"job {job.id}")
        return new

    def earlier_place(self, job: JobRecord) -> dict[str, float]:
        """Return the changes with which a running job is queued where it was; none before `JOB_ORDER_VERSION`."""
        if not self.keeps_places:
            return {}
        return {"at": job.at, "changed_at": max(job.enqueued_at, self.date - (self.monotonic - job.at))}

    def maybe_expire(self, job: JobRecord) -> bool:
        """Cancel a waiting job if it is too late for its first attempt."""
        if job.options is None or job.attempts or not 0 < job.options.expires_at <= self.date:
            return False
        error = f"{EXPIRED}: no worker has started the job before it expired"
        self.move(job, "cancelled", KEEP_CANCELLED_SECONDS, error=error, error_type=EXPIRED)
        return True

    def delete(self, job: JobRecord) -> None:
        """Delete a finished job."""
        self.index.remove(job)
        self.on_change(f"job {job.id}")
        self.maybe_forget(self.index.tasks[job.task])

    def displace(self) -> None:
        """Drop the oldest tracebacks, and delete the oldest results, that are beyond the limits."""
        index, limits = self.index, self.limits
        if self.has_controls and index.traceback_bytes > limits.traceback_bytes:
            self._drop_tracebacks()
        while index.displaceable_jobs and (
            index.displaceable_jobs > limits.displaceable_jobs
            or len(index.jobs) > limits.jobs
            or (index.size_bytes > limits.size_bytes and self.used_bytes + index.displaceable_bytes > limits.size_bytes)
        ):
            self.delete(index.jobs[index.displaceable[0][1]])

    def _drop_tracebacks(self) -> None:
        index = self.index
        for _ in range(MAX_TIMERS_PER_ENTRY):  # cluster version 2 may have left many
            if index.traceback_bytes <= self.limits.traceback_bytes:
                break
            job = index.jobs[index.tracebacks[0][1]]
            index.remove(job)
            index.add(replace(job, traceback=""))
            self.on_change(f"job {job.id}")

    # --- time ---------------------------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Queue the jobs that are due, let jobs expire, delete finished ones, and forget the starts of past periods."""
        index = self.index
        for _ in range(MAX_TIMERS_PER_ENTRY):
            if not index.timers or index.timers[0][0] > self.monotonic:
                break
            job = index.jobs[index.timers[0][1]]
            if job.state == "delayed":
                self.move(job, "queued", job.at - self.monotonic)
            else:
                self.delete(job)
        if self.has_controls:
            self._advance_dates()
            self._advance_rates()
            self.wake_workers()

    def _advance_dates(self) -> None:
        index = self.index
        for _ in range(MAX_TIMERS_PER_ENTRY):
            if index.next_date > self.date:
                break
            job = index.jobs[index.dates[0][1]]
            if not self.maybe_expire(job):
                assert job.options is not None
                self.move(job, "queued", job.options.due_at - self.date, options=replace(job.options, due_at=0.0))
        self.displace()

    def _advance_rates(self) -> None:
        if self.index.stale_rates:
            task = self.index.tasks[min(self.index.stale_rates)]
            task.convert_windows(self.monotonic)
            self._on_limits_changed(task)
            self.maybe_forget(task)
        timers = self.index.rate_timers
        for _ in range(MAX_TIMERS_PER_ENTRY):
            if not timers or timers[0][0] > self.monotonic:
                break
            _, name, key = timers[0]
            task = self.changed_tasks[name] = self.index.tasks[name]
            task.expire_starts(key, self.monotonic)
            self.maybe_forget(task)
