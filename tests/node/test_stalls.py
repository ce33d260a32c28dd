"""Slow commands and a blocked program cause no election, and heartbeats continue."""

import asyncio
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from octopii import ApplyFailed, Client, CommandError, OctopiiNode, StateMachine
from octopii.client.core.limits import ClientLimits
from octopii.machines import KvStateMachine
from tests.node.cluster import TIMEOUT, Cluster, running, term_of
from tests.node.heartbeats import Heartbeats
from tests.node.internals import node_driver
from tests.support.waiting import until

pytestmark = pytest.mark.integration

ELECTION_TIMEOUT = 1.0
HEARTBEAT = 0.1

MIB = 1 << 20


class Slow(KvStateMachine):
    """A state machine whose `apply` can sleep."""

    def apply(self, command: bytes) -> bytes:
        """Sleep on "SLEEP <seconds>"."""
        if command.startswith(b"SLEEP "):
            time.sleep(float(command[6:]))
            return b"slept"
        return super().apply(command)


class Large(KvStateMachine):
    """A state machine with a snapshot of many chunks, each of which takes some time."""

    chunks = 40
    chunk_bytes = 256 << 10
    chunk_seconds = 0.05

    def __init__(self) -> None:
        super().__init__()
        self.snapshots = 0

    def snapshot(self) -> Iterator[bytes]:  # type: ignore[override]
        """Return 10 MiB in 2 s, on the apply thread."""
        for number in range(self.chunks):
            time.sleep(self.chunk_seconds)
            yield bytes([number % 256]) * self.chunk_bytes
        self.snapshots += 1

    def restore(self, data: memoryview) -> None:
        """Restore nothing."""
        assert len(data) == self.chunks * self.chunk_bytes


async def _watched(cluster: Cluster) -> tuple[OctopiiNode, int, list[Heartbeats]]:
    leader = await cluster.leader()
    await cluster.agree()
    followers = [node for node in cluster.nodes.values() if node.id != leader.id]
    return leader, term_of(leader), [Heartbeats(node) for node in followers]


def _calm(cluster: Cluster, leader: OctopiiNode, term: int, heartbeats: list[Heartbeats]) -> None:
    """Check that there was no election, and that no follower nearly started one."""
    assert leader.is_leader
    assert {term_of(node) for node in cluster.nodes.values()} == {term}
    for heard in heartbeats:
        assert heard.count > 5
        assert heard.longest < ELECTION_TIMEOUT


def test_an_apply_of_two_seconds_causes_no_election(tmp_path: Path) -> None:
    """While `apply` sleeps for 2 s on every replica, the term stays. This call and later ones succeed."""

    async def play() -> None:
        async with running(
            tmp_path, state_machine=Slow, election_timeout=ELECTION_TIMEOUT, heartbeat_interval=HEARTBEAT
        ) as cluster:
            leader, term, heartbeats = await _watched(cluster)
            slow = asyncio.create_task(leader.propose(b"SLEEP 2", timeout=TIMEOUT))
            behind = [asyncio.create_task(leader.propose(b"SET n %d" % n, timeout=TIMEOUT)) for n in range(100)]
            assert await slow == b"slept"
            assert await asyncio.gather(*behind) == [b"OK"] * 100
            _calm(cluster, leader, term, heartbeats)

    asyncio.run(play())


async def _snapshots_on_all_nodes(directory: Path, state_machine: type[Large], seconds: float) -> None:
    """Take a snapshot on every node at the same time, while there are calls."""
    async with running(
        directory,
        state_machine=state_machine,
        election_timeout=ELECTION_TIMEOUT,
        heartbeat_interval=HEARTBEAT,
        call_timeout=seconds,
    ) as cluster:
        leader, term, heartbeats = await _watched(cluster)
        nodes = list(cluster.nodes.values())
        began = time.monotonic()
        taking = [asyncio.create_task(node.force_snapshot(timeout=seconds)) for node in nodes]
        # A follower that applied a call first would postpone its snapshot until the leader has confirmed the result.
        await until(lambda: all(node_driver(node).replica.snapshots.snapshotter.is_running for node in nodes))
        calls = [asyncio.create_task(leader.propose(b"SET n %d" % n, timeout=seconds)) for n in range(100)]
        assert all(index > 0 for index in await asyncio.gather(*taking))
        took = time.monotonic() - began
        assert await asyncio.gather(*calls) == [b"OK"] * 100
        assert all(
            node.status["snapshot"]["bytes"] >= state_machine.chunks * state_machine.chunk_bytes for node in nodes
        )
        silence = max(heard.longest for heard in heartbeats)
        print(
            f"three snapshots of {state_machine.chunks * state_machine.chunk_bytes:,} bytes in {took:.1f} s; ", end=""
        )
        print(f"longest silence of the leader {silence:.3f} s, heartbeats every {HEARTBEAT} s")
        _calm(cluster, leader, term, heartbeats)


