"""Three nodes with real sockets and their most important tasks."""

import asyncio
from pathlib import Path

import pytest

from octopii import CommandError
from tests.node.cluster import TIMEOUT, Cluster, running
from tests.support.waiting import until


async def _writes_and_reads(directory: Path) -> None:
    async with running(directory) as cluster:
        leader = await cluster.leader()
        assert await leader.propose(b"SET fruit apple") == b"OK"
        for node in cluster.nodes.values():
            for consistency in ("linearizable", "lease"):
                assert await node.query(b"GET fruit", consistency=consistency) == b"apple"
        for number, node in enumerate(cluster.nodes.values()):
            assert await node.propose(b"SET from-%d yes" % number) == b"OK"
        with pytest.raises(CommandError):
            await leader.propose(b"NONSENSE")
        results = await leader.propose_batch([b"SET a 1", b"BAD", b"GET a"])
        assert results[0] == b"OK"
        assert isinstance(results[1], CommandError)
        assert results[2] == b"1"


def test_every_node_takes_writes_and_reads(tmp_path: Path) -> None:
    """Every node accepts writes and linearizable reads, and returns the errors of the state machine."""
    asyncio.run(_writes_and_reads(tmp_path))


async def _restart(directory: Path) -> None:
    cluster = Cluster(directory)
    await cluster.start()
    leader = await cluster.leader()
    for number in range(50):
        await leader.propose(b"SET key-%d %d" % (number, number), timeout=TIMEOUT)
    await cluster.stop()
    await cluster.start()
    node = await cluster.leader()
    for number in range(50):
        assert await node.query(b"GET key-%d" % number, timeout=TIMEOUT) == b"%d" % number
    await cluster.stop()


@pytest.mark.slow
def test_a_full_stop_loses_nothing(tmp_path: Path) -> None:
    """All nodes restart with every acknowledged write."""
    asyncio.run(_restart(tmp_path))


async def _leader_leaves(directory: Path) -> None:
    async with running(directory) as cluster:
        old = await cluster.leader()
        old_id = old.id
        await old.propose(b"SET before yes")
        await cluster.stop(old_id)
        new = await cluster.leader()
        assert new.id != old_id
        assert await new.query(b"GET before", timeout=TIMEOUT) == b"yes"
        assert await new.propose(b"SET after yes", timeout=TIMEOUT) == b"OK"
        await cluster.start(old_id)
        back = cluster.nodes[old_id]
        await until(lambda: back.leader is not None, "the old leader follows")
        assert await back.query(b"GET after", timeout=TIMEOUT) == b"yes"


@pytest.mark.slow
def test_another_node_leads_when_the_leader_stops(tmp_path: Path) -> None:
    """After the leader has shut down, another node accepts writes. The old one returns as a follower."""
    asyncio.run(_leader_leaves(tmp_path))


async def _concurrent_writes(directory: Path) -> None:
    async with running(directory) as cluster:
        nodes = list(cluster.nodes.values())
        await asyncio.gather(*(nodes[n % 3].propose(b"SET many-%d %d" % (n, n), timeout=TIMEOUT) for n in range(600)))
        results = await asyncio.gather(*(nodes[(n + 1) % 3].query(b"GET many-%d" % n) for n in range(600)))
        assert results == [b"%d" % n for n in range(600)]


@pytest.mark.slow
def test_many_calls_at_once_from_every_node(tmp_path: Path) -> None:
    """600 concurrent writes through all nodes can be read on another one."""
    asyncio.run(_concurrent_writes(tmp_path))
