"""What the start of `octopii serve` costs, beside a start that needs no restart for the hash seed."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial

from bench.measure import Effort, Row, scratch_directory, take_turns
from tests.cli.processes import invoke
from tests.node.cluster import free_addresses

_SEEDS = {"octopii": "random", "with PYTHONHASHSEED": "7"}
_TLS_OPTIONS = ("--tls-ca=certs/ca.pem", "--tls-cert=certs/node-1.pem", "--tls-key=certs/node-1.key")
_TIMEOUT_SECONDS = 60.0


def rows(effort: Effort) -> Iterator[Row]:
    """The CPU time of a new cluster and of a restart, and how long a single node is away."""
    for title, measure in (
        ("three new nodes on loopback: CPU time until all are ready", _new_cluster),
        ("three new nodes with TLS, of which two restart to join", partial(_new_cluster, uses_tls=True)),
        ("restart of a single node: CPU time until it is ready", lambda seed: _restart(seed)[0]),
        ("restart of a single node: time until it is ready", lambda seed: _restart(seed)[1]),
    ):
        contestants = {name: partial(measure, seed) for name, seed in _SEEDS.items()}
        yield Row(title=title, unit="s", digits=2, figures=take_turns(contestants, rounds=effort.rounds))


def _new_cluster(seed: str, *, uses_tls: bool = False) -> float:
    with scratch_directory() as directory:
        if uses_tls:
            invoke("certs", "init", cwd=directory).check_returncode()
            invoke("certs", "issue", "node-1", "--host", "127.0.0.1", cwd=directory).check_returncode()
        return _start(directory, free_addresses(3), seed, _TLS_OPTIONS if uses_tls else ())[0]


def _restart(seed: str) -> tuple[float, float]:
    addresses = free_addresses(1)
    with scratch_directory() as directory:
        _start(directory, addresses, seed)
        return _start(directory, addresses, seed)


def _start(directory: str, addresses: list[str], seed: str, options: tuple[str, ...] = ()) -> tuple[float, float]:
    """Run nodes until each has reported that it is ready, as to systemd. Returns CPU time and elapsed time."""
    cpu_before = _cpu_seconds_of_children()
    began = time.monotonic()
    with contextlib.ExitStack() as stack:
        notices = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        notices.bind(f"\0octopii-bench-{os.getpid()}")
        notices.settimeout(_TIMEOUT_SECONDS)
        environment = os.environ | {"PYTHONHASHSEED": seed, "NOTIFY_SOCKET": f"@octopii-bench-{os.getpid()}"}
        for address in addresses:
            command = [sys.executable, "-m", "octopii", "serve", "--bind", address, "--members", ",".join(addresses)]
            node = subprocess.Popen(
                [*command, *options],
                cwd=directory,
                env=environment,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            stack.enter_context(node)
            stack.callback(node.kill)

        ready = 0
        while ready < len(addresses):
            ready += b"READY=1" in notices.recv(4096)
        elapsed = time.monotonic() - began
    return _cpu_seconds_of_children() - cpu_before, elapsed


def _cpu_seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system
