"""`JobTable`: the replicated jobs and workers, a part of the built-in store.

    delayed -> queued -> running -> succeeded, or failed, or delayed for another attempt
                  ^---------'       if its worker gives it back, or dies

A worker exists for as long as its lease. Each claim of a job is an attempt with a new number, and only the outcome of
the newest attempt counts, once. The leader writes an entry when `wakeup` has come, which calls `advance`.
"""

import heapq
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from octopii.errors import CommandError, JobNotFound, LeaseEnded, StoreFull
from octopii.jobs.index import SUSPECT_LOSSES, JobIndex, QueueEntry, TaskJobs, TaskRecord
from octopii.jobs.messages import (
    FINISHED,
    KEY_REUSED,
    MAX_PAYLOAD_BYTES,
    WORK_SUBJECT,
    AddWorker,
    CancelJob,
    Claim,
    Claimed,
    DeclaredTask,
    Enqueue,
    JobCommand,
    JobKeyReused,
    JobRecord,
    JobState,
    Outcome,
    ScheduleRecord,
    Tick,
)
from octopii.jobs.schedules import Schedules

MAX_LOSSES = SUSPECT_LOSSES + 1
"""Dead workers after which a job has failed."""

KEEP_FAILED_SECONDS = 14 * 86_400
"""Seconds for which a job is kept that has failed, so that someone can look at it and retry it."""

KEEP_CANCELLED_SECONDS = 86_400

MAX_TIMERS_PER_ENTRY = 5000
"""Maximum jobs that one entry makes due or deletes, which bounds the time to apply it. The next tick does more."""

MAX_CLAIMED_BYTES = 4 * MAX_PAYLOAD_BYTES
"""Bytes of arguments after which a claim takes no further job."""

NO_ARGUMENTS: Final = msgspec.msgpack.encode({})


class JobLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How much the table may hold. Keys and locks have room of their own."""

    jobs: int = 2_000_000
    """Maximum number of jobs, with the finished ones that are kept."""

    size_bytes: int = 512 << 20
    """Maximum bytes of their arguments, results and errors."""

    displaceable_jobs: int = 100_000
    """Maximum jobs without an idempotency key that have succeeded or were cancelled. The oldest are deleted early."""

    tasks: int = 10_000
    """Maximum number of tasks that have jobs or workers, and of schedules."""

    workers: int = 10_000


class JobUsage(msgspec.Struct, frozen=True):
    """How much a table holds of what `limits` allow. Finished jobs that new ones would displace do not count."""

    jobs: int = 0
    size_bytes: int = 0
    limits: JobLimits = JobLimits()
    wakeup: float = math.inf
    """The monotonic time at which a job is due or is deleted. The leader then writes an `ExpireLeases`."""
    is_used: bool = False
    """Whether there has ever been a job or a worker."""

    def above(self, part: float) -> str:
        """Describe the first limit of which more than this part is in use; empty if there is none."""
        limits = self.limits
        for used, maximum, unit in ((self.jobs, limits.jobs, "jobs"), (self.size_bytes, limits.size_bytes, "bytes")):
            if used > part * maximum:
                return f"it has {used:,} of {maximum:,} {unit}; start more workers, or cancel jobs"
        return ""


class WorkerRecord(msgspec.Struct, array_like=True):
    """A worker; see `AddWorker`, `Claim` and `Work`."""

    lease: int
    name: str
    rank: int
    tasks: list[DeclaredTask]
    sequence: int = 0
    revocations: int = 0


class SavedJobs(msgspec.Struct, array_like=True, tag=5):
    """The block of the store's snapshot with everything but the jobs."""

    last_id: int
    tasks: list[TaskRecord]
    workers: list[WorkerRecord]
    schedules: list[ScheduleRecord]


