"""Locks and leases in programs as people write them: blocked loops, nested locks, callbacks, outages."""

import asyncio
import contextvars
import gc
import subprocess
import sys
import threading
import weakref
from types import SimpleNamespace

import pytest

from octopii import BlockingClient, LockLost, LockTimeout, LockUnavailable, ShuttingDown, WrongCluster
from octopii.client.api import grants, locks, registration
from octopii.client.api.calls import Operation
from octopii.testing.cluster import ReservedAddresses
from octopii.wire.requests import ReadIndex
from tests.support.short_leases import FAST, TTL
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration


def caller_for_asyncio(cluster, is_embedded):
    """Return a node, or a new client."""
    return cluster.leader.for_asyncio() if is_embedded else cluster.async_client()


def test_a_blocked_loop_keeps_its_lock(octopii_cluster, caplog):
    """Nobody else gets it, and the warning shows the line that blocks."""
    cluster = octopii_cluster(None, nodes=1, **FAST)

    async def main():
        async with cluster.async_client() as client, client.lock("a", ttl=TTL) as lock:
            with pytest.raises(LockTimeout, match="it is held by"):
                contextvars.Context().run(cluster.client.lock("a", timeout=1.4 * TTL).acquire)  # blocks the loop
            lock.check()
            await client.kv.put("report", "done", fence=lock)

    asyncio.run(main())
    assert caplog.text.count("the event loop has been blocked") == 1
    assert "lock 'a' is kept for up to 20 s" in caplog.text
    assert "no node" not in caplog.text


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_loop_that_hangs_gives_way(octopii_cluster, is_embedded, caplog):
    """After `max_blocked`, the lock runs out. The error names the loop, not the nodes."""
    cluster = octopii_cluster(None, nodes=1, **FAST)

    async def main():
        caller = caller_for_asyncio(cluster, is_embedded)
        try:
            async with caller.lock("a", ttl=TTL, max_blocked=0.4):
                contextvars.Context().run(cluster.client.lock("a", timeout=5 * TTL).acquire)
                await asyncio.sleep(60.0)
        finally:
            if not is_embedded:
                await caller.close()

    with pytest.raises(LockLost, match=r"the event loop was blocked for more than max_blocked = 0\.4 s"):
        asyncio.run(main())
    assert "lock 'a' is given up" in caplog.text


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_cancelled_block_keeps_its_lock_for_its_thread(octopii_cluster, is_closed, caplog):
    """The task goes on at once, for it may have to tell the thread. Closing the client waits a little for that."""
    cluster, began, may_end = octopii_cluster(None, nodes=1), threading.Event(), threading.Event()

    async def work(client):
        async with client.lock("a", ttl=300):
            await asyncio.to_thread(lambda: (began.set(), may_end.wait(20.0)))

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(work(client))
            await until(began.is_set, "the thread runs")
            task.cancel()
            await asyncio.wait([task])
            asyncio.get_running_loop().call_later(0.05, may_end.set)
            assert cluster.client.list_locks()
            if not is_closed:
                await client.lock("a", timeout=10).acquire()
        assert bool(cluster.client.list_locks()) != is_closed

    asyncio.run(main())
    assert "lock 'a' is kept until the thread" in caplog.text


def test_a_waiter_whose_loop_hangs_loses_its_place(octopii_cluster):
    """It does not get the `max_blocked` of a holder, for which the lock would be of no use to anybody."""
    cluster = octopii_cluster(None, nodes=1, **FAST)

    async def main():
        async with cluster.async_client() as client:
            with cluster.client.lock("a"):
                waiter = asyncio.create_task(client.lock("a", ttl=TTL).acquire())
                await until(lambda: cluster.client.list_locks()[0].waiters, "it waits")
            with cluster.client.lock("a", timeout=5 * TTL):  # blocks the loop
                pass
            assert await waiter

    asyncio.run(main())


def test_no_other_cluster_renews_the_leases_of_a_blocked_loop(octopii_cluster):
    """It may have taken the address of the first one."""
    cluster, other = octopii_cluster(None, nodes=1), octopii_cluster(None, nodes=1)
    cluster.client.kv.get("connected")
    first = SimpleNamespace(cluster_id=cluster.client._driver.cluster_id, protocol=SimpleNamespace(connected_to=None))
    with other.async_client()._create_standby(first) as standby, pytest.raises(WrongCluster):
        standby.kv.get("key")


