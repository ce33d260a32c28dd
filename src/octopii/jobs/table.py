"""`JobTable`: the replicated jobs and workers, a part of the built-in store. It applies their commands.

The leader writes an entry when a wake-up of the table's `usage` has come, which calls `JobStates.advance`.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from octopii.errors import CommandError, JobNotFound, StoreFull
from octopii.jobs.attempts import Attempts
from octopii.jobs.index import JobIndex
from octopii.jobs.limits import JobLimits, JobUsage
from octopii.jobs.messages import (
    FINISHED,
    KEY_REUSED,
    AddWorker,
    CancelJob,
    Claim,
    Enqueue,
    EnqueueMany,
    EnqueueOptions,
    JobCommand,
    JobKeyReused,
    JobOptions,
    JobRecord,
    PauseQueue,
    QueueRecord,
    ScheduleRecord,
    Tick,
)
from octopii.jobs.queues import Queues
from octopii.jobs.rates import RateWindow
from octopii.jobs.schedules import Schedules
from octopii.jobs.states import KEEP_CANCELLED_SECONDS, JobStates
from octopii.jobs.task_jobs import TaskRecord
from octopii.jobs.tasks import numberings_disagree
from octopii.jobs.workers import WorkerRecord, Workers
from octopii.version import JOB_CONTROLS_VERSION

NO_ARGUMENTS: Final = msgspec.msgpack.encode({})


class SavedJobs(msgspec.Struct, array_like=True, tag=5):
    """The block of the store's snapshot with everything but the jobs and the windows of rates."""

    last_id: int
    tasks: list[TaskRecord]
    workers: list[WorkerRecord]
    schedules: list[ScheduleRecord]
    queues: list[QueueRecord] = []


