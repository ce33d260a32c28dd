"""Moves large values between real nodes over links of low bandwidth, for tests and for the benchmark."""

import asyncio
import time
from collections.abc import Awaitable, Mapping
from pathlib import Path

import msgspec

from octopii import OctopiiNode
from tests.node.cluster import TIMEOUT, term_of
from tests.node.slow_link import SlowCluster, behind_links
from tests.support.waiting import until

VALUE_BYTES = 100_000
IN_FLIGHT = 64
ROUND_TRIP_SECONDS = 0.02


class Transfer(msgspec.Struct, frozen=True, kw_only=True):
    """What a transfer has cost. `byte_ratio` is what the busiest link carried, relative to the values."""

    seconds: float
    best_seconds: float
    byte_ratio: float
    elections: int


async def write_large_values(directory: Path, count: int, bandwidth: float, settings: Mapping[str, float]) -> Transfer:
    """Write values through the leader. `bandwidth` is in bytes per second."""
    async with behind_links(directory, **settings) as cluster:
        return await _measure(cluster, _write(await cluster.leader(), count), count, bandwidth)


async def catch_up(
    directory: Path, count: int, bandwidth: float, settings: Mapping[str, float], *, by_snapshot: bool
) -> Transfer:
    """Start a member that has missed some values, and wait until it has applied them."""
    async with behind_links(directory, log_keep_entries=0, **settings) as cluster:
        await cluster.stop(3)
        leader = await cluster.leader()
        await _write(leader, count)
        index = await leader.read_index()
        if by_snapshot:
            await leader.force_snapshot()

        async def start() -> None:
            await cluster.start(3)
            seconds = TIMEOUT + 2 * count * VALUE_BYTES / bandwidth
            await until(lambda: cluster.nodes[3].status["applied_index"] >= index, "node 3 catches up", seconds)

        done = await _measure(cluster, start(), count, bandwidth)
        assert (cluster.nodes[3].status["snapshot"]["index"] >= index) == by_snapshot  # its stop took an earlier one
        return done


async def _write(node: OctopiiNode, count: int) -> None:
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            await node.propose(b"SET %d %s" % (number, b"x" * VALUE_BYTES), timeout=TIMEOUT)

    await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))


async def _measure(cluster: SlowCluster, work: Awaitable[None], count: int, bandwidth: float) -> Transfer:
    term, began = term_of(await cluster.leader()), time.monotonic()
    cluster.set_links(bytes_per_second=bandwidth, round_trip=ROUND_TRIP_SECONDS)
    await work
    return Transfer(
        seconds=time.monotonic() - began,
        best_seconds=count * VALUE_BYTES / bandwidth + ROUND_TRIP_SECONDS,
        byte_ratio=max(link.there.carried_bytes for link in cluster.links.values()) / (count * VALUE_BYTES),
        elections=max(map(term_of, cluster.nodes.values())) - term,
    )
