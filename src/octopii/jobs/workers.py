"""`Workers`: the replicated workers, what they declare, and what happens to their jobs when they die.

A worker exists for as long as its lease. The queue, the schedule and the limits of a task are those of the newest
worker that has it.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from octopii.jobs.index import WorkerTasks
from octopii.jobs.messages import KEEP_FAILED_SECONDS, WORK_SUBJECT, AddWorker, DeclaredTask, JobRecord
from octopii.jobs.schedules import Schedules
from octopii.jobs.states import JobStates
from octopii.jobs.task_jobs import MAX_LOSSES, SUSPECT_LOSSES, TaskJobs


class StoppedJob(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A job whose code goes on after its attempt has ended. The job itself may have been deleted."""

    id: int
    task: str
    key: str


class HandedJob(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A job that a waiting claim has got, with the fields that it had before. Its worker may never begin it."""

    id: int
    at: float
    changed_at: float
    started_at: float
    started_by: str


class WorkerRecord(msgspec.Struct, array_like=True):
    """A worker; see `AddWorker`, `Claim` and `Work`. `handed` has the jobs of its last claim, if that has waited."""

    lease: int
    name: str
    rank: int
    tasks: list[DeclaredTask]
    sequence: int = 0
    revocations: int = 0
    stopped: tuple[StoppedJob, ...] = ()
    handed: tuple[HandedJob, ...] = ()


class Workers:
    """The workers by lease, in `records`."""

    def __init__(self, states: JobStates, schedules: Schedules, records: Iterable[WorkerRecord] = ()) -> None:
        self._states = states
        self._index = states.index
        self._schedules = schedules
        self.records: Final = {worker.lease: worker for worker in records}
        self.stopped: Final[Counter[int]] = Counter()
        """How many workers have each `StoppedJob`."""
        for worker in self.records.values():
            self._add_to_index(worker)
            self._count_stopped(worker.stopped, 1)
        states.changed_tasks.clear()

    def add(self, command: AddWorker, rank: int) -> None:
        """Add a worker that was checked."""
        states, index = self._states, self._index
        tasks = list({declared.name: declared for declared in command.tasks}.values())
        if not states.has_controls:
            tasks = [replace(declared, limits=None) for declared in tasks]
        worker = WorkerRecord(command.lease, command.name, rank, tasks)
        self.records[worker.lease] = worker
        for task in self._add_to_index(worker):
            self._follow_newest_worker(task)
        if (previous := self.records.get(command.previous)) is not None:
            for job in sorted(index.by_worker[previous.lease]):
                states.move(index.jobs[job], "running", worker=worker.lease)
            self._set_stopped(worker, previous.stopped)
            self.remove(previous.lease)
        self._schedules.forget_unused(states.date)

    def _add_to_index(self, worker: WorkerRecord) -> list[TaskJobs]:
        tasks = [self._states.task(declared.name, declared.queue) for declared in worker.tasks]
        for task, declared in zip(tasks, worker.tasks, strict=True):
            task.workers[worker.lease] = declared
        self._index.by_worker.setdefault(worker.lease, set())
        self._index.worker_tasks[worker.lease] = WorkerTasks(tasks)
        return tasks

    def remove(self, lease: int) -> None:
        """Handle the end of a lease. A worker that leaves in order has given its jobs back before."""
        worker, index = self.records[lease], self._index
        jobs = [index.jobs[job] for job in sorted(index.by_worker[lease])]
        for job in jobs:
            self._lose(job, worker, is_to_blame=len(jobs) == 1 or not self._states.has_controls)
        self._set_stopped(worker, ())
        del index.by_worker[lease], index.worker_tasks[lease], self.records[lease]
        for declared in worker.tasks:
            task = index.tasks[declared.name]
            del task.workers[lease]
            self._follow_newest_worker(task)
            self._states.maybe_forget(task)
        self._states.on_change(WORK_SUBJECT)
        self._states.wake_workers()

    def _lose(self, job: JobRecord, worker: WorkerRecord, *, is_to_blame: bool) -> None:
        losses = job.losses + 1
        if losses < MAX_LOSSES or not is_to_blame:
            # A suspect goes to the end of the queue, so that other jobs run before it kills the next worker.
            place = self._states.earlier_place(job) if losses < SUSPECT_LOSSES else {}
            self._states.move(job, "queued", losses=losses, **place)
            return
        error = (
            f"WorkerLost: {losses} workers have died or lost the cluster while they ran this job, last {worker.name}"
        )
        kind = "WorkerLost" if self._states.has_controls else ""
        self._index.tasks[job.task].record.failed += 1
        self._states.move(job, "failed", KEEP_FAILED_SECONDS, losses=losses, error=error, traceback="", error_type=kind)

    def _follow_newest_worker(self, task: TaskJobs) -> None:
        """A worker of 1.1 declares no limits, and changes none. Without a worker that declares them, they stay."""
        states = self._states
        by_age = sorted(task.workers, key=lambda lease: (self.records[lease].rank, lease), reverse=True)
        declarations = [task.workers[lease] for lease in by_age]
        self._schedules.declare(task.record.name, declarations[0].schedule if declarations else None, states.date)
        if declarations:
            states.set_queue(task, declarations[0].queue)
        limits = next((each.limits for each in declarations if each.limits is not None), task.record.limits)
        if limits != task.record.limits:
            states.set_limits(task, limits)

    # --- jobs that go on after their attempt --------------------------------------------------------------------------

    def revoke(self, job: JobRecord) -> None:
        """Tell the worker of a running job that the job is no longer its own."""
        worker = self.records[job.worker]
        worker.revocations += 1
        self._states.on_change(WORK_SUBJECT)
        if self._states.has_controls and worker.lease in self._index.tasks[job.task].workers:
            stopped = (StoppedJob(job.id, job.task, job.limit_key),)
            worker.stopped += stopped
            self._count_stopped(stopped, 1)

    def note_stopped(self, worker: WorkerRecord, jobs: list[int]) -> None:
        """Note all jobs that a worker still runs, although they are no longer its own."""
        known = {each.id: each for each in worker.stopped}
        for job in filter(None, map(self._index.jobs.get, jobs)):
            known[job.id] = StoppedJob(job.id, job.task, job.limit_key)
        self._set_stopped(worker, [known[job] for job in jobs if job in known])

    def _set_stopped(self, worker: WorkerRecord, jobs: Iterable[StoppedJob]) -> None:
        tasks = self._index.tasks  # those that the worker has are not forgotten before it
        stopped = tuple(each for each in jobs if worker.lease in tasks[each.task].workers)
        if stopped != worker.stopped:
            self._count_stopped(stopped, 1)
            self._count_stopped(worker.stopped, -1)
            worker.stopped = stopped

    def _count_stopped(self, jobs: Iterable[StoppedJob], change: int) -> None:
        for job in jobs:
            self.stopped[job.id] += change
            if not self.stopped[job.id]:
                del self.stopped[job.id]
            task = self._index.tasks[job.task]
            task.count_running(job.key, change)
            if task.is_limited:
                self._states.changed_tasks[job.task] = task
