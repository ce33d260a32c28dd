"""Real processes that are killed without warning keep every acknowledged write, exactly once."""

import asyncio
import collections
import json
import signal
import tempfile
from pathlib import Path
from typing import Any

import pytest

from octopii import CallTimeout, Client, NotApplied, OutcomeUnknown
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from tests.node.cluster import TIMEOUT
from tests.support.processes import ProcessCluster, retried, running_processes
from tests.support.waiting import eventually

WRITERS = 64
BEFORE = 300
AFTER = 700
"""Acknowledged calls before the leader is killed, and in all."""


class Writers:
    """Clients that write events with unique names, one after the other, and record the outcomes."""

    def __init__(self, addresses: list[str]) -> None:
        self._addresses = addresses
        self.acknowledged: dict[str, int] = {}
        self.unknown: set[str] = set()
        self.refused: set[str] = set()
        self.stop = False
        self._progress = asyncio.Event()

    async def run(self) -> None:
        """Write until the test stops it."""
        await asyncio.gather(*(self._write(number) for number in range(WRITERS)))

    async def _write(self, number: int) -> None:
        async with Client(self._addresses) as client:
            count = 0
            while not self.stop:
                name = f"{number}-{count}"
                count += 1
                try:
                    self.acknowledged[name] = int(await client.propose(f"LOG\tw\twrite\t{name}", timeout=5.0))
                except OutcomeUnknown:
                    self.unknown.add(name)
                except NotApplied:
                    self.refused.add(name)
                self._progress.set()

    async def until_acknowledged(self, count: int) -> None:
        """Wait for a number of acknowledged writes."""
        async with asyncio.timeout(TIMEOUT):
            while len(self.acknowledged) < count:
                self._progress.clear()
                await self._progress.wait()


async def events(client: Client) -> list[tuple[int, str]]:
    """Return all events as (id, name)."""
    found: list[tuple[int, str]] = []
    while page := json.loads(await client.query(f"QUERY\t{len(found) + 1}\t10000", timeout=TIMEOUT)):
        found += [(event["id"], event["details"]) for event in page]
    return found


def check(writers: Writers, found: list[tuple[int, str]]) -> None:
    """Check that acknowledged events exist once with their id, unknown ones at most once, and refused ones never."""
    times = collections.Counter(name for _, name in found)
    id_of = {name: event_id for event_id, name in found}
    assert {name: times[name] for name in writers.acknowledged if times[name] != 1} == {}
    assert {name: id_of[name] for name in writers.acknowledged} == writers.acknowledged
    assert [name for name in writers.unknown if times[name] > 1] == []
    assert [name for name in writers.refused if name in times] == []
    assert times.keys() <= writers.acknowledged.keys() | writers.unknown


def test_a_killed_leader_loses_and_doubles_nothing(tmp_path: Path) -> None:
    """While 64 clients write, the leader is killed. Every acknowledged event exists exactly once.

    Unknown ones exist at most once, and refused ones never. The killed node returns to the same state as the others.
    """

    async def play() -> None:
        async with running_processes(tmp_path, state_machine="octopii.machines:EventLogStateMachine") as cluster:
            writers = Writers(cluster.all_addresses)
            async with Client(cluster.all_addresses) as client:
                writing = asyncio.create_task(writers.run())
                await writers.until_acknowledged(BEFORE)
                leader = await cluster.leader(client)
                cluster.kill(leader)
                before = len(writers.acknowledged)
                await writers.until_acknowledged(max(AFTER, before + WRITERS))
                await cluster.start(leader)
                writers.stop = True
                await asyncio.wait_for(writing, TIMEOUT)
                check(writers, await events(client))
                states = await cluster.ask_each(b"QUERY\t1\t10000")
                assert len(states) == 3
                assert len(set(states.values())) == 1

    asyncio.run(play())


async def _write_keys(client: Client, name: str, count: int = 20) -> None:
    for number in range(count):
        await retried(client, f"SET {name}-{number} {number}".encode())


async def _check_keys(cluster: ProcessCluster, name: str, count: int = 20) -> None:
    for number in (0, count - 1):
        results = await cluster.ask_each(f"GET {name}-{number}".encode())
        assert set(results.values()) == {b"%d" % number}


@pytest.mark.heavy
@pytest.mark.integration
def test_one_a_majority_and_all_nodes_come_back_from_a_kill(tmp_path: Path) -> None:
    """After one, two and all three nodes were killed, every acknowledged write can be read on every node."""

    async def play() -> None:
        async with running_processes(tmp_path) as cluster, Client(cluster.all_addresses) as client:
            await _write_keys(client, "first")
            for victims in ((3,), (1, 2), (1, 2, 3)):
                cluster.kill(*victims)
                if len(victims) == 1:
                    await _write_keys(client, "meanwhile", 5)
                await cluster.start(*victims)
                await _write_keys(client, f"after-{len(victims)}", 5)
                await _check_keys(cluster, "first")
                await _check_keys(cluster, f"after-{len(victims)}", 5)
            await _check_keys(cluster, "meanwhile", 5)
            await cluster.end()

    asyncio.run(play())


