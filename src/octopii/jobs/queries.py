"""The queries of the job table."""

import heapq
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from octopii.jobs.messages import (
    FINISHED,
    STATES,
    BrowseJobs,
    BrowseWorkers,
    BrowsingQuery,
    CountedJobPage,
    FindJob,
    FoundJob,
    FoundWorker,
    GetJob,
    GetOutcome,
    GetSchedule,
    GetWork,
    JobIds,
    JobPage,
    JobQuery,
    JobRecord,
    JobState,
    ListJobs,
    StatusRecord,
    TaskStatus,
    Work,
    WorkerPage,
)
from octopii.jobs.table import JobTable
from octopii.jobs.task_jobs import TaskJobs
from octopii.jobs.workers import WorkerRecord

MAX_SCANNED_JOBS = 20_000
"""Maximum jobs that one page of a list looks at. It bounds the time for which the query delays commands."""

MAX_LISTED_WORKERS = 50
MAX_LISTED_PER_WORKER = 20
"""Maximum workers in one page, and maximum queues, tasks and jobs that it names for each."""


def run_query(table: JobTable, query: JobQuery) -> object:
    """Return the result of a query."""
    if isinstance(query, GetWork):
        return _work(table, query.worker)
    if isinstance(query, GetOutcome):
        job = table.index.jobs.get(query.job)
        return None if job is None else job.state in FINISHED and replace(job, arguments=b"", headers=b"")
    if isinstance(query, GetJob):
        job = table.index.jobs.get(query.job)
        return None if job is None else _found(table, job)
    if isinstance(query, FindJob):
        task = table.index.tasks.get(query.task)
        return None if task is None else task.keys.get(query.key)
    if isinstance(query, GetSchedule):
        return table.schedules.records.get(query.task)
    if isinstance(query, BrowsingQuery):
        return _browse(table, query)
    return _list(table, query) if isinstance(query, ListJobs) else _status(table)


def _work(table: JobTable, lease: int) -> Work | None:
    worker = table.workers.records.get(lease)
    if worker is None:
        return None
    tasks = table.index.worker_tasks[lease]
    has_jobs = any(map(table.index.can_start, tasks.among(table.index.with_queued)))
    handed = (worker.sequence if worker.handed else 0) if table.states.has_controls else None
    return Work(has_jobs, tasks.arrivals, worker.revocations, handed)


def _found(table: JobTable, job: JobRecord) -> FoundJob:
    task = table.index.tasks[job.task]
    worker = table.workers.records[job.worker].name if job.worker else job.started_by
    due_at = table.due_at(job) if job.state == "delayed" else 0.0
    waits_for = table.index.reached_limit(job) if job.state == "queued" else None
    return FoundJob(job, task.record.queue, worker, due_at, len(task.workers), task.is_paused, waits_for)


def _summary(table: JobTable, job: JobRecord) -> FoundJob:
    return _found(table, replace(job, arguments=b"", result=b"", traceback="", headers=b"").with_numbering(b""))


def _list(table: JobTable, query: ListJobs) -> JobPage:
    index, found, last = table.index, list[FoundJob](), 0
    ids = heapq.merge(*(index.by_state[each].irange(query.after + 1) for each in STATES if query.state in (None, each)))
    for last in islice(ids, MAX_SCANNED_JOBS):
        job = index.jobs[last]
        if query.task in ("", job.task) and query.queue in ("", index.tasks[job.task].record.queue):
            found.append(_summary(table, job))
            if len(found) == query.limit:
                break
    return JobPage(found, 0 if next(ids, None) is None else last)


def _status(table: JobTable) -> StatusRecord:
    tasks = table.index.tasks
    workers = Counter(
        queue
        for worker in table.workers.records.values()
        for queue in {tasks[each.name].record.queue for each in worker.tasks}
    )
    schedules = [table.schedules.records[task] for task in sorted(table.schedules.records)]
    return StatusRecord(
        [_task_status(table, tasks[name]) for name in sorted(tasks)],
        schedules,
        dict(sorted(workers.items())),
        list(table.states.queues.records.values()),
    )


def _task_status(table: JobTable, task: TaskJobs) -> TaskStatus:
    record, counts = task.record, {state: task.counts[state] for state in STATES}
    return TaskStatus(
        record.name, record.queue, counts, table.index.oldest_queued(task), len(task.workers), record.succeeded,
        record.failed, record.failed_attempts, len(task.unfit),
    )  # fmt: skip


# --- browsing ---------------------------------------------------------------------------------------------------------


def _browse(table: JobTable, query: BrowsingQuery) -> object:
    jobs = table.index.jobs
    if isinstance(query, BrowseWorkers):
        return _workers(table, query)
    tasks = _matching_tasks(table, query.queue, query.task)
    counts = {state: sum(task.counts[state] for task in tasks.values()) for state in STATES}
    limit = query.limit if isinstance(query, BrowseJobs) else MAX_SCANNED_JOBS
    # No page has to look further once it has all that match, nor at a state in which none does.
    states = [each for each in STATES if counts[each] and query.state in (None, each)]
    total, found, last = sum(counts[each] for each in states), list[int](), 0
    ids = _newest_first(table, states, query.before)
    for last in islice(ids, MAX_SCANNED_JOBS):
        if jobs[last].task in tasks:
            found.append(last)
            if len(found) in (limit, total):
                break
    before = 0 if len(found) == total or next(ids, None) is None else last
    if isinstance(query, BrowseJobs):
        is_paused = table.states.queues.is_paused(query.queue)
        return CountedJobPage([_summary(table, jobs[each]) for each in found], before, counts, is_paused)
    return JobIds(found, before)


def _matching_tasks(table: JobTable, queue: str, name: str = "") -> dict[str, TaskJobs]:
    tasks = table.index.tasks.items()
    return {each: task for each, task in tasks if name in ("", each) and queue in ("", task.record.queue)}


def _newest_first(table: JobTable, states: list[JobState], before: int) -> Iterator[int]:
    ranges = (table.index.by_state[each].irange(None, before - 1 if before else None, reverse=True) for each in states)
    return iter(heapq.merge(*ranges, reverse=True))


def _workers(table: JobTable, query: BrowseWorkers) -> WorkerPage:
    workers = list(table.workers.records.values())
    if query.queue:
        leases = set[int]().union(*(task.workers for task in _matching_tasks(table, query.queue).values()))
        workers = [each for each in workers if each.lease in leases]
    later = sorted((each for each in workers if each.rank > query.after), key=lambda each: each.rank)
    page = later[:MAX_LISTED_WORKERS]
    after = page[-1].rank if len(later) > len(page) else 0
    return WorkerPage([_found_worker(table, each) for each in page], after, len(workers))


def _found_worker(table: JobTable, worker: WorkerRecord) -> FoundWorker:
    tasks, jobs = [each.name for each in worker.tasks], table.index.by_worker[worker.lease]
    queues = {table.index.tasks[each].record.queue for each in tasks}
    return FoundWorker(
        name=worker.name,
        queues=heapq.nsmallest(MAX_LISTED_PER_WORKER, queues),
        queue_count=len(queues),
        tasks=heapq.nsmallest(MAX_LISTED_PER_WORKER, tasks),
        task_count=len(tasks),
        jobs=heapq.nsmallest(MAX_LISTED_PER_WORKER, jobs),
        job_count=len(jobs),
    )
