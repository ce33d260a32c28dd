"""A follower that lags behind the trimmed log gets a snapshot, on a separate connection."""

import asyncio
import itertools
from pathlib import Path

import pytest

from octopii import ConfigError, OctopiiNode
from octopii.config import MIB
from octopii.machines import KvStateMachine
from octopii.node.peers import PeerConnection
from octopii.wire.handshake import ConnectionKind
from octopii.wire.peer_messages import SnapshotChunk
from octopii.wire.peers import NodeMessage
from tests.node.cluster import TIMEOUT, Cluster, running, term_of
from tests.node.heartbeats import Heartbeats
from tests.support.waiting import until

VALUE_BYTES = 64 << 10

FEW_IN_THE_LOG = {"log_keep_entries": 5, "max_command_bytes": 2 * VALUE_BYTES, "max_batch_bytes": 2 * VALUE_BYTES}
"""Settings under which every large command is an entry of its own, and the log is soon trimmed."""


async def _fill(leader: OctopiiNode, size: int) -> None:
    """Write this many bytes, with a new key for each part."""
    value = bytes(VALUE_BYTES - 1).replace(b"\0", b"v")
    slots = asyncio.Semaphore(16)

    async def write(number: int) -> None:
        async with slots:
            await leader.propose(b"SET fill-%d %d%s" % (number, number % 10, value), timeout=60.0)

    await asyncio.gather(*(write(number) for number in range(size // VALUE_BYTES)))


async def _write_until(leader: OctopiiNode, stop: asyncio.Event) -> int:
    """Write small commands one after the other."""
    for number in itertools.count():
        if stop.is_set():
            return number
        await leader.propose(b"SET meanwhile %d" % number, timeout=TIMEOUT)
    raise AssertionError


async def _leave_behind(cluster: Cluster, size: int) -> tuple[OctopiiNode, int]:
    """Stop a follower, write, and trim the log. Returns the leader and the id of the follower."""
    leader = await cluster.leader()
    late = next(node.id for node in cluster.nodes.values() if node.id != leader.id)
    await cluster.agree()
    last = cluster.nodes[late].status["last_index"]
    await cluster.stop(late)
    await _fill(leader, size)
    await leader.force_snapshot(timeout=60.0)
    status = leader.status
    assert status["first_index"] > last + 1, "the log does not reach the follower any more"
    assert status["snapshot"]["bytes"] >= size
    return leader, late


async def _catch_up(directory: Path, size: int) -> None:
    async with running(directory, election_timeout=1.0, heartbeat_interval=0.1, **FEW_IN_THE_LOG) as cluster:
        leader, late = await _leave_behind(cluster, size)
        term = term_of(leader)
        stays = next(node for node in cluster.nodes.values() if node.id != leader.id)
        heard = Heartbeats(stays)
        stop = asyncio.Event()
        writing = asyncio.create_task(_write_until(leader, stop))
        await cluster.start(late)
        back = cluster.nodes[late]
        await until(lambda: back.status["snapshot"]["bytes"] >= size, "the snapshot is there", 120.0)
        await until(
            lambda: back.status["applied_index"] >= leader.status["commit_index"] - 50, "the rest is, too", 60.0
        )
        stop.set()
        count = await writing
        assert count > 0
        assert await back.query(b"GET meanwhile", timeout=TIMEOUT) == b"%d" % (count - 1)
        assert await back.query(b"GET fill-0", consistency="stale") == b"0" + b"v" * (VALUE_BYTES - 1)
        assert {term_of(node) for node in cluster.nodes.values()} == {term}
        assert leader.is_leader
        assert heard.longest < 1.0
        await cluster.stop(late)
        await cluster.start(late)
        assert await cluster.nodes[late].query(b"GET meanwhile", timeout=TIMEOUT) == b"%d" % (count - 1)


@pytest.mark.slow
def test_a_follower_behind_the_log_catches_up_while_writes_go_on(tmp_path: Path) -> None:
    """While it gets a snapshot of 2 MiB, writes and heartbeats continue, and there is no election."""
    asyncio.run(_catch_up(tmp_path, 2 * MIB))


@pytest.mark.heavy
def test_a_large_snapshot_is_sent_like_a_small_one(tmp_path: Path) -> None:
    """The same with 200 MiB."""
    asyncio.run(_catch_up(tmp_path, 200 * MIB))


@pytest.mark.slow
def test_a_transfer_that_breaks_goes_on_where_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Although the connection breaks again and again, the follower gets the whole snapshot."""
    send, cuts, chunks = PeerConnection.send, 0, 0

    def send_and_cut(peer: PeerConnection, kind: ConnectionKind, messages: list[NodeMessage]) -> None:
        nonlocal cuts, chunks
        send(peer, kind, messages)
        if sent := sum(isinstance(message, SnapshotChunk) for message in messages):
            chunks += sent
            if chunks >= 20 and cuts < 5:
                peer._connections[ConnectionKind.DATA].abort()
                chunks = 0
                cuts += 1

    async def play() -> None:
        settings = FEW_IN_THE_LOG | {"snapshot_chunk_bytes": 16 << 10, "snapshot_window_bytes": 32 << 10}
        async with running(tmp_path, **settings) as cluster:
            _, late = await _leave_behind(cluster, 2 * MIB)
            monkeypatch.setattr(PeerConnection, "send", send_and_cut)
            await cluster.start(late)
            back = cluster.nodes[late]
            await until(lambda: back.status["snapshot"]["bytes"] >= 2 * MIB, "the snapshot is there", 60.0)
            assert cuts == 5
            assert await back.query(b"GET fill-3", timeout=TIMEOUT) == b"3" + b"v" * (VALUE_BYTES - 1)

    asyncio.run(play())


@pytest.mark.slow
def test_a_snapshot_can_be_taken_and_sent_by_hand(tmp_path: Path) -> None:
    """`force_snapshot` is for the node that is called, and `force_snapshot_to_peer` works on every node."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            await cluster.agree()
            leader = await cluster.leader()
            first, second = (node for node in cluster.nodes.values() if node.id != leader.id)
            index = await first.force_snapshot(timeout=TIMEOUT)
            assert first.status["snapshot"]["index"] == index
            assert leader.status["snapshot"]["index"] == second.status["snapshot"]["index"] == 0
            index = await leader.force_snapshot(timeout=TIMEOUT)
            await first.force_snapshot_to_peer(second.id, timeout=TIMEOUT)
            assert await leader.propose(b"SET after yes", timeout=TIMEOUT) == b"OK"
            assert await second.query(b"GET after", timeout=TIMEOUT) == b"yes"

    asyncio.run(play())


class Picky(KvStateMachine):
    """A state machine that cannot restore its snapshot."""

    def restore(self, data: memoryview) -> None:
        """Raise an error."""
        raise ValueError("written by another machine")


Picky.__name__ = KvStateMachine.__name__  # another version of the same class, as far as a node can tell


def test_a_node_whose_machine_does_not_take_its_snapshot_refuses_to_start(tmp_path: Path) -> None:
    """The error names the snapshot and the reason. The correct state machine can then use the same directory."""

    def newest_index() -> int:
        return max(int(path.name.split("-")[1]) for path in tmp_path.glob("*/snapshot-*"))

    async def body() -> None:
        async with running(tmp_path, 1) as cluster:
            (node,) = cluster.nodes.values()
            await node.propose(b"SET a 1", timeout=TIMEOUT)
            await cluster.stop(node.id)
            index = newest_index()
            with pytest.raises(ConfigError, match=f"entry {index}.*ValueError: written by another machine"):
                await OctopiiNode(cluster.config(node.id), Picky()).start()
            await cluster.start(node.id)
            assert await cluster.nodes[node.id].query(b"GET a", timeout=TIMEOUT) == b"1"

    asyncio.run(body())
