"""Goodput against offered load, beside etcd. A full run draws docs/images/overload.svg.

Goodput is the calls per second that are answered within 10 s. Each point has a new cluster with default settings, and
is measured once, because it takes three timeouts.

A caller in Python needs more time for a put than its cluster does. So for puts, the servers share one core with busy
processes, and the caller has the other cores.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from bench import curves, measure, octopii_cluster
from bench.measure import Effort, Row
from bench.peers import etcd

T = TypeVar("T")

SECONDS = 30.0
BUSY_PROCESSES = 4
BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"

RATES = {"commands": (20, 50, 125, 250), "puts": (2_000, 4_000, 8_000)}
TITLES = {"commands": "commands of 40 ms", "puts": "puts on a slow host"}


def rows(effort: Effort) -> Iterator[Row]:
    """A row for each kind of call and each rate."""
    plots: dict[str, dict[str, list[curves.Point]]] = {}
    for call, rates in RATES.items():
        systems: dict[str, Callable[[int, float], curves.Point]] = {"octopii": partial(_octopii, call)}
        if call == "puts" and effort.peers and etcd.program() is not None:
            systems["etcd"] = _etcd
        points = plots[TITLES[call]] = {name: [] for name in systems}
        for rate in rates[: effort.count(len(rates))]:
            for name, system in systems.items():
                measure.wait_for_turn()
                points[name].append(system(rate, SECONDS * effort.share))
            offered = ", ".join(f"{name} {each[-1].offered:,.0f}" for name, each in points.items())
            yield Row(
                title=f"goodput of {TITLES[call]}, at {rate:,} per second",
                unit="calls/s",
                figures={name: [each[-1].goodput] for name, each in points.items()},
                note=f"The callers have managed to offer: {offered}.",
            )
    if effort.share == 1 and effort.peers:
        curves.draw_goodput(plots, "overload.svg")


@contextlib.contextmanager
def _on_slow_host(servers: contextlib.AbstractContextManager[T]) -> Iterator[T]:
    """Start servers on one busy core. Processes that the block starts get the other cores."""
    cores = os.sched_getaffinity(0)
    slow = {min(cores)}
    with contextlib.ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, slow)
        started = stack.enter_context(servers)
        for _ in range(BUSY_PROCESSES):
            busy = stack.enter_context(subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())]))
            stack.callback(busy.kill)
        os.sched_setaffinity(0, cores - slow or cores)
        yield started


def _octopii(call: str, rate: int, seconds: float) -> curves.Point:
    servers = octopii_cluster.serving("--state-machine=bench.open_load:Costly")
    with _on_slow_host(servers) if call == "puts" else servers as (leader, _):
        return _offer(call, leader, rate, seconds)


def _etcd(rate: int, seconds: float) -> curves.Point:
    with _on_slow_host(etcd.running()) as leader:
        return _offer("etcd", leader, rate, seconds)


def _offer(call: str, address: str, rate: int, seconds: float) -> curves.Point:
    command = [sys.executable, "-m", "bench.open_load", call, address, str(rate), str(seconds)]
    return curves.Point(**json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout))
