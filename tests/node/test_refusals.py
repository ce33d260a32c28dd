"""Nodes that must not join: wiped ones, those of another cluster, and wrongly started ones. The cluster continues."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest

from octopii import (
    Client,
    ConfigError,
    NotApplied,
    OctopiiError,
    OctopiiNode,
    OutcomeUnknown,
    WipedNode,
    WrongCluster,
)
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.errors import RefusedError
from octopii.machines import CounterStateMachine, KvStateMachine
from octopii.wire.frames import FrameType, Preface, encode_frame, encode_preface
from octopii.wire.handshake import ConnectionKind, Hello, encode_hello
from tests.node.cluster import TIMEOUT, Cluster, running, term_of
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def _refused(node: OctopiiNode) -> str:
    await until(lambda: node.status["refused"] is not None, f"node {node.id} is refused")
    return str(node.status["refused"])


def test_a_wiped_node_is_refused_and_named(tmp_path: Path) -> None:
    """A member that returns with an empty directory neither votes nor serves calls, and reports why."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            victim = next(node.id for node in cluster.nodes.values() if node.id != leader.id)
            await cluster.agree()
            await cluster.stop(victim)
            shutil.rmtree(tmp_path / f"node-{victim}")
            await cluster.start(victim, is_initial_leader=False)
            wiped = cluster.nodes[victim]
            assert "wiped" in await _refused(wiped)
            with pytest.raises(WipedNode):
                await wiped.propose(b"SET a 1", timeout=TIMEOUT)
            assert wiped.status["role"] == "follower"
            assert await leader.propose(b"SET b 1", timeout=TIMEOUT) == b"OK"
            assert [node.id for node in cluster.nodes.values() if node.status["refused"] is not None] == [victim]

    asyncio.run(play())


def test_a_wiped_initial_leader_founds_no_second_cluster(tmp_path: Path) -> None:
    """It returns empty with `is_initial_leader`, but its peers already belong to a cluster."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            await cluster.agree()
            await cluster.stop(1)
            shutil.rmtree(tmp_path / "node-1")
            await cluster.start(1)
            founder = cluster.nodes[1]
            await _refused(founder)
            with pytest.raises(RefusedError):
                await founder.propose(b"SET a 1", timeout=TIMEOUT)
            leader = await cluster.leader(among={2, 3})
            assert await leader.propose(b"SET b 1", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


def test_nodes_of_two_clusters_do_not_mix(tmp_path: Path) -> None:
    """Node 3 of another cluster uses the address of node 3, and is refused.

    Its settings share no address with its log, so it keeps away from its own cluster too, as a copy would.
    """

    async def play() -> None:
        async with running(tmp_path / "first") as first, running(tmp_path / "second") as second:
            for cluster, name in ((first, b"first"), (second, b"second")):
                await (await cluster.leader()).propose(b"SET whose " + name, timeout=TIMEOUT)
                await cluster.agree()
                await cluster.stop(3)
            leader = await first.leader(among={1, 2})
            assert await leader.query(b"GET whose", timeout=TIMEOUT) == b"first"
            term = term_of(leader)
            await first.start(3, data_dir=str(tmp_path / "second" / "node-3"))
            stray = first.nodes[3]
            await until(lambda: "cluster" in leader.status["warnings"].get("refused-by-3", ""), "the leader is warned")
            with pytest.raises(NotApplied):
                await stray.propose(b"SET by stray", timeout=0.5)
            assert await leader.query(b"GET by", timeout=TIMEOUT) == b"NOT_FOUND"
            assert await second.nodes[1].query(b"GET by", timeout=TIMEOUT) == b"NOT_FOUND"
            assert term_of(leader) == term
            await first.stop(3)
            with pytest.raises(ConfigError, match="node 3"):
                await OctopiiNode(
                    first.config(1, data_dir=str(tmp_path / "second" / "node-3")), KvStateMachine()
                ).start()

    asyncio.run(play())


def test_a_client_never_goes_on_with_another_cluster(tmp_path: Path) -> None:
    """If there is a new cluster at the same addresses, the client gets an error, and its calls are not applied."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1)
        await cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses[1]) as client:
            assert await client.propose(b"SET whose first", timeout=TIMEOUT) == b"OK"
            await cluster.stop()
            shutil.rmtree(tmp_path / "node-1")
            await cluster.start()
            await cluster.leader()
            with pytest.raises(WrongCluster):
                await client.propose(b"SET whose first", timeout=2 * TIMEOUT)
        async with Client(cluster.addresses[1]) as client:
            assert await client.query(b"GET whose", timeout=TIMEOUT) == b"NOT_FOUND"
        await cluster.stop()

    asyncio.run(play())


