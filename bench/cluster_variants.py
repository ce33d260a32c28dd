"""What five nodes, typed commands and large values cost: SETs by callers in the leader's process, with fdatasync."""

import os
import socket
import threading
from collections.abc import Iterator

from bench import measure, octopii_cluster
from bench.measure import Contestant, Effort, Row

IN_FLIGHT = 256

_FULL = 50_000
_FULL_BYTES = 32 << 20
_CHUNK = bytes(1 << 20)


def rows(effort: Effort) -> Iterator[Row]:
    """One row of calls per second, and one of bytes per second for each size of value."""
    count = effort.count(_FULL)
    with octopii_cluster.running() as three:
        with octopii_cluster.running(size=5) as five, octopii_cluster.running(typed=True) as typed:
            contestants = {
                "three nodes": _calls(three, "propose", count),
                "five nodes": _calls(five, "propose", count),
                "typed: change a dataclass": _calls(typed, "call", count, name="change"),
                "typed: store a new dataclass": _calls(typed, "call", count, name="store"),
                "typed: set a value in a dict": _calls(typed, "call", count, name="set"),
            }
            figures = measure.take_turns(contestants, rounds=effort.rounds)
        yield Row(
            title=f"propose, 100 B, {IN_FLIGHT} in flight",
            unit="calls/s",
            figures=figures,
        )
        for size in (1000, 64_000):
            yield _large_values(three, size, effort)


def _calls(cluster: octopii_cluster.Cluster, do: str, count: int, **arguments: int | str) -> Contestant:
    count = max(count, IN_FLIGHT)
    return lambda: float(cluster.leader().ask(do, in_flight=IN_FLIGHT, count=count, **arguments)["rate"])


def _large_values(cluster: octopii_cluster.Cluster, size: int, effort: Effort) -> Row:
    total = effort.count(_FULL_BYTES)
    calls, chunks = _calls(cluster, "propose", total // size, size=size), max(1, total // len(_CHUNK))
    contestants = {
        "octopii": lambda: calls() * size / 1e6,
        "the disk, for three copies": lambda: _disk_rate(chunks) / 3e6,
        "loopback, for two copies": lambda: _loopback_rate(chunks) / 2e6,
    }
    figures = measure.take_turns(contestants, rounds=effort.rounds)
    return Row(title=f"propose, values of {size // 1000} KB, {IN_FLIGHT} in flight", unit="MB/s", figures=figures)


def _disk_rate(chunks: int) -> float:
    """Bytes per second that one file takes, with an fdatasync for each chunk."""
    with measure.scratch_directory() as directory, open(f"{directory}/file", "wb", buffering=0) as file:

        def write() -> None:
            for _ in range(chunks):
                file.write(_CHUNK)
                os.fdatasync(file.fileno())

        return measure.rate(chunks * len(_CHUNK), write)


def _loopback_rate(chunks: int) -> float:
    """Bytes per second over one TCP connection between two threads."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        sending, buffer = threading.Thread(target=sender.sendall, args=(_CHUNK * chunks,)), bytearray(_CHUNK)

        def transfer() -> None:
            sending.start()
            for _ in range(chunks):
                receiver.recv_into(buffer, 0, socket.MSG_WAITALL)
            sending.join()

        return measure.rate(chunks * len(_CHUNK), transfer)