def test_a_lock_that_becomes_free_at_the_timeout_is_taken(octopii_cluster, monkeypatch):
    """The error would name the waiter itself as the holder."""
    client = octopii_cluster(None, nodes=1).client
    holder, waiter = client.lock("a"), client.lock("a", timeout=0)
    contextvars.Context().run(holder.acquire)
    read_holders = waiter._holders
    monkeypatch.setattr(waiter, "_holders", lambda: holder.release() or read_holders())
    assert waiter.acquire()


def test_an_outage_is_not_taken_for_another_holder(octopii_cluster, monkeypatch, caplog):
    """Neither if no node is there, nor if the cluster goes away during the wait."""
    monkeypatch.setattr(locks, "TRY_SECONDS", 0.3)
    nobody = ReservedAddresses(1)
    with BlockingClient(nobody.addresses) as client, pytest.raises(LockUnavailable, match=nobody.addresses[0]):
        client.lock("a", timeout=0).acquire()
    nobody.close()
    assert "because the cluster is unavailable" in caplog.text

    cluster = octopii_cluster(None, nodes=1)
    cluster.leader.lock("a").acquire()
    waiter = cluster.client.lock("a", timeout=1.5)
    cluster.client.kv.get("connected")

    async def pause():
        cluster.pause(1)

    monkeypatch.setattr(waiter, "_on_waiting", pause)
    with pytest.raises(LockUnavailable):
        waiter.acquire()


def test_a_thread_does_not_wait_for_itself(octopii_cluster):
    """Also through another client, and for the last place of a semaphore. Another cluster has other locks."""
    cluster, other = octopii_cluster(None, nodes=1), octopii_cluster(None, nodes=1)
    client = cluster.client
    with client.lock("a"):
        for caller in (client, cluster.leader):
            with pytest.raises(RuntimeError, match="lock 'a' is held by the task or thread that asks for it"):
                caller.lock("a").acquire()
        with pytest.raises(LockTimeout, match="not reentrant"):
            client.lock("a", timeout=600).acquire()
        contextvars.Context().run(other.leader.lock("a").acquire)
        with pytest.raises(LockTimeout, match="it is held by"):
            other.client.lock("a", timeout=0).acquire()
    with client.semaphore("s", limit=2), client.semaphore("s", limit=2), pytest.raises(RuntimeError, match="itself"):
        client.semaphore("s", limit=2).acquire()
    with client.lock("a", timeout=5):
        pass


def test_a_task_does_not_wait_for_itself(octopii_cluster, caplog):
    """A task that the holder has started may wait for good reasons, so it only gets a warning."""
    cluster = octopii_cluster(None, nodes=1)

    async def inner(client):
        async with client.lock("a"):
            pass

    async def main():
        async with cluster.async_client() as client:
            async with client.lock("a"):
                with pytest.raises(RuntimeError, match="not reentrant"):
                    await inner(client)
                child = asyncio.create_task(inner(client))
                await until(lambda: "this is a deadlock" in caplog.text, "it has warned")
            await child

    asyncio.run(main())


FORKING_PROGRAM = """
import os, sys
from octopii import BlockingClient

with BlockingClient(sys.argv[1]).lock("a"):
    if not os.fork():
        try:
            BlockingClient(sys.argv[1]).lock("a", timeout=0).acquire()
        except TimeoutError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()
"""


def test_a_forked_process_waits_for_its_parent(octopii_cluster):
    """Its thread has the id and the context of the holder, but is another one."""
    command = [sys.executable, "-c", FORKING_PROGRAM, octopii_cluster(None, nodes=1).addresses[1]]
    assert "was not free" in subprocess.run(command, check=True, timeout=60, capture_output=True, text=True).stdout


@pytest.mark.parametrize("is_released", [False, True])
def test_a_thread_does_not_keep_the_client_of_its_lock(octopii_cluster, is_released):
    """Neither if another thread has released the lock, nor if nobody has."""
    with BlockingClient(octopii_cluster(None, nodes=1).addresses[1]) as client:
        lock = client.lock("a")
        lock.acquire()
        if is_released:
            contextvars.Context().run(lock.release)
    reference = weakref.ref(client)
    del client, lock
    wait_until(lambda: gc.collect() >= 0 and reference() is None)


def test_a_thread_with_many_locks_records_only_some(octopii_cluster, monkeypatch):
    """Each call looks at all records. The outermost block and the newest one are among them."""
    monkeypatch.setattr(grants, "MAX_HOLDINGS", 3)
    client = octopii_cluster(None, nodes=1).client

    def take_many():
        with client.lock("outer"):
            assert all(client.lock(str(number)).acquire() for number in range(5))
            with client.lock("inner"):
                assert len(grants.find_holdings(bool)) == 3
                for name in ("outer", "inner"):
                    with pytest.raises(LockTimeout, match="not reentrant"):
                        client.lock(name, timeout=0).acquire()

    contextvars.Context().run(take_many)


