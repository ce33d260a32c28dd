"""Members are added, removed and moved while calls are in progress."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from octopii import Client, ConfigError, NotApplied, OctopiiNode, OutcomeUnknown, RemovedNode
from octopii.cli.app import app
from octopii.node import add_learner, promote_learner, remove_node
from tests.node.cluster import TIMEOUT, Cluster, free_addresses, running
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration


class Load:
    """Clients that write all the time, and record every acknowledged write."""

    def __init__(self, cluster: Cluster, writers: int = 8) -> None:
        self._cluster = cluster
        self._writers = writers
        self._stop = False
        self.acknowledged: set[bytes] = set()

    async def _write(self, writer: int) -> None:
        for number in itertools.count():
            nodes = list(self._cluster.nodes.values())
            if self._stop:
                return
            key = b"load-%d-%d" % (writer, number)
            with contextlib.suppress(NotApplied, OutcomeUnknown, RemovedNode):
                await nodes[number % len(nodes)].propose(b"SET %s yes" % key, timeout=2.0)
                self.acknowledged.add(key)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator["Load"]:
        """Write while the block runs, and then check all writes."""
        tasks = [asyncio.create_task(self._write(number)) for number in range(self._writers)]
        await until(lambda: len(self.acknowledged) >= self._writers, "the first writes")
        try:
            yield self
            reached = len(self.acknowledged) + 2 * self._writers
            await until(lambda: len(self.acknowledged) >= reached, "writes go on after the change")
        finally:
            self._stop = True
            await asyncio.gather(*tasks)
        leader = await self._cluster.leader()
        results = await asyncio.gather(*(leader.query(b"GET " + key, timeout=TIMEOUT) for key in self.acknowledged))
        assert set(results) == {b"yes"}


def _members(node: OctopiiNode) -> tuple[list[int], list[int]]:
    conf = node.conf_state
    return sorted(conf.voters), sorted(conf.learners)


async def _changed(node: OctopiiNode, *, voters: list[int], learners: list[int]) -> None:
    await until(lambda: _members(node) == (voters, learners), f"{voters} vote, {learners} learn on node {node.id}")


async def _join(cluster: Cluster, node_id: int) -> OctopiiNode:
    """Start an empty node that knows no peers. The cluster connects to it."""
    cluster.add_address(node_id)
    await cluster.start(node_id, peers={}, is_initial_leader=False)
    return cluster.nodes[node_id]


async def _caught_up(asked: OctopiiNode, node_id: int) -> None:
    await eventually(lambda: asked.is_learner_caught_up(node_id, timeout=2.0), f"node {node_id} has caught up")


def test_a_learner_is_added_promoted_and_removed_under_load(tmp_path: Path) -> None:
    """All changes are requested from a follower while writes continue.

    The removed node learns of its removal, refuses calls, and starts no election.
    """

    async def play() -> None:
        async with running(tmp_path) as cluster:
            old = list(cluster.nodes.values())
            leader = await cluster.leader()
            follower = next(node for node in old if node.id != leader.id)
            new = await _join(cluster, 4)
            async with Load(cluster).running():
                await follower.add_learner(4, cluster.addresses[4], timeout=TIMEOUT)
                await _changed(follower, voters=[1, 2, 3], learners=[4])
                await _caught_up(follower, 4)
                progress = await follower.peer_progress(4, timeout=TIMEOUT)
                assert progress["match"] > 0
                await eventually(lambda: _promote(follower, 4), "node 4 is promoted")
                await _changed(new, voters=[1, 2, 3, 4], learners=[])
                assert await new.propose(b"SET from-4 yes", timeout=TIMEOUT) == b"OK"
                await follower.remove_node(4, timeout=TIMEOUT)
                await _changed(follower, voters=[1, 2, 3], learners=[])
            await until(lambda: new.status["refused"] is not None, "node 4 has learnt that it was removed")
            with pytest.raises(RemovedNode):
                await new.propose(b"SET x y", timeout=TIMEOUT)
            terms = {node.id: node.status["term"] for node in old}
            await asyncio.sleep(1.5)  # several election timeouts: a node that still campaigned would show by now
            assert {node.id: node.status["term"] for node in old} == terms
            assert new.status["role"] == "follower"
            with pytest.raises(ConfigError):
                await follower.add_learner(4, cluster.addresses[4], timeout=TIMEOUT)

    asyncio.run(play())


async def _promote(asked: OctopiiNode, node_id: int) -> bool:
    await asked.promote_learner(node_id, timeout=2.0)
    return True


def test_a_cluster_grows_to_five_and_shrinks_to_three(tmp_path: Path) -> None:
    """The commands of operators add two nodes and remove two others, first the leader. No call fails meanwhile."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            first = ",".join(cluster.addresses.values())

            async def member(*arguments: object) -> None:
                words = ["member", arguments[0], "--cluster", first, *arguments[1:]]
                ran = await asyncio.to_thread(CliRunner().invoke, app, [str(word) for word in words])
                assert ran.exit_code == 0, ran.output

            stop = asyncio.Event()
            written = [0] * 4

            async def write(writer: int) -> None:
                async with Client(first.split(",")) as client:
                    while not stop.is_set():
                        await client.propose(b"SET load-%d-%d yes" % (writer, written[writer]), timeout=TIMEOUT)
                        written[writer] += 1

            async with asyncio.TaskGroup() as tasks:
                for number in range(len(written)):
                    tasks.create_task(write(number))
                for node_id in (4, 5):
                    await _join(cluster, node_id)
                    await member("add", node_id, cluster.addresses[node_id])
                leader = await cluster.leader()
                gone = [leader.id, 1 if leader.id != 1 else 2]
                for node_id in gone:
                    await member("leave", node_id)
                await member("leave", gone[0])  # as after an interruption
                stays = next(node for node in cluster.nodes.values() if node.id not in gone)
                await _changed(stays, voters=sorted({1, 2, 3, 4, 5} - set(gone)), learners=[])
                before = min(written)
                await until(lambda: min(written) > before, "writes go on after the change")
                stop.set()
            keys = [b"GET load-%d-%d" % (writer, n) for writer, count in enumerate(written) for n in range(count)]
            assert set(await asyncio.gather(*(stays.query(key, timeout=TIMEOUT) for key in keys))) == {b"yes"}

    asyncio.run(play())


