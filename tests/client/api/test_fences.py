"""Writes that are applied only while a lock is held, and writes that were cancelled."""

import asyncio
from unittest.mock import patch

import pytest

from octopii import BlockingClient, Client, LockLost, LockNotHeld, NotApplied, TypedStateMachine, command, query
from octopii.client.api.calls import blocking
from octopii.client.api.store_calls import StoreCalls
from octopii.client.api.threads import ThreadFuture
from octopii.store.messages import EndLeases
from octopii.testing.cluster import LocalCluster

pytestmark = pytest.mark.integration


class Reports(TypedStateMachine, transactional=False):
    """Counts reports."""

    count: int = 0

    @command
    def add(self) -> int:
        """Count one."""
        self.count += 1
        return self.count

    @query
    def total(self) -> int:
        """Return the count."""
        return self.count


def transaction(client, lock):
    """Change a key that was read."""
    with client.kv.transaction(fence=lock) as tx:
        tx.put("key", str(tx.get("key")))


WRITES = [
    lambda client, lock: client.kv.put("key", "value", fence=lock),
    lambda client, lock: client.kv.delete("key", fence=lock),
    transaction,
    lambda client, lock: client.call(Reports.add.options(fence=lock)),
    lambda client, lock: client.propose(Reports.add.encode(), fence=lock),
    lambda client, lock: client.propose_batch([Reports.add.encode()] * 2, fence=lock),
]


def expire(cluster: LocalCluster, lock) -> None:
    """End the lease of a lock without the knowledge of its holder, as a pause of its process does."""
    blocking(StoreCalls._propose)(StoreCalls(cluster.client), EndLeases([lock._lease.id]), None)


@pytest.mark.parametrize("is_embedded", [False, True])
def test_the_cluster_refuses_each_write_of_a_lost_holder(octopii_cluster, is_embedded):
    """The holder still believes in its lock. Every replica decides alike, also when it replays its log."""
    cluster = octopii_cluster(Reports, nodes=3 if is_embedded else 1)
    client = cluster.nodes[3] if is_embedded else cluster.client
    with client.lock("report") as lock:
        for write in WRITES:
            write(client, lock)
        before = client.kv.get("key")
        expire(cluster, lock)
        for write in WRITES:
            with pytest.raises(LockNotHeld, match=f"lock 'report' with token {lock.token} was lost") as error:
                write(client, lock)
            assert isinstance(error.value, LockLost)
            assert isinstance(error.value, NotApplied)
        with pytest.raises(LockNotHeld):  # not `Conflict`, after which programs try again
            client.kv.put("key", "", if_revision=1, fence=lock)
    cluster.kill(1)
    cluster.restart()
    assert (cluster.nodes[1].call(Reports.total), cluster.nodes[1].kv.get("key")) == (4, before)


def test_a_repetition_gets_its_first_result_without_the_lock(octopii_cluster):
    """A call that the fence has stopped does not use up its idempotency key."""
    client = octopii_cluster(Reports, nodes=1).client
    with client.lock("report") as lock:
        assert client.call(Reports.add.options(fence=lock, idempotency_key="a")) == 1
    assert client.call(Reports.add.options(fence=lock, idempotency_key="a")) == 1
    with pytest.raises(LockNotHeld, match="was released"):
        client.call(Reports.add.options(fence=lock, idempotency_key="b"))
    with lock:
        assert client.call(Reports.add.options(fence=lock, idempotency_key="b")) == 2


def test_a_wrong_fence_is_refused(octopii_cluster):
    """None of these may pass as a write without a fence."""
    client = octopii_cluster(Reports, nodes=1).client
    lock = client.lock("report")
    for write in WRITES:
        for wrong in (7, "report", 0):
            with pytest.raises(TypeError, match="as in fence=lock"):
                write(client, wrong)
        with pytest.raises(RuntimeError, match="lock 'report' is not held"):
            write(client, lock)
    with pytest.raises(ValueError, match="only commands have a fence"):
        Reports.total.options(fence=lock)
    with pytest.raises(ValueError, match=r"propose\(\.\.\., fence=\.\.\.\)"):
        Reports.add.options(fence=lock).encode()
    assert (client.call(Reports.total), client.kv.get("key")) == (0, None)


def test_a_cancelled_write_is_not_sent_when_the_cluster_is_back(octopii_cluster):
    """The write that waited beside it is."""
    cluster = octopii_cluster(Reports, nodes=1)
    cluster.kill(1)

    async def main():
        async with Client(cluster.addresses[1], timeout=30) as client:
            writes = [client.kv.put("cancelled", ""), client.call(Reports.add), client.kv.put("kept", "")]
            *cancelled, kept = map(asyncio.create_task, writes)
            await asyncio.sleep(0.05)
            for task in cancelled:
                task.cancel()
            await asyncio.to_thread(cluster.restart)
            await kept
            assert (list(await client.kv.get_prefix("")), await client.call(Reports.total)) == (["kept"], 0)

    asyncio.run(main())


def test_an_interrupted_write_is_not_sent_when_the_cluster_is_back(octopii_cluster):
    """Ctrl-C does for a thread what cancelling does for a task."""
    cluster = octopii_cluster(Reports, nodes=1)
    cluster.kill(1)
    with BlockingClient(cluster.addresses[1], timeout=30) as client:
        for write in (lambda: client.call(Reports.add), lambda: client.propose_batch([Reports.add.encode()])):
            with patch.object(ThreadFuture, "result", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
                write()
        cluster.restart()
        assert client.call(Reports.add) == 1
