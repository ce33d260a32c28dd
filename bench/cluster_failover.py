"""What clients notice when the leader crashes, and when it changes on purpose."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator

import uvloop

from bench import octopii_cluster
from bench.measure import Effort, Row, latencies_as_result
from bench.octopii_node import ELECTION_SECONDS
from octopii import Client, OctopiiError

KILLS = 20

_IN_FLIGHT = 16
_PAUSE_SECONDS = 0.005
_TIMEOUT_SECONDS = 30


def rows(effort: Effort) -> Iterator[Row]:
    """The times after kills of the leader, and the slowest calls during rolling restarts."""
    is_quick = effort.rounds == 1
    with octopii_cluster.running() as cluster:
        times = uvloop.run(_measure_kills(cluster, 2 if is_quick else KILLS))
        slowest, p99, failed = uvloop.run(_measure_restarts(cluster, effort.rounds))
    yield Row(
        title=f"leader killed, election_timeout {ELECTION_SECONDS} s: until writes succeed again",
        unit="s",
        digits=2,
        figures={"octopii": times},
    )
    yield Row(
        title=f"leader transferred, then each node restarted, {_IN_FLIGHT} calls in flight: slowest call",
        unit="ms",
        digits=1,
        figures={"slowest call": slowest, "p99 of the same calls": p99},
    )
    yield Row(
        title="the same: calls that failed",
        unit="calls",
        figures={"octopii": failed},
    )


async def _measure_kills(cluster: octopii_cluster.Cluster, kills: int) -> list[float]:
    loop, times = asyncio.get_running_loop(), []
    async with Client(cluster.addresses) as client:
        await client.propose(b"SET warm up")
        for number in range(kills):
            leader = await loop.run_in_executor(None, cluster.leader)
            await client.propose(b"SET before %d" % number)
            leader.kill()
            start = time.perf_counter()
            await _until_a_write_succeeds(client, start)
            times.append(time.perf_counter() - start)
            cluster.restart(leader)
            await asyncio.to_thread(cluster.wait_until_caught_up)
            await asyncio.sleep(2 * ELECTION_SECONDS)  # the restarted node is a follower that may vote again
    return times


async def _until_a_write_succeeds(client: Client, start: float) -> None:
    while time.perf_counter() - start < _TIMEOUT_SECONDS:
        try:
            await client.propose(b"SET after kill", timeout=ELECTION_SECONDS)
            return
        except OctopiiError:
            await asyncio.sleep(_PAUSE_SECONDS)
    raise AssertionError(f"no write succeeded within {_TIMEOUT_SECONDS} s")


async def _measure_restarts(cluster: octopii_cluster.Cluster, rounds: int) -> tuple[list[float], ...]:
    """Return the slowest call and the 99th percentile in milliseconds, and the number of failed calls, per round."""
    measured: list[tuple[float, float, float]] = []
    async with Client(cluster.addresses) as client:
        for _ in range(rounds):
            changing = asyncio.ensure_future(asyncio.to_thread(_change_leaders, cluster))
            latencies, failed = await _call_until(changing.done, lambda: client.propose(b"SET key value"))
            await changing
            p99 = latencies_as_result(latencies, 1.0, _IN_FLIGHT)["p99"]
            measured.append((1000 * max(latencies), 1000 * p99, failed))
    return tuple(map(list, zip(*measured, strict=True)))


def _change_leaders(cluster: octopii_cluster.Cluster) -> None:
    """Transfer leadership, and then stop and start every node, with time between the steps."""
    cluster.wait_until_caught_up()
    leader = cluster.leader()
    leader.ask("transfer", to=leader.id % len(cluster.nodes) + 1)
    for node in list(cluster.nodes):
        time.sleep(2 * ELECTION_SECONDS)
        node.stop()
        cluster.restart(node)
        cluster.wait_until_caught_up()
    time.sleep(2 * ELECTION_SECONDS)


async def _call_until(is_over: Callable[[], bool], call: Callable[[], Awaitable[bytes]]) -> tuple[list[float], int]:
    """Make calls all the time; return the seconds of each, and how many failed."""
    latencies: list[float] = []
    failed = 0

    async def caller() -> None:
        nonlocal failed
        while not is_over():
            start = time.perf_counter()
            try:
                await call()
            except OctopiiError:
                failed += 1
            latencies.append(time.perf_counter() - start)

    await asyncio.gather(*(caller() for _ in range(_IN_FLIGHT)))
    return latencies, failed
