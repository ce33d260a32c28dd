"""100 B SETs by callers in the leader's process: three processes with fdatasync, from one call in flight to 1,024.

The other clusters are called in the same way, except for etcd, whose Go client runs in a process of its own. PySyncObj
syncs nothing. A full run also draws `docs/images/calls-in-flight.svg`.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from bench import octopii_cluster
from bench.cluster_clients import run_clients
from bench.curves import draw
from bench.measure import Effort, Row, wait_for_turn
from bench.peers import etcd, hashicorp_raft

IN_FLIGHT = (1, 16, 64, 256, 1024)

BARE = "bare cluster"

_FULL = {1: 2000, 16: 20_000, 64: 50_000, 256: 100_000, 1024: 100_000}
_SLOWER = 10
"""Peers get so many times fewer calls from 64 in flight on, to take about as long."""

Result = dict[str, Any]
Results = dict[str, dict[int, list[Result]]]
"""For each contestant and number of calls in flight, the result of each round."""


def rows(effort: Effort) -> Iterator[Row]:
    """Rate, latency and CPU time for one call, 256 and 1,024 calls in flight."""
    results: Results = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        contestants = _contestants(stack, effort)
        for number in range(effort.rounds + 1):
            for in_flight in IN_FLIGHT:
                # The speed of a shared host drifts, so hashicorp/raft runs right before Octopii.
                order = sorted(contestants, key=lambda name: name != hashicorp_raft.NAME)
                wait_for_turn()
                measured = {name: contestants[name](in_flight) for name in order}
                for name in contestants if number > 0 else ():  # the first round warms up
                    results[name][in_flight].append(measured[name])
    peer = hashicorp_raft.NAME
    missing = [name for name in (peer, etcd.NAME) if effort.peers and name not in results]
    note = f"Without {' and '.join(missing)}: Go is missing, or cannot build the program." if missing else ""
    for in_flight, key, title, unit, scale in (
        (1, "p50", "p50", "ms", 1e3),
        (1, "cpu", "CPU time of the leader", "us", 1e6),
        (256, "rate", "rate", "calls/s", 1.0),
        (256, "p50", "p50", "ms", 1e3),
        (256, "p99", "p99", "ms", 1e3),
        (1024, "rate", "rate", "calls/s", 1.0),
    ):
        figures = {
            name: [result[key] * scale for result in by_number[in_flight]]
            for name, by_number in results.items()
            if key in by_number[in_flight][0]
        }
        title = f"propose, {in_flight:,} in flight on the leader: {title}"
        yield Row(title=title, unit=unit, digits=0 if scale == 1.0 else 2, figures=figures, note=note)
    yield Row(
        title="propose, 256 in flight on the leader: p99 / p50",
        unit="x",
        digits=1,
        figures={name: [each["p99"] / each["p50"] for each in by_number[256]] for name, by_number in results.items()},
    )
    if effort == Effort():
        draw(results, "calls-in-flight.svg")


def _contestants(stack: contextlib.ExitStack, effort: Effort) -> dict[str, Callable[[int], Result]]:
    """Start all clusters that this machine has; each function measures a number of calls in flight."""

    def count(in_flight: int, *, share: int = 1) -> int:
        return max(effort.count(_FULL[in_flight] // (share if in_flight > 16 else 1)) // in_flight, 1) * in_flight

    def octopii(settings: dict[str, str]) -> Callable[[int], Result]:
        cluster = stack.enter_context(octopii_cluster.running(settings=settings))
        return lambda in_flight: cluster.leader().ask("propose", in_flight=in_flight, count=count(in_flight))

    def module(name: str) -> Callable[[int], Result]:
        return lambda in_flight: octopii_cluster.run_module(name, "--in-flight", str(in_flight))[0]

    contestants = {name: octopii(settings) for name, settings in octopii_cluster.variants(effort).items()}
    if not effort.peers:
        return contestants
    contestants[BARE] = module("bench.bare_cluster")
    contestants["PySyncObj 0.3.17, no fsync"] = module("bench.peers.pysyncobj_cluster")
    if hashicorp_raft.program() is not None:
        leader = stack.enter_context(hashicorp_raft.running())
        contestants[hashicorp_raft.NAME] = lambda in_flight: leader.propose(in_flight=in_flight, count=count(in_flight))
    if (program := etcd.program()) is not None:
        command = [str(program), "put", stack.enter_context(etcd.running())]
        contestants[etcd.NAME] = lambda in_flight: run_clients(
            command, in_flight=in_flight, count=count(in_flight, share=_SLOWER), processes=1
        )[0]
    return contestants
