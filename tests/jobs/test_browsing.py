"""The queries behind the status page: their pages are complete, and each does a bounded amount of work."""

import pytest

from octopii.jobs import queries
from octopii.jobs.messages import (
    BrowseJobIds,
    BrowseJobs,
    BrowseWorkers,
    CancelJob,
    CountedJobPage,
    Enqueue,
    EnqueueMany,
    JobIds,
    PauseQueue,
    WorkerPage,
)
from octopii.jobs.table import NO_ARGUMENTS
from tests.jobs.tables import Table


class CountedJobs(dict):
    """The jobs of an index, which counts how often one is looked at."""

    reads = 0

    def __getitem__(self, job):
        self.reads += 1
        return super().__getitem__(job)


def all_pages(table, **chosen):
    """Return the ids of all pages, and how many jobs each page has looked at."""
    jobs = table.built_in.jobs.index.jobs = CountedJobs(table.built_in.jobs.index.jobs)
    ids, reads, before = [], [], 0
    while before or not reads:
        jobs.reads = 0
        page = table.query(BrowseJobs(**chosen, before=before, limit=50), CountedJobPage)
        ids, before = ids + [each.record.id for each in page.jobs], page.next
        reads.append(jobs.reads - len(page.jobs))
    return ids, reads


@pytest.mark.parametrize(("count", "scanned"), [(1000, 100), pytest.param(1_000_000, 20_000, marks=pytest.mark.heavy)])
def test_a_page_looks_at_few_jobs_however_many_there_are(monkeypatch, count, scanned):
    """A filter that few jobs match takes more pages. One that no job matches looks at none."""
    assert scanned <= queries.MAX_SCANNED_JOBS
    monkeypatch.setattr(queries, "MAX_SCANNED_JOBS", scanned)
    table = Table()
    rare = [table.apply(Enqueue("rare", "mail", NO_ARGUMENTS)) for _ in range(3)]
    for _ in range(count // 1000):
        table.apply(EnqueueMany("common", "default", [NO_ARGUMENTS] * 1000))
    late = table.apply(Enqueue("late", "other", NO_ARGUMENTS))
    table.apply(CancelJob(rare[0]))

    assert all_pages(table, queue="mail") == (rare[::-1], [scanned] * (count // scanned) + [4])
    assert all_pages(table, task="rare", state="cancelled") == (rare[:1], [1])
    assert all_pages(table, task="late") == ([late], [1])
    assert all_pages(table, task="rare", queue="default") == all_pages(table, state="failed") == ([], [0])
    page = table.query(BrowseJobIds(task="common"), JobIds)
    assert page.ids == list(range(late - 1, late - scanned, -1))
    assert table.query(BrowseJobIds(task="common", before=page.next), JobIds).ids[0] == late - scanned


def test_pages_have_every_job_once_and_the_newest_first():
    """They mix the states, count by state whatever state is chosen, and leave the arguments out."""
    table = Table()
    ids = [table.enqueue(delay=at % 2) for at in range(100)]
    table.apply(PauseQueue("default", is_paused=True))
    assert all_pages(table) == (ids[::-1], [50, 50])
    page = table.query(BrowseJobs("delayed", "default", limit=1), CountedJobPage)
    assert (page.counts["queued"], page.counts["delayed"], page.is_paused) == (50, 50, True)
    assert page.jobs[0].record.arguments == b""


def test_workers_come_in_pages_with_their_first_tasks_and_jobs():
    """The numbers are those of all. A queue selects the workers that have one of its tasks."""
    table, most = Table(), queries.MAX_LISTED_PER_WORKER
    busy = table.join(*(f"task{at:02}" for at in range(most + 1)), queue="mail")
    jobs = [table.enqueue("task00") for _ in range(most + 2)]
    table.claim(busy, len(jobs))
    for _ in range(queries.MAX_LISTED_WORKERS):
        table.join()
    first = table.query(BrowseWorkers(), WorkerPage)
    last = table.query(BrowseWorkers(after=first.next), WorkerPage)
    assert (len(first.workers), len(last.workers), last.next) == (queries.MAX_LISTED_WORKERS, 1, 0)
    assert first.count == last.count == queries.MAX_LISTED_WORKERS + 1
    (found,) = table.query(BrowseWorkers("mail"), WorkerPage).workers
    assert found == first.workers[0]
    assert (found.queues, len(found.tasks), found.task_count) == (["mail"], most, most + 1)
    assert (found.jobs, found.job_count) == (jobs[:most], most + 2)
