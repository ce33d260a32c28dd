"""A leader or a holder of a lock that waits for a thread through other tasks."""

import asyncio
import threading

import pytest

from octopii.client.api import elections
from tests.support.short_leases import FAST
from tests.support.waiting import until


async def in_gather(work):
    """Wait for a thread beside something else."""
    await asyncio.gather(asyncio.sleep(60.0), asyncio.to_thread(work))


async def in_wait_for(work):
    """Wait for a thread with a timeout."""
    await asyncio.wait_for(asyncio.to_thread(work), 60.0)


async def in_task(work):
    """Wait for a task that waits for a thread."""
    await asyncio.create_task(in_gather(work))


async def in_task_group(work):
    """Wait for a thread at the end of a group."""
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(work))


@pytest.mark.slow_variants
@pytest.mark.parametrize("wait", [in_gather, in_wait_for, in_task, in_task_group])
def test_the_leadership_is_kept_until_the_thread_has_returned(octopii_cluster, monkeypatch, caplog, wait):
    """Cancelling `run` cancels these tasks too, but not their thread."""
    monkeypatch.setattr(elections, "LEAVE_SECONDS", 0.05)
    cluster = octopii_cluster(None, nodes=1, **FAST)
    began, may_return = threading.Event(), threading.Event()

    def work():
        began.set()
        may_return.wait(20.0)

    async def main():
        async with cluster.async_client() as client:
            election = client.election("a", value="first")
            task = asyncio.create_task(election.run(lambda: wait(work)))
            try:
                await until(began.is_set, "it leads")
                task.cancel()
                await until(lambda: task.done() or "waits for its function" in caplog.text, "it has reacted")
                assert await election.leader() == "first"
            finally:
                may_return.set()
            await asyncio.wait([task])
            assert await election.leader() is None

    asyncio.run(main())


def test_a_lock_is_kept_until_the_thread_of_wait_for_has_returned(octopii_cluster):
    """The block ends at once, but nobody else gets the lock."""
    cluster = octopii_cluster(None, nodes=1, **FAST)
    began, may_return = threading.Event(), threading.Event()

    def work():
        began.set()
        may_return.wait(20.0)

    async def hold(client):
        async with client.lock("a"):
            await in_wait_for(work)

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(hold(client))
            try:
                await until(began.is_set, "it holds the lock")
                task.cancel()
                await asyncio.wait([task])
                assert len(await client.list_locks()) == 1
            finally:
                may_return.set()
            async with client.lock("a", timeout=10.0):
                pass

    asyncio.run(main())
