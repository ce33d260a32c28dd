"""Calls by `Client`s in other processes, compared with other clusters.

Three nodes with fdatasync, 100 B SETs, two client processes, 256 calls in flight.
"""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from bench import measure, octopii_cluster
from bench.measure import Contestant, Effort, Row
from bench.peers import etcd

IN_FLIGHT = 256
PROCESSES = 2

_FULL = 200_000
_FULL_ETCD = 25_000


def rows(effort: Effort) -> Iterator[Row]:
    """One row. PySyncObj's calls come from its leader's own process: it has no clients. It syncs nothing."""

    def clients(command: list[str], full: int) -> Contestant:
        def rate() -> float:
            results = run_clients(command, in_flight=IN_FLIGHT, count=effort.count(full), processes=PROCESSES)
            return sum(float(result["rate"]) for result in results)

        return rate

    with contextlib.ExitStack() as stack:
        contestants: dict[str, Contestant] = {}
        for name, settings in octopii_cluster.variants(effort).items():
            cluster = stack.enter_context(octopii_cluster.running(settings=settings))
            contestants[f"{name}, {PROCESSES} client processes"] = octopii_rate(cluster, effort.count(_FULL))

        def pysyncobj(tick: str) -> Contestant:
            arguments = ("--in-flight", str(IN_FLIGHT), "--tick", tick)
            return lambda: float(octopii_cluster.run_module("bench.peers.pysyncobj_cluster", *arguments)[0]["rate"])

        if effort.peers:
            contestants["PySyncObj 0.3.17, no fsync"] = pysyncobj("0.05")
            contestants["PySyncObj, tick of 1 ms"] = pysyncobj("0.001")
        if effort.peers and (program := etcd.program()) is not None:
            command = [str(program), "put", stack.enter_context(etcd.running())]
            contestants[etcd.NAME] = clients(command, _FULL_ETCD)
        figures = measure.take_turns(contestants, rounds=effort.rounds)
    yield Row(
        title=f"Clients in other processes, {IN_FLIGHT} in flight",
        unit="calls/s",
        figures=figures,
        note="PySyncObj syncs nothing; its calls come from the leader's own process. etcd is called by 2 processes "
        "of its Go client, if Go can build it.",
    )


def run_clients(command: list[str], *, in_flight: int, count: int, processes: int) -> list[dict[str, Any]]:
    """Run client processes at the same time; they share the calls. Returns their results."""
    arguments = [str(in_flight // processes), str(max(count // processes, in_flight))]
    return run_together([*command, *arguments], processes)


def run_together(command: list[str], processes: int) -> list[dict[str, Any]]:
    """Start processes, let them begin when all are ready, and return their results."""
    clients = [
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=measure.WORK.parent.parent,
        )
        for _ in range(processes)
    ]
    try:
        for client in clients:
            assert client.stdout is not None
            assert client.stdout.readline() == "ready\n", "a client could not call"
        for client in clients:
            print("go", file=client.stdin, flush=True)
        return [json.loads(client.communicate(timeout=120)[0]) for client in clients]
    finally:
        for client in clients:
            client.kill()
            client.communicate()


def octopii_rate(cluster: octopii_cluster.Cluster, count: int, *certificates: str) -> measure.Contestant:
    """Return what measures the rate of a cluster, with `count` calls of each client."""
    command = [sys.executable, "-m", "bench.octopii_clients", *certificates, ",".join(cluster.addresses)]

    def rate() -> float:
        results = run_clients(command, in_flight=IN_FLIGHT, count=count, processes=PROCESSES)
        return sum(float(result["rate"]) for result in results)

    return rate