@pytest.mark.integration
def test_reads_at_all_three_levels_from_every_process(tmp_path: Path) -> None:
    """Linearizable and lease reads on every node see a write at once, and stale ones see it soon."""

    async def play() -> None:
        async with running_processes(tmp_path) as cluster, Client(cluster.all_addresses) as client:
            for number in range(10):
                await retried(client, b"SET n %d" % number)
                for level in ("linearizable", "lease"):
                    assert set((await cluster.ask_each(b"GET n", level)).values()) == {b"%d" % number}

            async def seen() -> bool:
                return set((await cluster.ask_each(b"GET n", "stale")).values()) == {b"9"}

            await eventually(seen, "every node has applied the last write")
            await cluster.end()

    asyncio.run(play())


@pytest.mark.integration
def test_without_a_majority_calls_are_refused_and_reads_are_stale_only(tmp_path: Path) -> None:
    """With one of three nodes, writes are not applied, linearizable reads fail, and stale ones succeed."""

    async def play() -> None:
        async with running_processes(tmp_path) as cluster, Client(cluster.all_addresses) as client:
            await retried(client, b"SET n 1")

            async def applied() -> bool:
                return set((await cluster.ask_each(b"GET n", "stale")).values()) == {b"1"}

            await eventually(applied, "all nodes have applied it")
            cluster.kill(1, 2)
            async with Client([cluster.addresses[3]]) as lonely:

                async def leaderless() -> bool:
                    return int((await lonely.node_status(timeout=1.0))["leader"]) == 0

                await eventually(leaderless, "node 3 sees no leader")
                with pytest.raises(NotApplied):
                    await lonely.propose(b"SET n 2", timeout=1.0)
                with pytest.raises((NotApplied, CallTimeout)):
                    await lonely.query(b"GET n", timeout=1.0)
                assert await lonely.query(b"GET n", consistency="stale") == b"1"

    asyncio.run(play())


@pytest.mark.integration
def test_a_frozen_leader_is_left_by_calls_with_short_timeouts(tmp_path: Path) -> None:
    """After SIGSTOP, the kernel still accepts data. Calls change to another node before their timeout."""

    async def play() -> None:
        limits = ClientLimits(request_timeout=1.0, connection=ConnectionSettings(connect_timeout=1.0))
        async with running_processes(tmp_path) as cluster, Client(cluster.all_addresses, limits=limits) as client:
            await retried(client, b"SET n 1")
            leader = await cluster.leader(client)
            cluster.processes[leader].send_signal(signal.SIGSTOP)

            async def served() -> bool:
                return await client.propose(b"SET n 2", timeout=0.5) == b"OK"

            await eventually(served, "the client has found the new leader")

    asyncio.run(play())


@pytest.mark.integration
def test_an_orderly_end_hands_leadership_over(tmp_path: Path) -> None:
    """After SIGTERM, another node leads at once in the next term, and no call fails."""

    async def play() -> None:
        # No call lasts until an election or a repeated request, so only the transfer lets it succeed.
        settings: dict[str, Any] = {"election_timeout": 3 * TIMEOUT, "heartbeat_interval": 0.25}
        limits = ClientLimits(request_timeout=3 * TIMEOUT)
        async with (
            running_processes(tmp_path, **settings) as cluster,
            Client(cluster.all_addresses, limits=limits) as client,
        ):
            await retried(client, b"SET n 0")
            leader = await cluster.leader(client)
            term = (await client.node_status())["term"]
            ending = asyncio.create_task(cluster.end(leader))
            count = 0
            while not ending.done() or count < 20:
                await client.propose(b"SET n %d" % count, timeout=TIMEOUT)
                count += 1
            await ending
            assert (await client.node_status())["term"] == term + 1
            assert await cluster.leader(client) != leader

    asyncio.run(play())


@pytest.mark.parametrize("state", ["in use", "cannot listen"])
@pytest.mark.integration
def test_what_another_process_has_is_not_taken(state: str) -> None:
    """If a port or a directory is in use, the second process exits with the reason, and the first one continues."""

    async def play(directory: Path) -> None:
        async with running_processes(directory, 1) as cluster, Client(cluster.all_addresses) as client:
            await retried(client, b"SET n 1")
            first = cluster.servers.pop(1)
            try:
                if state == "in use":
                    cluster.addresses[1] = "127.0.0.1:0"
                else:
                    cluster.directory = directory / "other"
                    cluster.directory.mkdir()
                with pytest.raises(AssertionError, match=state):
                    await cluster.start(1)
                assert cluster.processes[1].wait(TIMEOUT) != 0
            finally:
                cluster.kill()
                cluster.servers[1] = first
            assert await client.query(b"GET n", timeout=TIMEOUT) == b"1"

    with tempfile.TemporaryDirectory() as name:
        asyncio.run(play(Path(name)))
