"""`Attempts`: applies the claims of workers, which record outcomes and take jobs.

Each claim of a job is an attempt with a new number, and only the outcome of the newest attempt counts, once. A
number is used again only if its worker has shown that it will never begin that attempt.
"""

import heapq
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import asdict, replace

from octopii.errors import CommandError, LeaseEnded
from octopii.jobs.limits import MAX_TIMERS_PER_ENTRY
from octopii.jobs.messages import (
    KEEP_FAILED_SECONDS,
    MAX_CONCURRENCY,
    MAX_CRASHES,
    MAX_PAYLOAD_BYTES,
    WORK_SUBJECT,
    Claim,
    Claimed,
    JobRecord,
    JobState,
    Outcome,
)
from octopii.jobs.states import JobStates
from octopii.jobs.task_jobs import MAX_LOSSES, SUSPECT_LOSSES, QueueEntry, TaskJobs
from octopii.jobs.workers import HandedJob, WorkerRecord, Workers

MAX_CLAIMED_BYTES = 4 * MAX_PAYLOAD_BYTES
"""Bytes of arguments, headers and numberings after which a claim takes no further job."""

VERSION_2_FIELDS = 7
"""Fields of a `ClaimedJob` under cluster version 2. A replay has to give the same digest of results."""

COMPARED_FIELDS = 12
"""Fields of a `ClaimedJob` that the digest of results covers under later versions: all but `numbering`."""


def without_numberings(claimed: Any) -> Claimed:
    """Return the result of a claim as members compare it."""
    return Claimed([job[:COMPARED_FIELDS] for job in claimed.jobs], claimed.more, claimed.refused, claimed.revoked)


