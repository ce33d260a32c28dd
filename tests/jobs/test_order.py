"""A job that returns from a worker keeps its place. One that has not begun also keeps its attempts and its expiry."""

import asyncio

import pytest

from octopii import Worker, current_job, task
from octopii.client.api.jobs import JobCalls
from octopii.client.api.worker_calls import WorkerCalls
from octopii.errors import LeaseEnded
from octopii.jobs.messages import Claim, Claimed, GetJobStatus, Outcome, StatusRecord
from octopii.version import CLUSTER_VERSION
from octopii.worker.attempts import LocalAttempt
from tests.jobs.tables import START, Table, add, take
from tests.worker.idle_worker import Pair


def give_back(table, worker, _job):
    """The worker stops. It is of release 1.2, and does not say which jobs it has begun."""
    table.claim(worker, 0)


def die(table, worker, _job):
    """The worker's lease ends."""
    table.leave(worker)


def crash(table, worker, job):
    """The job's process dies."""
    table.claim(worker, 0, Outcome(job, 1, "delayed", 0.0, is_crash=True))


def rejoin_and_die(table, worker, _job):
    """The worker takes the job along to a new lease, which ends."""
    table.leave(table.join(previous=worker))


@pytest.mark.parametrize("interrupt", [give_back, die, crash, rejoin_and_die])
@pytest.mark.parametrize("version", [2, 3, 4, CLUSTER_VERSION])
def test_an_interrupted_job_keeps_its_place_from_version_4_on(version, interrupt):
    """It has used an attempt, and it is the oldest job in the status. A snapshot loses nothing of that."""
    table = Table(version=version)
    worker, first, second = table.join(), table.enqueue(), table.enqueue()
    table.wait(1.0)
    assert take(table, worker, 1) == [first]
    table.load(table.snapshot())
    table.wait(1.0)
    interrupt(table, worker, first)
    assert table.query(GetJobStatus(), StatusRecord).tasks[0].oldest_at == START
    order = [(job.id, job.attempt) for job in table.claim(table.join(), 2).jobs]
    assert order == ([(first, 2), (second, 1)] if version >= 4 else [(second, 1), (first, 2)])


def test_a_date_that_comes_in_an_outage_passes_only_the_jobs_of_as_long_a_time():
    """Such jobs keep the order of their dates, and run before those that are enqueued when the cluster is back."""
    table = Table()
    old, later, sooner = table.enqueue(), add(table, at=START + 120), add(table, at=START + 110)
    table.wait(100.0)
    recent = table.enqueue()
    table.outage = 60
    new = table.enqueue()
    table.wait(1.0)
    assert take(table, table.join()) == [old, sooner, later, recent, new]


def test_a_job_whose_second_worker_dies_goes_to_the_end():
    """Otherwise it could kill each new worker before any other job has run."""
    table = Table()
    killer, other = table.enqueue(), table.enqueue()
    for expected in (killer, killer, other):
        table.wait(1.0)
        worker = table.join()
        assert take(table, worker, 1) == [expected]
        table.leave(worker)


def test_a_job_that_has_failed_goes_to_the_end():
    """Its retry becomes due when it fails."""
    table = Table()
    worker, first, second = table.join(), table.enqueue(), table.enqueue()
    take(table, worker, 1)
    table.wait(1.0)
    assert take(table, worker, 2, Outcome(first, 1, "delayed", 0.0)) == [second, first]


def test_a_job_whose_claim_has_no_reply_returns_as_it_was():
    """It still merges and expires."""
    pair = Pair()
    table, job = pair.table, add(pair.table, is_unique=True, expires=5.0)
    before = table.job(job)
    table.wait(1.0)
    table.apply(pair.claims.begin([], 1))
    table.wait(1.0)
    pair.claim(room=0)
    assert table.job(job) == before
    assert add(table, is_unique=True, expires=1.0) == job
    table.wait(4.0)
    assert table.job(job).error_type == "Expired"


def test_version_3_ignores_which_jobs_have_begun():
    """Release 1.2 did, so a replay does too."""
    pair = Pair(version=3)
    job = pair.table.enqueue()
    pair.table.apply(pair.claims.begin([], 1))
    assert pair.claim() == [(job, 2)]