def test_a_snapshot_in_chunks_causes_no_election(tmp_path: Path) -> None:
    """All nodes take a snapshot of 10 MiB in 2 s. The term stays, and calls succeed."""
    asyncio.run(_snapshots_on_all_nodes(tmp_path, Large, TIMEOUT))


class Huge(Large):
    """A state machine with a snapshot of 1 GiB, which is written as fast as possible."""

    chunks = 1024
    chunk_bytes = MIB
    chunk_seconds = 0.0


@pytest.mark.heavy
def test_a_snapshot_of_a_gibibyte_causes_no_election(tmp_path: Path) -> None:
    """The same with 1 GiB on each of three nodes."""
    asyncio.run(_snapshots_on_all_nodes(tmp_path, Huge, 300.0))


def test_a_program_that_blocks_its_own_loop_keeps_leadership(tmp_path: Path) -> None:
    """The program blocks its event loop for 5 s, and the nodes in it continue."""

    async def play() -> None:
        async with running(tmp_path, election_timeout=ELECTION_TIMEOUT, heartbeat_interval=HEARTBEAT) as cluster:
            leader, term, heartbeats = await _watched(cluster)
            threading.Event().wait(5.0)  # the loop stands still meanwhile
            _calm(cluster, leader, term, heartbeats)
            assert await leader.propose(b"SET after yes", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


class Failing(KvStateMachine):
    """A state machine whose commands fail in all relevant ways."""

    disk_broken: StateMachine | None = None

    def apply(self, command: bytes) -> bytes:
        """Fail as the command says."""
        if command == b"BUG":
            raise ZeroDivisionError("a bug")
        if command == b"LOCAL" and Failing.disk_broken is self:
            raise OSError("this replica's disk")
        return super().apply(command)


def test_a_replica_that_alone_cannot_apply_gives_up_leadership(tmp_path: Path) -> None:
    """If `apply` raises `OSError` on the leader, another node leads. The call succeeds, `status` has the reason."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Failing) as cluster:
            leader = await cluster.leader()
            with pytest.raises(ApplyFailed) as caught:
                await leader.propose(b"BUG", timeout=TIMEOUT)
            assert caught.value.exception == "ZeroDivisionError"
            Failing.disk_broken = cluster.machines[leader.id]
            other = next(node for node in cluster.nodes.values() if node.id != leader.id)
            with pytest.raises(CommandError):  # the others' answer: there is no such command
                await other.propose(b"LOCAL", timeout=TIMEOUT)
            await until(lambda: not leader.is_leader, "the leader transfers leadership")
            assert "OSError" in leader.status["failure"]
            assert await other.propose(b"SET on yes", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


class Hanging(KvStateMachine):
    """A state machine whose `apply` hangs on one node until `goes_on` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.goes_on = threading.Event()
        self.goes_on.set()

    def apply(self, command: bytes) -> bytes:
        """Wait, and apply the command."""
        assert self.goes_on.wait(TIMEOUT)
        return super().apply(command)


def test_a_call_that_hangs_on_the_leader_is_answered_by_another_node(tmp_path: Path) -> None:
    """The leader replicates, but its `apply` hangs. After `request_timeout`, the client uses another node."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Hanging) as cluster:
            leader = await cluster.leader()
            state_machine = cluster.machines[leader.id]
            assert isinstance(state_machine, Hanging)
            async with Client(list(cluster.addresses.values()), limits=ClientLimits(request_timeout=0.5)) as client:
                await client.propose(b"SET a 1", timeout=TIMEOUT)
                state_machine.goes_on.clear()
                try:
                    assert await client.propose(b"SET a 2", timeout=TIMEOUT / 2) == b"OK"
                    assert await client.query(b"GET a", timeout=TIMEOUT / 2) == b"2"
                    assert not state_machine.goes_on.is_set()
                finally:
                    state_machine.goes_on.set()

    asyncio.run(play())


def test_follower_whose_ticks_are_rare_stays_connected(tmp_path, monkeypatch, caplog):
    """It is never silent for two election timeouts, so it has to send a sign of life at each tick."""
    caplog.set_level("DEBUG", "octopii")

    async def play():
        async with running(tmp_path, election_timeout=ELECTION_TIMEOUT, heartbeat_interval=HEARTBEAT) as cluster:
            leader = await cluster.leader()
            follower = next(node for node in cluster.nodes.values() if node is not leader)
            transport = node_driver(follower).transport
            tick, ticks = transport.tick, []

            def tick_rarely():
                if not ticks or time.monotonic() > ticks[-1] + 0.9 * ELECTION_TIMEOUT:
                    ticks.append(time.monotonic())
                    tick()

            monkeypatch.setattr(transport, "tick", tick_rarely)
            await until(lambda: len(ticks) > 10, "the follower ticks", 60)

    asyncio.run(play())
    assert "no sign of life" not in caplog.text