class Attempts:
    """See the module's docstring. It has no state of its own."""

    def __init__(self, states: JobStates, workers: Workers) -> None:
        self._states = states
        self._index = states.index
        self._workers = workers

    def claim(self, claim: Claim) -> Claimed:
        """Apply a claim. Raises `CommandError`, and then has changed nothing."""
        states, index = self._states, self._index
        worker = self._workers.records.get(claim.worker)
        if worker is None:
            raise LeaseEnded("the lease of the worker has ended", lease=claim.worker)
        handed = worker.handed if claim.sequence == worker.sequence else ()
        if claim.sequence <= worker.sequence and not handed:
            raise CommandError("a later claim of this worker was applied already")
        worker.sequence, worker.handed = claim.sequence, ()
        refused = [outcome.job for outcome in claim.outcomes if not self._record(outcome)]
        own, running = index.by_worker[worker.lease], set(claim.running)
        unseen = self._keep_handed(handed, own, claim.wanted) if handed else []
        if returned := own.difference(running, unseen):
            self._give_back(returned, claim.interrupted)
        revoked = sorted(running - own)
        if states.has_controls and (revoked or worker.stopped):
            self._workers.note_stopped(worker, revoked)
        states.displace()
        wanted = claim.wanted - len(unseen)
        jobs, more = self._take(worker, wanted, revoked) if wanted else ([], True)
        if unseen:
            jobs[:0] = [self._claimed(index.jobs[job]) for job in unseen]
        self._end_claim(worker, more=more)
        return Claimed(jobs, more, refused, revoked)

    def claim_waiting(self, lease: int, sequence: int, wanted: int) -> Claimed | None:
        """Apply a claim that has waited at the leader; None if it is obsolete.

        It records nothing, and gives nothing back. Unless it gets a job, its sequence number stays unused.
        """
        worker = self._workers.records.get(lease)
        if worker is None or sequence <= worker.sequence or not 0 < wanted <= MAX_CONCURRENCY:
            return None
        earlier: list[HandedJob] = []
        jobs, more = self._take(worker, wanted, [job.id for job in worker.stopped], earlier)
        if jobs:
            worker.sequence, worker.handed = sequence, tuple(earlier)
            self._states.on_change(WORK_SUBJECT)  # the worker has to learn of it even if the reply is lost
        self._end_claim(worker, more=more)
        return Claimed(jobs, more, [], [])

    def _keep_handed(self, handed: tuple[HandedJob, ...], own: set[int], wanted: int) -> list[int]:
        """Return the `wanted` jobs of a reply that the worker has ignored, and undo the start of the others."""
        unseen = [each for each in handed if each.id in own]
        for earlier in unseen[wanted:]:
            self._undo_start(self._index.jobs[earlier.id], asdict(earlier))
        return [each.id for each in unseen[:wanted]]

    def _give_back(self, jobs: set[int], interrupted: list[tuple[int, int]] | None) -> None:
        """Queue the jobs that a worker does not run. Their attempts count unless it says that they have not begun."""
        states, begun = self._states, set(interrupted or ())
        for job in [self._index.jobs[each] for each in sorted(jobs)]:
            place = states.earlier_place(job)
            if not states.keeps_places or interrupted is None or (job.id, job.attempts) in begun:
                states.move(job, "queued", **place)
            else:
                self._undo_start(job, place if job.attempts > 1 else {**place, "started_at": 0.0, "started_by": ""})

    def _undo_start(self, job: JobRecord, earlier: Mapping[str, object]) -> None:
        """Give a job its attempt and these fields back. The start still counts for the task's rate."""
        options, waiting = job.options, self._index.tasks[job.task].unique
        if options is not None and options.is_unique and (options.key, job.arguments) in waiting:
            options = replace(options, is_unique=False)  # an equal job was enqueued meanwhile, and takes the requests
        self._index.remove(job)
        self._states.add(replace(job, state="queued", worker=0, attempts=job.attempts - 1, options=options, **earlier))

    def _end_claim(self, worker: WorkerRecord, *, more: bool) -> None:
        if self._states.changed_tasks:
            self._states.wake_workers()
        if not more:
            for task in self._index.worker_tasks[worker.lease].among(self._index.undrained):
                task.record.is_drained = True
                self._index.undrained.remove(task.record.name)

    # --- taking jobs --------------------------------------------------------------------------------------------------

    def _take(
        self, worker: WorkerRecord, wanted: int, revoked: list[int], earlier: list[HandedJob] | None = None
    ) -> tuple[list[Any], bool]:
        """Start jobs, but none whose code the worker still runs. Also returns whether there may be more.

        `earlier` gets what is needed to undo each start.
        """
        index = self._index
        hidden = [job for job in map(index.jobs.get, revoked) if job and job.state == "queued"] if revoked else ()
        for job in hidden:
            index.tasks[job.task].pull(job)
        jobs, size, expired, more = list[Any](), 0, 0, False
        for job in self._next_jobs(worker):
            if job.options is not None and self._states.maybe_expire(job):
                expired += 1
            else:
                if earlier is not None:
                    earlier.append(HandedJob(job.id, job.at, job.changed_at, job.started_at, job.started_by))
                jobs.append(self._start(job, worker))
                size += len(job.arguments) + len(job.headers)
                if job.options is not None:
                    size += len(job.options.numbering)
            if more := len(jobs) == wanted or size >= MAX_CLAIMED_BYTES or expired >= MAX_TIMERS_PER_ENTRY:
                break
        for job in hidden:
            index.tasks[job.task].push(job)
        return jobs, more

    def _next_jobs(self, worker: WorkerRecord) -> Iterator[JobRecord]:
        """Yield the jobs that may start, in order. The caller takes each from the queue before it asks for the next."""
        index, own = self._index, self._index.by_worker[worker.lease]
        if len(own) == 1 and index.jobs[next(iter(own))].losses >= MAX_LOSSES:
            return
        tasks = [task for task in index.worker_tasks[worker.lease].among(index.with_queued) if not task.is_paused]
        with_suspects = [task for task in tasks if task.has_suspects]
        for task in with_suspects:
            if task.isolated and (entry := index.first_with_room(task, task.isolated)):
                if not own:
                    yield index.jobs[entry[2]]
                    return
                if worker.lease == min(task.workers):  # this one worker lets its jobs end, and the others go on
                    return
        heap = [entry for task in tasks if (entry := task.first())]
        if with_suspects and (suspect := self._first_suspect(tasks, own)):
            heap.append(suspect)
        heapq.heapify(heap)
        while heap:
            job = index.jobs[heapq.heappop(heap)[2]]
            task = index.tasks[job.task]
            if not task.is_limited or task.has_room(job.limit_key):  # a suspect and another job may want the same room
                yield job
            if following := self._first_suspect(tasks, own) if job.losses >= SUSPECT_LOSSES else task.first():
                heapq.heappush(heap, following)

    def _first_suspect(self, tasks: list[TaskJobs], own: set[int]) -> QueueEntry | None:
        index = self._index
        found = [entry for task in tasks if task.suspects and (entry := index.first_with_room(task, task.suspects))]
        return min(found) if found and all(index.jobs[job].losses < SUSPECT_LOSSES for job in own) else None

    def _start(self, job: JobRecord, worker: WorkerRecord) -> tuple[Any, ...]:
        states, attempt = self._states, job.attempts + 1
        if not states.has_controls:
            job = states.move(job, "running", worker=worker.lease, attempts=attempt)
            return self._claimed(job)[:VERSION_2_FIELDS]
        job = states.move(
            job, "running", worker=worker.lease, attempts=attempt, started_at=states.date, started_by=worker.name
        )
        task = self._index.tasks[job.task]
        if task.record.limits.rate:
            task.count_start(job.limit_key, states.monotonic)
        return self._claimed(job)

    def _claimed(self, job: JobRecord) -> tuple[Any, ...]:
        """Return the fields of the `ClaimedJob` for the worker of a running job."""
        earlier = 0 if job.options is None else job.options.earlier_postponements
        fields = (
            job.id, job.task, job.arguments, job.attempts, job.failures, job.enqueued_at, job.scheduled_at,
            self._states.has_controls, job.postponements, job.crashes, earlier, job.headers,
        )  # fmt: skip
        if job.options is None or not job.options.numbering:
            return fields
        self._states.has_claimed_numbering = True
        return *fields, job.options.numbering

    # --- outcomes -----------------------------------------------------------------------------------------------------

    def _record(self, outcome: Outcome) -> bool:
        """Record the outcome of an attempt; returns False if the job has moved on."""
        states = self._states
        job = self._index.jobs.get(outcome.job)
        if job is None or job.state != "running" or job.attempts != outcome.attempt:
            return False
        state: JobState = "queued" if outcome.state == "delayed" and not outcome.seconds else outcome.state
        if state == "succeeded":
            self._index.tasks[job.task].record.succeeded += 1
            result = outcome.result if len(outcome.result) <= len(job.arguments) or self._has_room() else b""
            options = job.options
            if (options or outcome.numbering) and states.keeps_numberings:
                options = job.with_numbering(outcome.numbering if result else b"").options
            states.move(
                job, state, outcome.seconds, result=result, error="", traceback="", error_type="", headers=b"",
                options=options,
            )  # fmt: skip
        elif not states.has_controls:
            traceback = outcome.traceback if self._has_room() else ""
            self._fail(job, state, outcome.seconds, failures=job.failures + 1, error=outcome.error, traceback=traceback)
        elif outcome.is_postponed and state != "failed":
            states.move(job, state, outcome.seconds, postponements=job.postponements + 1)
            if outcome.error:  # the job's own `Retry` has none
                self._index.tasks[job.task].unfit.add(job.id)
        else:
            error = {"error": outcome.error, "traceback": outcome.traceback, "error_type": outcome.error_type}
            if not outcome.is_crash:
                self._fail(job, state, outcome.seconds, failures=job.failures + 1, **error)
            elif job.crashes + 1 < MAX_CRASHES:
                self._fail(job, "queued", 0.0, crashes=job.crashes + 1, **error, **states.earlier_place(job))
            else:
                self._fail(job, "failed", KEEP_FAILED_SECONDS, crashes=job.crashes + 1, **error)
        return True

    def _has_room(self) -> bool:
        return self._states.used_bytes <= self._states.limits.size_bytes

    def _fail(self, job: JobRecord, state: JobState, seconds: float, **changes: object) -> None:
        totals = self._index.tasks[job.task].record
        totals.failed_attempts += 1
        totals.failed += state == "failed"
        self._states.move(job, state, seconds, **changes)