@pytest.mark.parametrize("is_applied", [False, True])
def test_an_attempt_that_has_begun_counts_once_although_claims_are_lost(is_applied):
    """The lost claim gives the job back and takes it again. The worker forgets the attempt after the next reply."""
    pair = Pair()
    job = pair.table.enqueue()
    pair.claims.begun.update(pair.claim())
    assert pair.claim(running=[job]) == []
    lost = pair.claims.begin([], 1)
    if is_applied:
        assert pair.table.apply(lost, Claimed).jobs[0].attempt == 2
    assert pair.claim() == [(job, 2)]
    assert not pair.claims.begun


@pytest.mark.parametrize(("grace", "state", "attempts"), [(30, "succeeded", 1), (0, "queued", 0)])
def test_a_worker_that_stops_during_a_claim_runs_its_job_or_leaves_no_trace(
    octopii_cluster, monkeypatch, grace, state, attempts
):
    """With a grace time it runs the job, which keeps the order in an older cluster too."""
    cluster, command = octopii_cluster(None, nodes=1), JobCalls._command
    ping = task(name="ping")(lambda: current_job().attempt)
    first, second = cluster.client.enqueue(ping), cluster.client.enqueue(ping)

    async def main():
        async def reply_late(calls, message, timeout):
            reply = await command(calls, message, timeout)
            if isinstance(message, Claim) and message.wanted:
                worker.stop()
                await asyncio.sleep(0.1)
            return reply

        monkeypatch.setattr(JobCalls, "_command", reply_late)
        async with cluster.async_client() as client:
            worker = Worker(client, ping, concurrency=1, grace=grace)
            await worker.run()

    asyncio.run(main())
    assert [(job.info().state, job.info().attempts) for job in (first, second)] == [(state, attempts), ("queued", 0)]


@pytest.mark.parametrize("begins", [False, True])
def test_only_a_coroutine_that_has_begun_uses_an_attempt(octopii_cluster, monkeypatch, begins):
    """The worker has created its asyncio task, and stops it before or after its first step."""
    cluster, start = octopii_cluster(None, nodes=1), LocalAttempt.start

    @task
    async def endless() -> None:
        await asyncio.Event().wait()

    async def main():
        def start_and_stop(attempt, *arguments):
            start(attempt, *arguments)
            worker.stop()
            if not begins:
                attempt.stop("its worker stops")

        monkeypatch.setattr(LocalAttempt, "start", start_and_stop)
        async with cluster.async_client() as client:
            worker = Worker(client, endless, grace=0)
            await worker.run()

    job = cluster.client.enqueue(endless)
    asyncio.run(main())
    assert (job.info().state, job.info().attempts) == ("queued", int(begins))


@pytest.mark.slow
def test_no_job_begins_once_the_grace_time_is_over(octopii_cluster, monkeypatch):
    """Nothing would stop it, although it has returned to the queue. The reply arrives in each turn of the loop."""
    cluster, claim, running = octopii_cluster(None, nodes=1), WorkerCalls.claim, []

    @task
    async def endless() -> None:
        running.append(current_job().attempt)
        try:
            await asyncio.Event().wait()
        finally:
            running.pop()

    async def stop_before_reply(turns):
        async def reply_late(calls, message):
            claimed = await claim(calls, message)
            if claimed.jobs:
                worker.stop()
                for _ in range(turns):
                    await asyncio.sleep(0)
            return claimed

        monkeypatch.setattr(WorkerCalls, "claim", reply_late)
        async with cluster.async_client() as client:
            worker = Worker(client, endless, grace=0)
            await worker.run()
        assert not running, f"the job goes on if its reply comes {turns} turns after the stop"

    cluster.client.enqueue(endless)
    for turns in range(8):
        asyncio.run(stop_before_reply(turns))


def test_a_worker_that_stops_does_not_wait_for_a_claim_that_has_failed(octopii_cluster, monkeypatch):
    """It has lost its lease during the claim, and cannot join again. No job runs, so the grace time is of no use."""
    cluster, ping = octopii_cluster(None, nodes=1), task(name="ping")(lambda: None)

    async def main():
        async def never_join(*_arguments, **_options):
            worker.stop()
            await asyncio.Event().wait()

        async def lose_lease(_calls, message):
            monkeypatch.setattr(WorkerCalls, "join", never_join)
            raise LeaseEnded("the lease of the worker has ended", lease=message.worker)

        monkeypatch.setattr(WorkerCalls, "claim", lose_lease)
        async with cluster.async_client() as client:
            worker = Worker(client, ping, grace=3600)
            running = asyncio.create_task(worker.run())
            assert (await asyncio.wait([running], timeout=10))[0] == {running}

    asyncio.run(main())
