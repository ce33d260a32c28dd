"""How many claims jobs cost, and how much work each of them is. Each claim is a write of the cluster."""

import asyncio

import pytest

from octopii import Worker, task
from octopii.jobs.messages import Claimed, Work
from octopii.worker.claims import Claims
from tests.jobs.tables import Table, done, take, work
from tests.support.tracing import lines_of


@task
async def take_steps(steps: int) -> None:
    """End after so many turns of the event loop."""
    for _ in range(steps):
        await asyncio.sleep(0)


@pytest.fixture
def claimed_jobs(monkeypatch):
    """The number of jobs that each claim has got."""
    counts, on_reply = [], Claims.on_reply

    def record(self, claim, claimed):
        counts.append(len(claimed.jobs))
        return on_reply(self, claim, claimed)

    monkeypatch.setattr(Claims, "on_reply", record)
    return counts


def test_short_jobs_of_one_claim_share_the_next(octopii_cluster, monkeypatch, claimed_jobs):
    """Although they end one after the other."""
    monkeypatch.setattr("octopii.worker.worker.GATHER_SECONDS", 600)
    cluster = octopii_cluster(None, nodes=1)

    async def main():
        async with cluster.async_client() as client:
            jobs = [await client.enqueue(take_steps, 10 * (number % 4)) for number in range(12)]
            async with Worker(client, take_steps, concurrency=4):
                for job in jobs:
                    await job.result(30)

    asyncio.run(main())
    assert [count for count in claimed_jobs if count] == [4, 4, 4]


def test_a_long_job_does_not_hold_back_the_others_of_its_claim(octopii_cluster):
    """Their results are recorded while it runs."""
    cluster = octopii_cluster(None, nodes=1)

    async def main():
        async with cluster.async_client() as client:
            long, short = await client.enqueue(take_steps, 10**12), await client.enqueue(take_steps, 0)
            async with Worker(client, take_steps, grace=0):
                await short.result(30)
                assert (await long.info()).state == "running"

    asyncio.run(main())


def test_news_during_a_claim_lead_to_another():
    """The claim may have been applied before the job arrived."""
    claims = Claims()
    claim = claims.begin([], 1)
    claims.on_work(Work(has_jobs=True, arrivals=1, revocations=0))
    claims.on_reply(claim, Claimed([], False, [], []))
    assert claims.is_due(1)


@pytest.mark.slow
def test_the_work_for_a_job_does_not_depend_on_the_number_of_idle_tasks():
    """That covers its enqueue, the observed query of each worker, and its claims. All tasks have had jobs before."""

    def lines(tasks):
        table, names = Table(), [f"task {number}" for number in range(tasks)]
        workers = [table.join(*names) for _ in range(3)]

        def run_jobs(names):
            jobs = [table.enqueue(name) for name in names]
            assert all(work(table, each).has_jobs for each in workers)
            assert take(table, workers[0], len(jobs)) == jobs
            assert take(table, workers[0], 1, *map(done, jobs)) == []
            assert not any(work(table, each).has_jobs for each in workers)

        run_jobs(names)
        table.wait(1000.0)
        return lines_of(lambda: run_jobs(names[:1]))

    assert lines(1000) == lines(2)


def test_no_arrival_is_hidden_by_the_claim_of_another_task():
    """The observed result differs, although one task has jobs both before and after. A snapshot keeps the count."""
    table = Table()
    worker, other = table.join("a", "b"), table.join("a")
    table.enqueue("a")
    before = work(table, worker)
    take(table, other)
    table.enqueue("b")
    after = work(table, worker)
    assert (before.has_jobs, after.has_jobs, after.arrivals) == (True, True, before.arrivals + 1)
    assert work(table, other) == Work(False, 1, 0, 0)
    table.load(table.snapshot())
    assert work(table, worker) == after
