"""The terms of elections: functions on threads, their tokens, and how they are told to stop."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool

import pytest

from octopii import BlockingClient, LeadershipLost, LockNotHeld, ShuttingDown
from octopii.client.api import elections
from tests.support.short_leases import FAST, TTL
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr(elections, "PAUSE_SECONDS", 0.01)


async def stop(*tasks):
    """Cancel tasks, and wait for them."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def in_a_step(job):
    """An async function that waits for a thread."""
    await asyncio.to_thread(job)


ON_A_THREAD = {
    "def": lambda job: job,
    "lambda": lambda job: lambda: job(),
    "to_thread": lambda job: lambda: asyncio.to_thread(job),
    "awaited": lambda job: partial(in_a_step, job),
}


def test_a_plain_function_runs_on_one_instance(octopii_cluster):
    """It runs on a thread, and its instance keeps leading after it has returned."""
    cluster, threads = octopii_cluster(None, nodes=1), []

    async def main():
        async with cluster.async_client() as client:
            jobs = [client.election("a").run(lambda: threads.append(threading.current_thread())) for _ in range(3)]
            tasks = [asyncio.create_task(job) for job in jobs]
            await until(lambda: threads and cluster.leader.status["store"]["keys"] == 3, "all campaign")
            await asyncio.sleep(0.1)
            assert len(threads) == 1
            assert not any(task.done() for task in tasks)
            await stop(*tasks)

    asyncio.run(main())
    assert threads[0] is not threading.main_thread()


@pytest.mark.parametrize("form", ON_A_THREAD)
def test_the_release_waits_for_the_thread(octopii_cluster, form):
    """After a cancellation, `check` raises there, but the thread may still write under the leadership."""
    cluster, began, may_end, errors = octopii_cluster(None, nodes=1), threading.Event(), threading.Event(), []

    async def main():
        async with cluster.async_client() as client:
            election = client.election("a")

            def job():
                began.set()
                may_end.wait(20.0)
                cluster.client.kv.put("last words", "", fence=election)
                with pytest.raises(LeadershipLost) as error:
                    election.check()
                errors.append(error)

            task = asyncio.create_task(election.run(ON_A_THREAD[form](job)))
            await until(began.is_set, "the job runs")
            task.cancel()
            assert not (await asyncio.wait([task], timeout=0.1))[0]
            assert await election.leader() is not None
            may_end.set()
            await asyncio.wait([task])
            assert task.cancelled()
            assert await election.leader() is None

    asyncio.run(main())
    assert errors


@pytest.mark.parametrize("is_timeout", [False, True])
def test_the_release_waits_for_a_thread_whose_task_others_have_cancelled(octopii_cluster, is_timeout, caplog):
    """The end of `asyncio.run` cancels all tasks in any order, and a timeout cancels the function alone."""
    cluster, began, may_end, handles = octopii_cluster(None, nodes=1), threading.Event(), threading.Event(), []

    async def job():
        async with asyncio.timeout(None) as timeout:
            handles.extend([asyncio.current_task(), timeout])
            await asyncio.to_thread(lambda: (began.set(), may_end.wait(20.0)))

    async def main():
        async with cluster.async_client() as client:
            election = client.election("a")
            task = asyncio.create_task(election.run(job))
            await until(began.is_set, "the job runs")
            token = election.token
            if is_timeout:
                handles[1].reschedule(0)
            else:
                handles[0].cancel()
                task.cancel()
            await asyncio.sleep(0.1)
            try:
                assert election.token == token
            finally:
                may_end.set()
            await stop(task)

    asyncio.run(main())
    assert ("has failed" in caplog.text) == is_timeout


@pytest.mark.parametrize(("pool_type", "failures"), [(ThreadPoolExecutor, 0), (ThreadPool, 1)])
def test_a_thread_of_a_pool_serves_later_terms(octopii_cluster, pool_type, failures):
    """An executor's new work belongs to the present term. Where work cannot be told apart, one term fails, not all."""
    election, tokens = octopii_cluster(None, nodes=1).client.election("a"), []

    def job():
        tokens.append(None)
        (tokens[-1],) = pool.map(lambda _: election.token, [0])
        election.resign()

    def twice():
        if len(tokens) == 2 + failures:
            raise SystemExit
        job()

    with pool_type(1) as pool, pytest.raises(SystemExit):
        election.run(twice)
    assert tokens[0] < tokens[-1]