def test_a_lock_may_be_released_by_another_thread(octopii_cluster, caplog):
    """So a second `acquire` waits, with a warning."""
    client = octopii_cluster(None, nodes=1).client
    first = client.lock("a")
    first.acquire()
    worker = threading.Thread(target=lambda: (wait_until(lambda: "deadlock" in caplog.text), first.release()))
    worker.start()
    assert client.lock("a").acquire()
    worker.join()


def test_code_of_an_earlier_block_does_not_get_the_next_token(octopii_cluster):
    """One handle is used in a loop, and a thread has outlived its block."""
    lock = octopii_cluster(None, nodes=1).client.lock("a")
    with lock:
        old, token = contextvars.copy_context(), lock.token
    with lock:
        assert old.run(lambda: lock.token) == token < lock.token
        with pytest.raises(LockLost, match="was released and acquired again"):
            old.run(lock.check)


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_callback_may_make_calls(octopii_cluster, is_embedded):
    """It does not run on the thread that has to serve them. It may also release the lock."""
    cluster = octopii_cluster(None, nodes=1)
    caller, done = cluster.leader if is_embedded else cluster.client, threading.Event()

    def on_lost():
        caller.kv.put("told", "yes")
        lock.release()
        done.set()

    with pytest.raises(LockLost), caller.lock("a") as lock:  # noqa: PT012
        lock.on_lost(on_lost)
        lock._lease.held.trusted_until = 0.0
        caller._start(lose_leases(), lambda _: None)
        assert done.wait(5.0)


def lose_leases():
    """Return an operation that lets a protocol find the leases whose time is over."""

    def start(protocol, now):
        protocol._leases._first_loss = protocol._leases.next_wake = 0.0
        return protocol.request(ReadIndex(0), deadline=now + 5)

    return Operation(start, lambda _: None)


def test_an_async_callback_is_awaited(octopii_cluster):
    """It would otherwise do nothing."""
    cluster = octopii_cluster(None, nodes=1)

    async def main():
        told = asyncio.Event()

        async def on_lost():
            told.set()

        async with cluster.async_client() as client:
            lock = client.lock("a")
            await lock.acquire()
            lock.on_lost(on_lost)
        await asyncio.wait_for(told.wait(), 5.0)

    asyncio.run(main())


def test_closing_a_client_leaves_its_queues(octopii_cluster):
    """Otherwise the lock would go to a waiter that is gone, for its ttl."""
    cluster = octopii_cluster(None, nodes=1)
    client, errors = BlockingClient(cluster.addresses[1]), []

    def wait():
        with pytest.raises(ShuttingDown) as error:
            client.lock("a", ttl=300).acquire()
        errors.append(error)

    with cluster.client.lock("a"):
        waiter = threading.Thread(target=wait)
        waiter.start()
        wait_until(lambda: cluster.leader.status["store"]["keys"] == 2)
        client.close()
    waiter.join()
    assert errors
    with cluster.client.lock("a", timeout=0):
        pass


def test_a_registration_comes_back_after_an_outage(octopii_cluster, monkeypatch, caplog):
    """For asyncio and for threads. A plain lease does not, and says so. The end of each block deletes its key."""
    monkeypatch.setattr(registration, "RETRY_SECONDS", 0.05)
    cluster = octopii_cluster(None, nodes=1, **FAST)
    kv = cluster.client.kv

    async def main():
        async with cluster.async_client() as client, client.kv.register("a", "1", ttl=TTL) as first:
            with kv.register("b", "2", ttl=TTL) as second, cluster.client.lease(TTL) as lease:
                kv.put("c", "3", lease=lease)
                before = kv.get_prefix("")
                cluster.pause(1)
                await until(lambda: caplog.text.count("so the cluster deletes its keys") == 3, "all have warned")
                assert not first.is_registered
                assert not second.is_registered
                cluster.resume()
                await until(lambda: first.is_registered and second.is_registered, "both are back")
                after = kv.get_prefix("")
                assert [(after[key].value, after[key].lease != before[key].lease) for key in "ab"] == [
                    (b"1", True),
                    (b"2", True),
                ]
        assert (kv.get("a"), kv.get("b")) == (None, None)

    asyncio.run(main())
    assert "the registration of 'a' was lost" in caplog.text