def test_another_python_is_warned_of(tmp_path: Path) -> None:
    """`status` names a peer with another minor version of Python, until it has been corrected."""

    async def play() -> None:
        cluster = Cluster(tmp_path)
        await cluster.start(1)
        node = cluster.nodes[1]
        host, port = node.address.split(":")
        ours = sys.version_info.minor
        for theirs in (ours + 1, ours):
            hello = Hello(
                kind=ConnectionKind.NODE,
                node_id=2,
                storage_id=b"2" * 16,
                target=1,
                python_minor=theirs,
                incarnation=b"incarnat",
            )
            _, writer = await asyncio.open_connection(host, int(port))
            writer.write(encode_preface(Preface()) + encode_frame(FrameType.HELLO, encode_hello(hello)))
            expected = theirs != ours
            await until(lambda: ("python-2" in node.status["warnings"]) is expected, "the node has compared")  # noqa: B023
            if expected:
                assert f"node 2 Python 3.{theirs}" in node.status["warnings"]["python-2"]
            writer.close()
        await cluster.stop()

    asyncio.run(play())


def test_two_founders_make_one_cluster_or_none(tmp_path: Path) -> None:
    """If two nodes are told to create a cluster, there is never more than one."""

    async def play() -> None:
        cluster = Cluster(tmp_path)
        await cluster.start(1, 2, 3, is_initial_leader=True)

        def settled() -> bool:
            states = [node.status for node in cluster.nodes.values()]
            return all(state["refused"] or state["cluster_id"] or state["warnings"] for state in states)

        await until(settled, "each founder has founded, joined or been refused")

        async def cluster_of(node: OctopiiNode) -> str | None:
            try:
                await node.propose(b"SET by %d" % node.id, timeout=1.5)
            except (NotApplied, OutcomeUnknown, RefusedError):
                return None
            return str(node.status["cluster_id"])

        working = await asyncio.gather(*map(cluster_of, cluster.nodes.values()))
        assert len(set(working) - {None}) <= 1
        await cluster.stop()

    asyncio.run(play())


def test_a_removed_node_that_slept_through_it_is_told_when_it_comes_back(tmp_path: Path) -> None:
    """A node that was removed while it was down is refused, and starts no election."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            victim = next(node.id for node in cluster.nodes.values() if node.id != leader.id)
            await cluster.agree()
            await cluster.stop(victim)
            await leader.remove_node(victim, timeout=TIMEOUT)
            term = term_of(leader)
            await cluster.start(victim)
            assert "removed" in await _refused(cluster.nodes[victim])
            assert await leader.propose(b"SET a 1", timeout=TIMEOUT) == b"OK"
            assert term_of(leader) == term
            assert leader.is_leader

    asyncio.run(play())


def test_a_client_of_an_earlier_cluster_uses_no_session_of_this_one(tmp_path: Path) -> None:
    """The client is connected to an empty node that joins a new cluster at the same addresses."""

    async def play() -> None:
        cluster = Cluster(tmp_path / "old", 2, state_machine=CounterStateMachine)
        await cluster.start()
        follower = ClientLimits(connection=ConnectionSettings(follow_leader=False))
        async with Client([cluster.addresses[2]], limits=follower) as old, Client([cluster.addresses[1]]) as new:
            assert await old.propose("INC old", timeout=TIMEOUT) == b"1"
            await cluster.stop()
            cluster.directory = tmp_path / "new"
            await cluster.start(2)
            await old.query("GET old", consistency="stale", timeout=TIMEOUT)
            late = asyncio.create_task(old.propose("INC old", timeout=5.0))
            await cluster.start(1)
            for number in range(1, 16):
                assert await new.propose("INC new", timeout=TIMEOUT) == b"%d" % number
            with pytest.raises(OctopiiError):
                await late
            assert await new.query("GET new") == b"15"
            assert await new.query("GET old") == b"0"
        await cluster.stop()

    asyncio.run(play())
