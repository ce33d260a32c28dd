"""A million dataclasses in one node: the longest wait of a write, and the memory before and after a restart.

One client writes all the time, while the state grows, while records are replaced, and while a snapshot is written. As a
program, this is the embedded node: `python -m bench.large_state ADDRESS DIRECTORY`.
"""

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import octopii
from bench import measure
from bench.bare_cluster import free_ports
from bench.measure import Effort, Row
from octopii import BlockingClient, BlockingNode, Config, TypedStateMachine, command, query

ITEMS = 1_000_000

_STEP = 250  # items that one write stores
_TIMEOUT_SECONDS = 120
_MEBIBYTE = 1 << 20
_PATIENT = octopii.ClientLimits(connection=octopii.ConnectionSettings(silence_timeout=_TIMEOUT_SECONDS))

SERVE = (
    "-m octopii serve --node-id 1 --bind {address} --data-dir {directory} --initial-leader "
    "--state-machine bench.large_state:Stock"
)
_PROGRAMS = {
    "octopii serve": SERVE,
    "embedded, limit_gc_pauses()": "-m bench.large_state {address} {directory}",
}


@dataclass
class Item:
    count: int
    owner: str


class Stock(TypedStateMachine, transactional=True):
    items: dict[str, Item]

    @command
    def store(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.items[f"item {number}"] = Item(number, f"owner {number}")

    @command
    def add(self, number: int) -> None:
        self.items[f"item {number}"].count += 1

    @query
    def count(self, number: int) -> int:
        return self.items[f"item {number}"].count

    @query
    def size(self) -> int:
        return len(self.items)


def rows(effort: Effort) -> Iterator[Row]:
    """The waits by the clock and in CPU time, and the memory. Each program runs once."""
    items = max(effort.count(ITEMS) // _STEP, 1) * _STEP
    found = {name: _measure(program, items) for name, program in _PROGRAMS.items()}

    def row(figure: str, title: str, unit: str, digits: int = 0, note: str = "") -> Row:
        figures = {name: [each[figure]] for name, each in found.items()}
        return Row(title=f"{items:,} dataclasses: {title}", unit=unit, digits=digits, figures=figures, note=note)

    yield row("wait", "longest wait of a write at that size, with a snapshot", "ms")
    yield row("growing", "longest wait of a write on the way there", "ms", note="A dict grows at 699,051 items.")
    yield row("work", "most CPU time of the node during any write", "ms", note="It leaves out waits for a processor.")
    yield row("memory", "memory as commands have built them", "MiB")
    yield row("restored", "highest memory of a restart, relative to that", "times", digits=2)
    yield row("restart", "restart from the snapshot", "s", digits=1)


def _measure(program: str, items: int) -> dict[str, float]:
    waits, works = list[float](), list[float]()
    with measure.scratch_directory() as directory, ThreadPoolExecutor(1) as pool:
        with running(program, directory, address := f"127.0.0.1:{free_ports(1)[0]}") as (pid, client):
            cpu_clock = (~pid << 3) | 2  # what `clock_getcpuclockid` returns on Linux

            def write(method: octopii.Method[..., None], *arguments: int) -> None:
                began, cpu = time.perf_counter(), time.clock_gettime(cpu_clock)
                client.call(method, *arguments)
                waits.append(time.perf_counter() - began)
                works.append(time.clock_gettime(cpu_clock) - cpu)

            client.call(Stock.store, 0, 1)  # waits for the election
            for first in range(0, items, _STEP):
                write(Stock.store, first, _STEP)
            memory, grown = measure.resident_bytes(pid), len(waits)
            for first in range(0, items // 20, _STEP):
                write(Stock.store, first, _STEP)
            snapshot = pool.submit(client.force_snapshot, timeout=_TIMEOUT_SECONDS)
            while not snapshot.done():
                write(Stock.add, len(waits) * 7919 % items)
            snapshot.result()
        began, highest = time.perf_counter(), 0
        with running(program, directory, address) as (pid, client):
            size = pool.submit(client.call, Stock.size.options(timeout=_TIMEOUT_SECONDS))
            while not size.done():
                time.sleep(0.005)
                highest = max(highest, measure.resident_bytes(pid))
            assert size.result() == items
            restart = time.perf_counter() - began
    return {
        "wait": max(waits[grown:]) * 1e3,
        "growing": max(waits[:grown]) * 1e3,
        "work": max(works) * 1e3,
        "memory": memory / _MEBIBYTE,
        "restored": highest / memory,
        "restart": restart,
    }


@contextlib.contextmanager
def running(program: str, directory: str, address: str) -> Iterator[tuple[int, BlockingClient]]:
    """Start a node; yield its process id and a client."""
    arguments = [word.format(address=address, directory=directory) for word in program.split()]
    with subprocess.Popen(
        [sys.executable, *arguments], cwd=measure.WORK.parent.parent, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline(), f"the node has not started; to see why, run: python {' '.join(arguments)}"
            with BlockingClient([address], limits=_PATIENT) as client:
                yield node.pid, client
        finally:
            node.kill()


if __name__ == "__main__":
    octopii.limit_gc_pauses()
    with BlockingNode(Config(node_id=1, bind_addr=sys.argv[1], data_dir=sys.argv[2], is_initial_leader=True), Stock()):
        print("started", flush=True)
        signal.pause()