def test_no_second_thread_begins_after_an_outage(octopii_cluster):
    """The instance campaigns again only when the first has returned, which keeps its own token."""
    cluster, may_end, seen = octopii_cluster(None, nodes=1, **FAST), threading.Event(), []

    async def main():
        async with cluster.async_client() as client:
            election, lost = client.election("a", ttl=TTL), asyncio.Event()
            election.on_lost(lost.set)

            def job():
                seen.append(election.token)
                may_end.wait(20.0)
                seen.append(election.token)
                election.check()

            task = asyncio.create_task(election.run(job))
            await until(lambda: seen, "the job runs")
            cluster.pause(1)
            await lost.wait()
            cluster.resume()
            await until(lambda: cluster.leader.status["store"]["keys"] == 0, "the lease has ended")
            await asyncio.sleep(0.1)
            assert (len(seen), cluster.leader.status["store"]["keys"]) == (1, 0)
            may_end.set()
            await until(lambda: len(seen) == 4, "it leads again")
            await stop(task)

    asyncio.run(main())
    assert seen[0] == seen[1] < seen[2] == seen[3]


def test_what_a_term_has_started_belongs_to_it(octopii_cluster):
    """A task or thread that outlives its term passes no check and no fence in the next one."""
    cluster, tokens, left, errors = octopii_cluster(None, nodes=1), [], [], []
    has_asked, again = threading.Event(), threading.Event()

    async def main():
        async with cluster.async_client() as client:
            election = client.election("a")

            async def task():
                await until(lambda: len(tokens) == 2, "it leads again")
                assert election.token == tokens[0]
                with pytest.raises(LeadershipLost):
                    election.check()
                with pytest.raises(LockNotHeld):
                    await client.kv.put("key", "", fence=election)

            def thread():
                election.check()
                has_asked.set()
                again.wait(20.0)
                with pytest.raises(LeadershipLost) as error:
                    election.check()
                errors.append(error)

            async def job():
                tokens.append(election.token)
                if len(tokens) == 1:
                    left.extend([asyncio.create_task(task()), asyncio.get_running_loop().run_in_executor(None, thread)])
                    await until(has_asked.is_set, "the thread runs")
                    election.resign()
                else:
                    again.set()

            running = asyncio.create_task(election.run(job))
            await until(lambda: left, "the job runs")
            await asyncio.gather(*left)
            assert election.token == tokens[1]
            await stop(running)

    asyncio.run(main())
    assert errors


def test_a_plain_function_may_return_a_coroutine(octopii_cluster):
    """That is how an async function gets its arguments."""
    cluster, ran = octopii_cluster(None, nodes=1), []

    async def job(name):
        ran.append(name)

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(client.election("a").run(lambda: job("call")))
            await until(lambda: ran, "it has run")
            await stop(task)

    asyncio.run(main())
    assert ran == ["call"]


def test_a_plain_function_that_needs_the_loop_fails_with_the_remedy(octopii_cluster, monkeypatch, caplog):
    """A second call on the loop would repeat what it has done so far, such as adding a job to a scheduler."""
    monkeypatch.setattr(elections, "PAUSE_SECONDS", 60.0)
    cluster, ran = octopii_cluster(None, nodes=1), []

    def start():
        ran.append("begun")
        return asyncio.get_running_loop().create_task(asyncio.sleep(0))

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(client.election("a").run(start))
            await until(lambda: "'a' has failed" in caplog.text, "it has failed")
            await stop(task)

    asyncio.run(main())
    assert ran == ["begun"]
    assert "define it with async def" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
