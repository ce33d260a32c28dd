"""What web applications do: many clients with one call each, on three `octopii serve` and on three members of etcd.

Both sync before they reply, and both are called at their leader, from Python. Reads are linearizable.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import NamedTuple

from bench import bare_cluster, measure, octopii_cluster
from bench.cluster_clients import run_together
from bench.measure import Contestant, Effort, Row
from bench.peers import etcd

SECONDS = 1.5

_ASYNC = {"octopii": "octopii", "etcd, aetcd": "aetcd", "etcd, etcd-client-py": "etcd_client_py"}
_PUTS = {**_ASYNC, "bare cluster": "bare"}
_SHARED = {"octopii, all on one client": "octopii_shared"}
_BLOCKING = {"octopii": "octopii_blocking", "etcd, gRPC stub": "etcd_blocking"}
_HTTP = {"octopii": "octopii_http", "etcd, gateway": "etcd_http"}


class Load(NamedTuple):
    """A row. `libraries` has the function of `bench.callers` for each contestant; `callers` are those of a process."""

    title: str
    libraries: dict[str, str]
    call: str
    callers: int = 1
    processes: int = 1


LOADS = (
    Load("put, 64 separate clients in one process", _PUTS | _SHARED, "put", callers=64),
    Load("put, 16 processes with a blocking client each", _BLOCKING, "put", processes=16),
    Load("put, one at a time", _PUTS, "put"),
    Load("put, one at a time, blocking", _BLOCKING, "put"),
    Load("take and release a free lock, one at a time", _ASYNC, "lock"),
    Load("HTTP put, 32 connections", _HTTP, "put", callers=32),
    Load("HTTP get, 32 connections", _HTTP, "get", callers=32),
)


def rows(effort: Effort, loads: tuple[Load, ...] = LOADS) -> Iterator[Row]:
    """One row for each load."""
    with contextlib.ExitStack() as stack:
        addresses: dict[str, str] = {}
        addresses["octopii"], addresses["octopii_http"] = stack.enter_context(octopii_cluster.serving())
        addresses["octopii_blocking"] = addresses["octopii_shared"] = addresses["octopii"]
        if effort.peers:
            addresses["bare"] = stack.enter_context(bare_cluster.serving())
        peer = stack.enter_context(etcd.running()) if effort.peers and etcd.program() is not None else ""
        note = etcd.NAME if peer else "Without etcd: Go is missing, or cannot build it." if effort.peers else ""

        def contestant(load: Load, library: str) -> Contestant:
            arguments = [library, load.call, addresses.get(library, peer), load.callers, SECONDS * effort.share]
            command = [sys.executable, "-m", "bench.callers", *map(str, arguments)]
            return lambda: sum(float(result["rate"]) for result in run_together(command, load.processes))

        for load in loads:
            contestants = {
                name: contestant(load, library)
                for name, library in load.libraries.items()
                if peer or library in addresses
            }
            figures = measure.take_turns(contestants, rounds=effort.rounds)
            yield Row(title=load.title, unit="calls/s", figures=figures, note=note)
