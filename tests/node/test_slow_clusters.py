"""Real nodes work with low bandwidth, high latency, slow disks and a wrong clock."""

import asyncio
import time
from pathlib import Path

import pytest

from octopii import BlockingClient
from octopii.node.driver import NodeDriver
from octopii.replica.replica import Replica
from octopii.walrus import SyncTicket
from tests.node.cluster import ELECTION_TIMEOUT, TIMEOUT, running, term_of
from tests.node.slow_link import behind_links
from tests.node.transfers import VALUE_BYTES, catch_up, write_large_values
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration

HOUR_NS = 3600 * 10**9


def test_large_writes_are_sent_once_and_start_no_election(tmp_path: Path) -> None:
    """Heartbeats have a connection of their own. On one connection, they would wait for four election timeouts."""
    done = asyncio.run(write_large_values(tmp_path, 4, VALUE_BYTES / ELECTION_TIMEOUT, {}))
    assert done.elections == 0
    assert 1 < done.byte_ratio < 1.3


def test_a_snapshot_is_sent_once(tmp_path: Path) -> None:
    """Each chunk takes so long that the leader repeats its offer."""
    settings = {"snapshot_chunk_bytes": VALUE_BYTES, "snapshot_window_bytes": VALUE_BYTES}
    done = asyncio.run(catch_up(tmp_path, 2, VALUE_BYTES / (4.6 * ELECTION_TIMEOUT), settings, by_snapshot=True))
    assert done.elections == 0
    assert 1 < done.byte_ratio < 1.3


def test_a_follower_answers_a_query_at_high_latency(tmp_path: Path) -> None:
    """The two round trips take longer than an election timeout."""

    async def main() -> bytes:
        async with behind_links(tmp_path) as cluster:
            cluster.set_links(round_trip=0.6 * ELECTION_TIMEOUT)
            follower = next(node for node in cluster.nodes.values() if not node.is_leader)
            return await follower.query(b"GET ready", timeout=TIMEOUT)

    assert asyncio.run(main()) == b"yes"


def test_a_leader_is_found_although_votes_take_longer_than_the_timeout(tmp_path: Path) -> None:
    """A round trip takes longer than the longest random timeout, which therefore has to grow."""

    async def main() -> bytes:
        async with behind_links(tmp_path, election_timeout=0.2, heartbeat_interval=0.04) as cluster:
            lost = await cluster.leader()
            cluster.set_links(round_trip=0.45)
            cluster.links[lost.id].stall()
            leader = await cluster.leader(among=cluster.nodes.keys() - {lost.id})
            result = await leader.propose(b"SET a 1", timeout=TIMEOUT)
            cluster.links[lost.id].resume()
            return result

    assert asyncio.run(main()) == b"OK"


def test_slow_disks_everywhere_cause_a_warning_and_no_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sync takes longer than two election timeouts."""
    start_sync, delay = NodeDriver._start_sync, 0.0

    def start_late(driver: NodeDriver, ticket: SyncTicket) -> None:
        asyncio.get_running_loop().call_later(delay, start_sync, driver, ticket)

    monkeypatch.setattr(NodeDriver, "_start_sync", start_late)

    async def main() -> None:
        nonlocal delay
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            term = term_of(leader)
            delay = 2.4 * ELECTION_TIMEOUT
            for _ in range(2):
                await leader.propose(b"SET a 1", timeout=TIMEOUT)
            delay = 0.0
            assert term_of(leader) == term
            assert "check the disk" in leader.status["warnings"]["slow-disk"]

    asyncio.run(main())


def test_a_wall_clock_that_jumps_changes_neither_leases_nor_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader's clock is an hour ahead for a while. A lease survives that, and ends when its client has gone."""
    tick, ahead = Replica.tick, set[int]()

    def tick_ahead(replica: Replica, now: float, wall: int) -> None:
        tick(replica, now, wall + HOUR_NS * (replica.node.config.node_id in ahead))

    monkeypatch.setattr(Replica, "tick", tick_ahead)

    async def main() -> None:
        async with running(tmp_path) as cluster:
            leader = await cluster.leader()
            term = term_of(leader)
            with BlockingClient(list(cluster.addresses.values()), timeout=TIMEOUT) as owner:
                lease = await asyncio.to_thread(owner.lease(ttl=10 * ELECTION_TIMEOUT).__enter__)
                await asyncio.to_thread(owner.kv.put, "alive", "", lease=lease)
            ahead.add(leader.id)
            await until(lambda: "clock" in leader.status["warnings"], "the leader warns of its clock")
            await leader.propose(b"SET a 1", timeout=TIMEOUT)
            assert leader.status["applied_time"] < time.time() + 60
            assert await leader.kv.get("alive") is not None
            ahead.clear()

            async def has_ended() -> bool:
                return await leader.kv.get("alive") is None

            await eventually(has_ended, "the lease ends")
            assert term_of(leader) == term

    asyncio.run(main())
