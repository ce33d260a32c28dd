"""The queries of the job table."""

import heapq
from collections import Counter
from itertools import islice

from msgspec.structs import replace

from octopii.jobs.messages import (
    FINISHED,
    STATES,
    FindJob,
    FoundJob,
    GetJob,
    GetOutcome,
    GetSchedule,
    GetWork,
    JobPage,
    JobQuery,
    JobRecord,
    ListJobs,
    StatusRecord,
    TaskStatus,
    Work,
)
from octopii.jobs.table import JobTable
from octopii.jobs.task_jobs import TaskJobs

MAX_SCANNED_JOBS = 20_000
"""Maximum jobs that one page of a list looks at. It bounds the time for which the query delays commands."""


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
    return _list(table, query) if isinstance(query, ListJobs) else _status(table)


def _work(table: JobTable, lease: int) -> Work | None:
    worker = table.workers.records.get(lease)
    if worker is None:
        return None
    tasks = [table.index.tasks[declared.name] for declared in worker.tasks]
    has_jobs = any(map(table.index.can_start, tasks))
    handed = (worker.sequence if worker.handed else 0) if table.states.has_controls else None
    return Work(has_jobs, sum(task.record.arrivals for task in tasks), worker.revocations, handed)


def _found(table: JobTable, job: JobRecord) -> FoundJob:
    task = table.index.tasks[job.task]
    worker = table.workers.records[job.worker].name if job.worker else job.started_by
    due_at = table.due_at(job) if job.state == "delayed" else 0.0
    waits_for = table.index.reached_limit(job) if job.state == "queued" else None
    return FoundJob(job, task.record.queue, worker, due_at, len(task.workers), task.is_paused, waits_for)


def _list(table: JobTable, query: ListJobs) -> JobPage:
    index, found, last = table.index, list[FoundJob](), 0
    ids = heapq.merge(*(index.by_state[each].irange(query.after + 1) for each in STATES if query.state in (None, each)))
    for last in islice(ids, MAX_SCANNED_JOBS):
        job = index.jobs[last]
        if query.task in ("", job.task) and query.queue in ("", index.tasks[job.task].record.queue):
            found.append(_found(table, replace(job, arguments=b"", result=b"", traceback="", headers=b"")))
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
        record.failed, record.failed_attempts,
    )  # fmt: skip