def test_a_scheduler_is_stopped_before_the_release(octopii_cluster, is_async):
    """The function has returned long before. Its callback holds for its own term."""
    cluster, events = octopii_cluster(None, nodes=1), []

    async def main():
        async with cluster.async_client() as client:
            election = client.election("a")

            def shut_down():
                events.append(("stop", cluster.client.election("a").leader() is not None))

            async def shut_down_async():
                events.append(("stop", await election.leader() is not None))

            def start():
                election.on_lost(shut_down_async if is_async else shut_down)
                events.append("start")

            task = asyncio.create_task(election.run(start))
            await until(lambda: events, "it has started")
            election.resign()
            await until(lambda: len(events) == 3, "it has started again")
        with pytest.raises(ShuttingDown):
            await task

    asyncio.run(main())
    assert events == ["start", ("stop", True)] * 2
    assert cluster.client.election("a").leader() is None


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("has_returned", [False, True])
def test_closing_ends_a_blocking_election_at_once(octopii_cluster, is_embedded, has_returned):
    """The leader and a waiter both leave, so that nobody waits for their ttl."""
    cluster = octopii_cluster(None, nodes=3 if is_embedded else 1)
    leader = cluster.leader
    caller = cluster.nodes[3] if is_embedded else BlockingClient(cluster.addresses[1])
    began, ended = [], []

    def run():
        election, told = caller.election("a", ttl=300), threading.Event()

        def job():
            election.on_lost(told.set)
            began.append(told)
            if not has_returned:
                told.wait(20.0)
                election.check()

        with pytest.raises(ShuttingDown):
            election.run(job)
        ended.append(True)

    threads = [threading.Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    wait_until(lambda: began and leader.status["store"]["keys"] == 2)
    caller.shutdown() if is_embedded else caller.close()
    assert cluster.client.election("a").leader() is None
    for thread in threads:
        thread.join()
    assert ([told.is_set() for told in began], len(ended)) == ([True], 2)


def test_a_function_that_goes_on_keeps_its_leadership(octopii_cluster, monkeypatch):
    """Closing the client does not end the lease under it."""
    monkeypatch.setattr("octopii.client.api.closing.LEAVE_SECONDS", 0.05)
    cluster, began, may_end = octopii_cluster(None, nodes=1), threading.Event(), threading.Event()
    client = BlockingClient(cluster.addresses[1])

    def run():
        with pytest.raises(ShuttingDown):
            client.election("a", ttl=300).run(lambda: (began.set(), may_end.wait(20.0)))

    thread = threading.Thread(target=run)
    thread.start()
    assert began.wait(20.0)
    client.close()
    assert cluster.client.election("a").leader() is not None
    may_end.set()
    thread.join()


def test_a_second_cancellation_does_not_stop_the_release(octopii_cluster):
    """`run` ends at once, and the leadership when the thread has returned."""
    cluster, began, may_end = octopii_cluster(None, nodes=1), threading.Event(), threading.Event()

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(client.election("a", ttl=300).run(lambda: (began.set(), may_end.wait(20.0))))
            await until(began.is_set, "the job runs")
            task.cancel()
            await asyncio.sleep(0.05)
            await stop(task)
            assert await client.list_locks()
            may_end.set()
            await until(lambda: not cluster.client.list_locks(), "it has resigned")

    asyncio.run(main())


def test_nobody_begins_to_lead_while_the_client_is_being_closed(octopii_cluster):
    """Nothing would ask that function to stop."""
    client = octopii_cluster(None, nodes=1).client
    client._lock_users.stop_leaders()
    with pytest.raises(ShuttingDown):
        client.election("a").run(partial(pytest.fail, "it leads"))


PROGRAM = """
import atexit, sys, threading, time
from octopii import BlockingClient

atexit.register(time.sleep, 0.2)
leads = threading.Event()
threading.Thread(target=BlockingClient(sys.argv[1]).election("a", ttl=300).run, args=[leads.set], daemon=True).start()
leads.wait()
"""


def test_a_forked_process_that_exits_does_not_stop_the_term(octopii_cluster):
    """Only the parent calls the callback."""
    program = """
import os, sys, threading
from octopii import BlockingClient

election, leads = BlockingClient(sys.argv[1]).election("a"), threading.Event()
election.on_lost(lambda: os.write(1, b"stopped"))
threading.Thread(target=election.run, args=[leads.set], daemon=True).start()
leads.wait()
if os.fork():
    os.wait()
"""
    command = [sys.executable, "-c", program, octopii_cluster(None, nodes=1).addresses[1]]
    assert subprocess.run(command, check=True, timeout=60, capture_output=True).stdout == b"stopped"


def test_a_program_that_exits_resigns(octopii_cluster):
    """It has closed nothing, and its thread ends without a traceback."""
    cluster = octopii_cluster(None, nodes=1)
    command = [sys.executable, "-c", PROGRAM, cluster.addresses[1]]
    assert subprocess.run(command, check=True, timeout=60, capture_output=True, text=True).stderr == ""
    assert cluster.client.election("a").leader() is None
