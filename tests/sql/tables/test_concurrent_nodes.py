"""Concurrent queries on the threads of a node in this process."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from octopii import OctopiiError
from octopii.replica.calls.background import MAX_RUNNING
from tests.sql.long_queries import query_threads
from tests.sql.tables.till import Gate, Refused, Till
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(octopii_cluster, monkeypatch):
    monkeypatch.setattr(Gate, "reached", threading.Semaphore(0))
    monkeypatch.setattr(Gate, "is_open", threading.Event())
    cluster = octopii_cluster(Till, nodes=1)
    cluster.client.call(Till.sell, 5)
    yield cluster
    Gate.is_open.set()


def test_commands_go_on_and_the_query_sees_one_state(cluster):
    client = cluster.client
    with ThreadPoolExecutor(1) as pool:
        counts = pool.submit(client.call, Till.count_twice.options(timeout=60))
        assert Gate.reached.acquire(timeout=60)
        assert client.call(Till.sell, 2) == client.call(Till.count) == 2
        Gate.is_open.set()
        assert counts.result() == [1, 1]
    with pytest.raises(Refused):
        client.call(Till.value, "")


def test_queries_that_begin_together_do_not_wait_for_a_report(cluster):
    """They would if they shared its request."""

    async def read():
        async with cluster.async_client() as client:
            await client.call(Till.count)
            methods = (Till.count_twice, Till.count, Till.plain_count)
            report, *lookups = (asyncio.ensure_future(client.call(method)) for method in methods)
            assert await asyncio.gather(*lookups) == [1, 1]
            Gate.is_open.set()
            assert await report == [1, 1]

    asyncio.run(read())


def test_cancelled_calls_give_up_their_threads(cluster):
    """Otherwise abandoned web requests would block a report until their timeouts."""

    async def abandon():
        async with cluster.async_client() as client:
            endless = Till.never_return.options(timeout=600)
            calls = [asyncio.ensure_future(client.call(endless, "statement")) for _ in range(MAX_RUNNING + 1)]
            assert await asyncio.to_thread(Gate.reached.acquire, timeout=60)
            for call in calls:
                call.cancel()
            await asyncio.to_thread(wait_until, lambda: not query_threads())

    asyncio.run(abandon())


def test_calls_and_observers_reuse_a_thread_beside_the_apply_thread(cluster):
    client = cluster.client
    threads = {client.call(Till.thread) for _ in range(3)}
    with closing(client.observe(Till.thread)) as results:
        threads.add(next(results))
    [thread] = threads
    assert "-query " in thread


@pytest.mark.parametrize("where", ["statement", "python"])
def test_it_is_interrupted_at_its_deadline(cluster, where):
    """The loop in Python catches the first interruption."""
    with pytest.raises(OctopiiError, match=r"interrupted|timed out"):
        cluster.client.call(Till.never_return.options(timeout=0.2), where)
    wait_until(lambda: not query_threads())
    assert cluster.client.call(Till.count) == 1