def test_two_of_five_are_replaced_in_one_joint_change(tmp_path: Path) -> None:
    """Nodes 6 and 7 replace 4 and 5 in one change while writes continue."""

    async def play() -> None:
        async with running(tmp_path, 5) as cluster:
            async with Load(cluster).running():
                stays = cluster.nodes[1]
                for node_id in (6, 7):
                    await _join(cluster, node_id)
                both = [add_learner(node_id, cluster.addresses[node_id]) for node_id in (6, 7)]
                await stays.change_membership(both, timeout=TIMEOUT)
                for node_id in (6, 7):
                    await _caught_up(stays, node_id)
                swap = [promote_learner(6), promote_learner(7), remove_node(4), remove_node(5)]

                async def swapped() -> bool:
                    if _members(stays)[0] != [1, 2, 3, 6, 7]:
                        await stays.change_membership(swap, timeout=2.0)
                    return True

                await eventually(swapped, "the change is made")
                for node_id in (1, 2, 3, 6, 7):
                    await _changed(cluster.nodes[node_id], voters=[1, 2, 3, 6, 7], learners=[])
                await cluster.stop(4, 5)
            assert await cluster.nodes[7].propose(b"SET done yes", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


def test_the_leader_can_be_removed(tmp_path: Path) -> None:
    """It removes itself, and the others elect a new leader."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            others = [node for node in cluster.nodes.values() if node.id != leader.id]
            ids = sorted(node.id for node in others)
            with contextlib.suppress(OutcomeUnknown):
                await others[0].remove_node(leader.id, timeout=TIMEOUT)
            for node in others:
                await _changed(node, voters=ids, learners=[])
            assert await others[1].propose(b"SET on yes", timeout=TIMEOUT) == b"OK"
            await until(lambda: leader.status["refused"] is not None, "the old leader has learnt it")

    asyncio.run(play())


def test_a_member_moves_to_another_address(tmp_path: Path) -> None:
    """The other nodes learn the new address from the operator or from the node itself."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            first, second = (node.id for node in cluster.nodes.values() if node.id != leader.id)
            await cluster.stop(first)
            address = cluster.add_address(first)
            await cluster.nodes[second].update_peer_addr(first, address, timeout=TIMEOUT)
            assert leader.status["members"][str(first)]["address"] == address
            await cluster.start(first)
            assert await cluster.nodes[first].propose(b"SET told yes", timeout=TIMEOUT) == b"OK"
            await cluster.stop(second)
            address = cluster.add_address(second)
            await cluster.start(second)
            assert await cluster.nodes[second].propose(b"SET itself yes", timeout=TIMEOUT) == b"OK"
            await until(
                lambda: leader.status["members"][str(second)]["address"] == address, "the log has the new address"
            )

    asyncio.run(play())


def test_all_addresses_change_at_once_after_a_full_stop(tmp_path: Path) -> None:
    """All nodes restart at new addresses, which are in their settings, and the cluster continues."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            await (await cluster.leader()).propose(b"SET before yes", timeout=TIMEOUT)
            await cluster.stop()
            cluster.addresses = dict(enumerate(free_addresses(3), 1))
            await cluster.start()
            leader = await cluster.leader()
            assert await leader.query(b"GET before", timeout=TIMEOUT) == b"yes"
            assert await leader.propose(b"SET after yes", timeout=TIMEOUT) == b"OK"

            def known() -> bool:
                members = leader.status["members"]
                return {int(n): info["address"] for n, info in members.items()} == cluster.addresses

            await until(known, "the log has the new addresses")
            for node in cluster.nodes.values():
                assert await node.query(b"GET after", timeout=TIMEOUT) == b"yes"

    asyncio.run(play())