class JobTable:
    """See the module's docstring. `on_change` gets the subjects of the queries that may have another result."""

    def __init__(
        self,
        limits: JobLimits,
        on_change: Callable[[str], None],
        saved: SavedJobs | None = None,
        jobs: Iterable[JobRecord] = (),
        windows: Iterable[RateWindow] = (),
    ) -> None:
        saved = saved or SavedJobs(0, [], [], [])
        self._limits = limits
        self.last_id: int = saved.last_id
        """The newest id of a job or rank of a worker."""
        self.index: Final = JobIndex(saved.tasks, jobs, windows)
        self.states: Final = JobStates(limits, on_change, self.index, Queues(limits.tasks, saved.queues))
        self.schedules: Final = Schedules(lambda task: on_change(f"schedule {task}"), saved.schedules)
        self.workers: Final = Workers(self.states, self.schedules, saved.workers)
        self.attempts: Final = Attempts(self.states, self.workers)

    @property
    def usage(self) -> JobUsage:
        """How much the table holds."""
        index = self.index
        return JobUsage(
            len(index.jobs) - index.displaceable_jobs,
            self.states.used_bytes,
            self._limits,
            index.next_timer,
            is_used=self.last_id > 0,
            wakeup_date=index.next_date,
            has_delays=index.has_delays,
            tasks=len(index.tasks),
            schedules=len(self.schedules.records),
            workers=len(self.workers.records),
            rate_keys=len(index.rate_timers),
        )

    def capture(self) -> SavedJobs | None:
        """Return a copy of everything but the jobs and the windows; None if the table was never used."""
        queues = list(self.states.queues.records.values())
        if not self.last_id and not queues:
            return None
        tasks = [replace(task.record) for task in self.index.tasks.values()]
        workers = [replace(worker) for worker in self.workers.records.values()]
        return SavedJobs(self.last_id, tasks, workers, list(self.schedules.records.values()), queues)

    def apply(self, command: JobCommand) -> object:
        """Apply a command, and return its result. Raises `CommandError`, and then has changed nothing."""
        if isinstance(command, Claim):
            return self.attempts.claim(command)
        if isinstance(command, Enqueue):
            if not self.states.has_controls:
                command = replace(command, options=None, headers=b"")
            self.check(command, reuse_error=JobKeyReused)
            return self.enqueue(command)
        result = self._apply_other(command)
        self.states.wake_workers()
        return result

    def _apply_other(self, command: JobCommand) -> object:
        assert not isinstance(command, Claim | Enqueue)
        if isinstance(command, AddWorker):
            return self._add_worker(command)
        if isinstance(command, Tick):
            self.schedules.tick(command, self.states.date, lambda last: self._enqueue_tick(command, last))
            return self.states.date
        if isinstance(command, EnqueueMany | PauseQueue):
            self._require_controls("this command")
            return self._enqueue_many(command) if isinstance(command, EnqueueMany) else self._pause(command)
        job = self.index.jobs.get(command.job)
        if job is None:
            raise JobNotFound(f"there is no job {command.job}; finished jobs are deleted after some time")
        if self.states.has_controls and command.if_state not in (None, job.state):
            return False
        return self._cancel(job) if isinstance(command, CancelJob) else self._retry(job)

    # --- checks -------------------------------------------------------------------------------------------------------

    def check(
        self,
        new: Enqueue,
        jobs: int = 0,
        size_bytes: int = 0,
        tasks: Collection[str] = (),
        *,
        reuse_error: type[CommandError] = CommandError,
    ) -> int:
        """Raise `CommandError` unless a job can be added after this many others, which bring these new tasks.

        Returns the bytes that the job counts under the active cluster version.

        A user's command that enqueues may catch the error, so the type that it sees must not differ between releases.
        """
        index, limits, task = self.index, self._limits, self.index.tasks.get(new.task)
        size = new.size_bytes if self.states.keeps_numberings else new.size_bytes - len(new.numbering)
        if new.options is not None:
            self._require_controls("a job with at, expires, key or unique")
        if task is not None and new.key in task.keys:
            found = index.jobs[task.keys[new.key]]
            if found.arguments != new.arguments:
                raise reuse_error(f"{KEY_REUSED}: job {found.id}; repeat that call unchanged, or use a new key")
            return size
        if task is not None and new.options is not None:
            waiting = task.unique.get((new.options.key, new.arguments)) if new.is_unique else None
            if waiting is not None and not numberings_disagree(index.jobs[waiting].numbering, new.numbering):
                return size
            key, has_windows = new.options.key, task.record.limits.per_key and task.record.limits.rate
            if key and has_windows and key not in task.windows and len(index.rate_timers) >= limits.rate_keys:
                text = f"the rates of tasks count {limits.rate_keys:,} keys, which is the maximum; use shorter periods"
                raise StoreFull(text, limit="rate_keys")
        if len(index.jobs) - index.displaceable_jobs + jobs >= limits.jobs:
            raise self._full(f"it has {limits.jobs:,} jobs", "jobs")
        if self.states.used_bytes + size_bytes + size > limits.size_bytes:
            raise self._full(f"its jobs have {limits.size_bytes:,} bytes", "job_bytes")
        if task is None and new.task not in tasks:
            self._check_new_tasks(len(tasks) + 1)
        return size

    def check_worker(self, command: AddWorker) -> None:
        """Raise `StoreFull` if there is no room for a worker."""
        workers = self.workers.records
        if len(workers) >= self._limits.workers and command.previous not in workers:
            raise StoreFull(f"the cluster has {self._limits.workers:,} workers, which is the maximum", limit="workers")
        self._check_new_tasks(len({each.name for each in command.tasks if each.name not in self.index.tasks}))
        schedules = {declared.name for declared in command.tasks if declared.schedule}
        if len(schedules | self.schedules.records.keys()) > self._limits.tasks:
            raise StoreFull(f"the cluster has {self._limits.tasks:,} schedules, which is the maximum", limit="tasks")

    def _require_controls(self, what: str) -> None:
        if not self.states.has_controls:
            raise CommandError(
                f"{what} needs cluster version {JOB_CONTROLS_VERSION}, which begins when all members run a release "
                "after Octopii 1.1; upgrade them first"
            )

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

    # --- new jobs -----------------------------------------------------------------------------------------------------

    def enqueue(self, command: Enqueue, scheduled_at: float = 0.0) -> int:
        """Add a job that was checked, and return its id, or that of the job that stands for it."""
        states = self.states
        task = states.task(command.task, command.queue)
        if command.key in task.keys:
            return task.keys[command.key]
        job = JobRecord(
            self.last_id + 1, task.record.name, command.arguments, "delayed" if command.delay else "queued",
            states.monotonic + command.delay, states.date, states.date, command.priority, command.key, scheduled_at,
            headers=command.headers,
        )  # fmt: skip
        if command.numbering and states.keeps_numberings:
            job = job.with_numbering(command.numbering)
        if command.options is not None:
            job = self._with_options(job, command, command.options)
            if command.is_unique and (found := task.unique.get((job.limit_key, job.arguments))) is not None:
                self.index.remove(waiting := self.index.jobs[found])
                if numberings_disagree(waiting.numbering, job.numbering):
                    # Its arguments only look equal. It runs by itself, and the new job takes the further requests.
                    assert waiting.options is not None
                    states.add(replace(waiting, options=replace(waiting.options, is_unique=False)))
                else:
                    job = self._merge(waiting, job)
        self.last_id = max(self.last_id, job.id)
        states.add(job)
        states.displace()
        if states.changed_tasks:
            states.wake_workers()
        return job.id

    def _with_options(self, job: JobRecord, command: Enqueue, given: EnqueueOptions) -> JobRecord:
        now = self.states.date
        # An expiry is a date, so its delay has to be one too. Otherwise an outage would end the job before it is due.
        due_at = given.at or (now + command.delay if given.expires else 0.0)
        expires_at = due_at + given.expires if given.expires else 0.0
        options = JobOptions(
            given.key, command.is_unique, due_at if due_at > now else 0.0, expires_at, 0, job.numbering
        )
        return replace(job, options=options, state="delayed" if options.due_at else job.state)

    def _merge(self, waiting: JobRecord, new: JobRecord) -> JobRecord:
        """Return a waiting job that also serves a new request: it is due as early, and expires as late."""
        assert waiting.options is not None
        assert new.options is not None
        expiries = waiting.options.expires_at, new.options.expires_at
        options = replace(waiting.options, expires_at=max(expiries) if all(expiries) else 0.0)
        if waiting.state == "delayed" and (new.state == "queued" or self.due_at(new) < self.due_at(waiting)):
            options = replace(options, due_at=new.options.due_at)
            waiting = replace(waiting, state=new.state, at=new.at, changed_at=new.changed_at)
        return replace(waiting, options=options, priority=max(waiting.priority, new.priority))

    def due_at(self, job: JobRecord) -> float:
        """Return the date at which a delayed job is due."""
        due_at = 0.0 if job.options is None else job.options.due_at
        return due_at or self.states.date + job.at - self.states.monotonic

    def _enqueue_many(self, command: EnqueueMany) -> list[int]:
        shared = command.delay, command.priority, "", command.options, command.headers, command.numbering
        jobs = [Enqueue(command.task, command.queue, each, *shared) for each in command.arguments]
        size_bytes = 0
        for position, job in enumerate(jobs):
            size_bytes += self.check(job, position, size_bytes)
        return [self.enqueue(job) for job in jobs]

    def _enqueue_tick(self, tick: Tick, last: int) -> int:
        previous = self.index.jobs.get(last)
        if not tick.overlap and (last in self.workers.stopped or (previous and previous.state not in FINISHED)):
            return 0
        command = Enqueue(tick.task, "", NO_ARGUMENTS)
        if self.states.has_controls:
            options = EnqueueOptions(at=tick.scheduled_at, expires=tick.expires) if tick.expires else None
            command = replace(command, priority=tick.priority, options=options)
        try:
            self.check(command)
        except StoreFull:
            return 0
        return self.enqueue(command, tick.scheduled_at)

    # --- other commands -----------------------------------------------------------------------------------------------

    def _add_worker(self, command: AddWorker) -> int:
        if command.lease in self.workers.records:
            return self.workers.records[command.lease].rank
        self.last_id += 1
        self.workers.add(command, command.rank or self.last_id)
        return command.rank or self.last_id

    def _cancel(self, job: JobRecord) -> bool:
        if job.state in ("succeeded", "cancelled"):
            return False
        if job.state == "running":
            self.workers.revoke(job)
        self.states.move(job, "cancelled", KEEP_CANCELLED_SECONDS)
        self.states.displace()
        return True

    def _retry(self, job: JobRecord) -> bool:
        if job.state not in ("failed", "cancelled"):
            return False
        # It runs now, whatever else waits.
        kept = JobOptions(job.limit_key, earlier_postponements=job.postponements, numbering=job.numbering)
        options = None if kept == JobOptions() else kept
        cleared = {} if job.attempts else {"error": "", "error_type": ""}  # it may have expired
        self.states.move(job, "queued", 0.0, failures=0, losses=0, crashes=0, options=options, **cleared)
        return True

    def _pause(self, command: PauseQueue) -> bool:
        if self.states.queues.is_paused(command.queue) == command.is_paused:
            return False
        self.states.queues.set_paused(command.queue, is_paused=command.is_paused)
        for task in self.index.tasks.values():
            if task.record.queue == command.queue:
                self.states.set_queue(task, command.queue)
        return True