class JobTable:
    """See the module's docstring. `on_change` gets the subjects of the queries that may have another result."""

    def __init__(
        self,
        limits: JobLimits,
        on_change: Callable[[str], None],
        saved: SavedJobs | None = None,
        jobs: Iterable[JobRecord] = (),
    ) -> None:
        saved = saved or SavedJobs(0, [], [], [])
        self._limits = limits
        self._on_change = on_change
        self.last_id: int = saved.last_id
        """The newest id of a job or rank of a worker."""
        self.index: Final = JobIndex(saved.tasks, jobs)
        self.schedules: Final = Schedules(lambda task: on_change(f"schedule {task}"), saved.schedules)
        self.workers: Final = {worker.lease: worker for worker in saved.workers}
        self._running: dict[int, set[int]] = {lease: set() for lease in self.workers}  # the jobs of each worker
        for worker in saved.workers:
            for declared in worker.tasks:
                self.index.tasks[declared.name].workers[worker.lease] = declared
        for job in self.index.by_state["running"]:
            self._running[self.index.jobs[job].worker].add(job)
        self.date: float = 0.0
        self.monotonic: float = 0.0
        """The times of the present entry. `BuiltInState` sets them before each call."""

    @property
    def usage(self) -> JobUsage:
        """How much the table holds."""
        index = self.index
        jobs, size_bytes = len(index.jobs) - len(index.displaceable), index.size_bytes - index.displaceable_bytes
        return JobUsage(jobs, size_bytes, self._limits, index.next_timer, is_used=self.last_id > 0)

    def capture(self) -> SavedJobs | None:
        """Return a copy of everything but the jobs; None if the table was never used."""
        if not self.last_id:
            return None
        tasks = [replace(task.record) for task in self.index.tasks.values()]
        workers = [replace(worker) for worker in self.workers.values()]
        return SavedJobs(self.last_id, tasks, workers, list(self.schedules.records.values()))

    # --- commands -----------------------------------------------------------------------------------------------------

    def apply(self, command: JobCommand) -> object:
        """Apply a command, and return its result. Raises `CommandError`, and then has changed nothing."""
        if isinstance(command, Claim):
            return self._claim(command)
        if isinstance(command, Enqueue):
            self.check(command, reuse_error=JobKeyReused)
            return self.enqueue(command)
        if isinstance(command, AddWorker):
            return self._add_worker(command)
        if isinstance(command, Tick):
            self.schedules.tick(command, self.date, lambda last: self._enqueue_tick(command, last))
            return self.date
        job = self.index.jobs.get(command.job)
        if job is None:
            raise JobNotFound(f"there is no job {command.job}; finished jobs are deleted after some time")
        return self._cancel(job) if isinstance(command, CancelJob) else self._retry(job)

    def check(
        self,
        new: Enqueue,
        jobs: int = 0,
        size_bytes: int = 0,
        tasks: Collection[str] = (),
        *,
        reuse_error: type[CommandError] = CommandError,
    ) -> None:
        """Raise `CommandError` unless a job can be added after this many others, which bring these new tasks.

        A user's command that enqueues may catch the error, so the type that it sees must not differ between releases.
        """
        index, limits = self.index, self._limits
        if new.key:
            task = index.tasks.get(new.task)
            found = None if task is None else index.jobs.get(task.keys.get(new.key, 0))
            if found is not None:
                if found.arguments != new.arguments:
                    raise reuse_error(f"{KEY_REUSED}: job {found.id}; repeat that call unchanged, or use a new key")
                return
        if len(index.jobs) - len(index.displaceable) + jobs >= limits.jobs:
            raise self._full(f"it has {limits.jobs:,} jobs", "jobs")
        size_bytes += len(new.arguments) + len(new.key)
        if index.size_bytes - index.displaceable_bytes + size_bytes > limits.size_bytes:
            raise self._full(f"its jobs have {limits.size_bytes:,} bytes", "job_bytes")
        if new.task not in index.tasks and new.task not in tasks:
            self._check_new_tasks(len(tasks) + 1)

    def _full(self, reason: str, limit: str) -> StoreFull:
        counts = {state: len(jobs) for state, jobs in self.index.by_state.items()}
        text = (
            f"the job queue is full: {reason}; {counts['queued'] + counts['delayed']:,} wait, {counts['failed']:,} "
            f"have failed, and {counts['succeeded']:,} have succeeded; start more workers, cancel jobs that wait or "
            "have failed, or shorten the result_ttl of jobs with idempotency keys"
        )
        return StoreFull(text, limit=limit)

    def _check_new_tasks(self, count: int) -> None:
        if len(self.index.tasks) + count > self._limits.tasks:
            raise StoreFull(f"{self._limits.tasks:,} tasks have jobs or workers, which is the maximum", limit="tasks")

    def enqueue(self, command: Enqueue, scheduled_at: float = 0.0) -> int:
        """Add a job that was checked, and return its id."""
        task = self._task(command.task, command.queue)
        if command.key in task.keys:
            return task.keys[command.key]
        self.last_id += 1
        state: JobState = "delayed" if command.delay else "queued"
        job = JobRecord(
            self.last_id, task.record.name, command.arguments, state, self.monotonic + command.delay, self.date,
            self.date, command.priority, command.key, scheduled_at,
        )  # fmt: skip
        self._add(job)
        self._displace()
        return job.id

    def _enqueue_tick(self, tick: Tick, last: int) -> int:
        previous = self.index.jobs.get(last)
        if previous is not None and previous.state not in FINISHED and not tick.overlap:
            return 0
        command = Enqueue(tick.task, "", NO_ARGUMENTS)
        try:
            self.check(command)
        except StoreFull:
            return 0
        return self.enqueue(command, tick.scheduled_at)

    def _cancel(self, job: JobRecord) -> bool:
        if job.state in ("succeeded", "cancelled"):
            return False
        if job.state == "running":
            self.workers[job.worker].revocations += 1
            self._on_change(WORK_SUBJECT)
        self._move(job, "cancelled", KEEP_CANCELLED_SECONDS)
        self._displace()
        return True

    def _retry(self, job: JobRecord) -> bool:
        if job.state not in ("failed", "cancelled"):
            return False
        self._move(job, "queued", failures=0, losses=0)
        return True

    def advance(self) -> None:
        """Queue the delayed jobs that are due, and delete the finished ones whose time is over."""
        index = self.index
        for _ in range(MAX_TIMERS_PER_ENTRY):
            if index.next_timer > self.monotonic:
                break
            job = index.jobs[index.timers[0][1]]
            if job.state == "delayed":
                self._move(job, "queued", job.at - self.monotonic)
            else:
                self._delete(job)

    # --- workers ------------------------------------------------------------------------------------------------------

    def check_worker(self, command: AddWorker) -> None:
        """Raise `StoreFull` if there is no room for a worker."""
        if len(self.workers) >= self._limits.workers and command.previous not in self.workers:
            raise StoreFull(f"the cluster has {self._limits.workers:,} workers, which is the maximum", limit="workers")
        self._check_new_tasks(len({each.name for each in command.tasks if each.name not in self.index.tasks}))
        schedules = {declared.name for declared in command.tasks if declared.schedule}
        if len(schedules | self.schedules.records.keys()) > self._limits.tasks:
            raise StoreFull(f"the cluster has {self._limits.tasks:,} schedules, which is the maximum", limit="tasks")

    def _add_worker(self, command: AddWorker) -> int:
        if command.lease in self.workers:
            return self.workers[command.lease].rank
        self.last_id += 1
        tasks = list({declared.name: declared for declared in command.tasks}.values())
        worker = WorkerRecord(command.lease, command.name, command.rank or self.last_id, tasks)
        self.workers[worker.lease], self._running[worker.lease] = worker, set()
        for declared in tasks:
            task = self._task(declared.name, declared.queue)
            task.workers[worker.lease] = declared
            self._follow_newest_worker(task)
        for job in sorted(self._running.get(command.previous, ())):
            self._move(self.index.jobs[job], "running", worker=worker.lease)
        self.remove_worker(command.previous)
        self.schedules.forget_unused(self.date)
        return worker.rank

    def remove_worker(self, lease: int) -> None:
        """Handle the end of a lease. A worker that leaves in order has given its jobs back before."""
        if lease not in self.workers:
            return
        name = self.workers[lease].name
        for job in [self.index.jobs[job] for job in sorted(self._running[lease])]:
            if job.losses + 1 < MAX_LOSSES:
                self._move(job, "queued", losses=job.losses + 1)
                continue
            error = (
                f"WorkerLost: {MAX_LOSSES} workers have died or lost the cluster while they ran this job, last {name}"
            )
            self.index.tasks[job.task].record.failed += 1
            self._move(job, "failed", KEEP_FAILED_SECONDS, losses=MAX_LOSSES, error=error, traceback="")
        del self._running[lease]
        for declared in self.workers.pop(lease).tasks:
            task = self.index.tasks[declared.name]
            del task.workers[lease]
            self._follow_newest_worker(task)
            self._maybe_forget(task)
        self._on_change(WORK_SUBJECT)

    def _follow_newest_worker(self, task: TaskJobs) -> None:
        newest = max(task.workers, key=lambda lease: (self.workers[lease].rank, lease), default=None)
        declared = None if newest is None else task.workers[newest]
        self.schedules.declare(task.record.name, None if declared is None else declared.schedule, self.date)
        if declared is not None:
            task.record.queue = declared.queue

    def _claim(self, claim: Claim) -> Claimed:
        worker = self.workers.get(claim.worker)
        if worker is None:
            raise LeaseEnded("the lease of the worker has ended", lease=claim.worker)
        if claim.sequence <= worker.sequence:
            raise CommandError("a later claim of this worker was applied already")
        worker.sequence = claim.sequence
        refused = [outcome.job for outcome in claim.outcomes if not self._record(outcome)]
        own, running = self._running[worker.lease], set(claim.running)
        for job in sorted(own - running):
            self._move(self.index.jobs[job], "queued")
        revoked = sorted(running - own)
        self._displace()
        jobs, size = list[Any](), 0
        for job in self._next_jobs(worker, running, claim.wanted):
            record = self.index.jobs[job]
            record = self._move(record, "running", worker=worker.lease, attempts=record.attempts + 1)
            jobs.append(  # a `ClaimedJob` of cluster version 2
                (
                    job, record.task, record.arguments, record.attempts, record.failures, record.enqueued_at,
                    record.scheduled_at,
                )
            )  # fmt: skip
            if (size := size + len(record.arguments)) >= MAX_CLAIMED_BYTES:
                break
        more = len(jobs) == claim.wanted or size >= MAX_CLAIMED_BYTES
        if not more:
            for declared in worker.tasks:
                self.index.tasks[declared.name].record.is_drained = True
        return Claimed(jobs, more, refused, revoked)

    def _next_jobs(self, worker: WorkerRecord, running: set[int], wanted: int) -> list[int]:
        """Return the first queued jobs of a worker's tasks, but none that it still runs, and at most one suspect."""
        tasks = [self.index.tasks[declared.name] for declared in worker.tasks] if wanted else []
        queues: list[Iterable[QueueEntry]] = [task.queued for task in tasks if task.queued]
        suspects = [task.suspects for task in tasks if task.suspects]
        if suspects and all(self.index.jobs[job].losses < SUSPECT_LOSSES for job in self._running[worker.lease]):
            queues.append(islice((entry for entry in heapq.merge(*suspects) if entry[2] not in running), 1))
        merged: Iterator[QueueEntry] = iter(queues[0]) if len(queues) == 1 else heapq.merge(*queues)
        return list(islice((job for _, _, job in merged if job not in running), wanted))

    def _record(self, outcome: Outcome) -> bool:
        """Record the outcome of an attempt; returns False if the job has moved on."""
        job = self.index.jobs.get(outcome.job)
        if job is None or job.state != "running" or job.attempts != outcome.attempt:
            return False
        totals = self.index.tasks[job.task].record
        has_room = self.index.size_bytes - self.index.displaceable_bytes <= self._limits.size_bytes
        if outcome.state == "succeeded":
            totals.succeeded += 1
            result = outcome.result if has_room or len(outcome.result) <= len(job.arguments) else b""
            self._move(job, "succeeded", outcome.seconds, result=result, error="", traceback="")
            return True
        totals.failed_attempts += 1
        totals.failed += outcome.state == "failed"
        traceback = outcome.traceback if has_room else ""
        state: JobState = "queued" if outcome.state == "delayed" and not outcome.seconds else outcome.state
        self._move(job, state, outcome.seconds, failures=job.failures + 1, error=outcome.error, traceback=traceback)
        return True

    # --- changes ------------------------------------------------------------------------------------------------------

    def _task(self, name: str, queue: str) -> TaskJobs:
        task = self.index.tasks.get(name)
        if task is None:
            task = self.index.tasks[name] = TaskJobs(TaskRecord(name, queue))
        return task

    def _maybe_forget(self, task: TaskJobs) -> None:
        if not task.workers and not task.counts.total():
            del self.index.tasks[task.record.name]

    def _move(self, job: JobRecord, state: JobState, seconds: float = 0.0, **changes: object) -> JobRecord:
        """Give a job another state. Its `at` is in `seconds` from now."""
        self.index.remove(job)
        if job.state == "running":
            self._running[job.worker].remove(job.id)
        changes.setdefault("worker", 0)
        at = self.monotonic + seconds
        if state in FINISHED:  # one entry deletes those of a whole second
            at = float(math.ceil(at))
        new = replace(job, state=state, at=at, changed_at=self.date, **changes)
        self._add(new)
        if state in FINISHED or job.state in FINISHED:
            self._on_change(f"job {job.id}")
        return new

    def _add(self, job: JobRecord) -> None:
        self.index.add(job)
        if job.state == "running":
            self._running[job.worker].add(job.id)
        elif job.state == "queued":
            task = self.index.tasks[job.task]
            if task.record.is_drained or task.counts["queued"] == 1:  # a worker may be waiting
                task.record.is_drained, task.record.arrivals = False, task.record.arrivals + 1
                self._on_change(WORK_SUBJECT)

    def _delete(self, job: JobRecord) -> None:
        self.index.remove(job)
        self._on_change(f"job {job.id}")
        self._maybe_forget(self.index.tasks[job.task])

    def _displace(self) -> None:
        """Delete the oldest results that are beyond the limits."""
        index, limits = self.index, self._limits
        while index.displaceable and (
            len(index.displaceable) > limits.displaceable_jobs
            or len(index.jobs) > limits.jobs
            or index.size_bytes > limits.size_bytes
        ):
            self._delete(index.jobs[index.displaceable[0][1]])
