"""Measuring: contestants take turns, and every result is a median with a reference beside it.

Hosts that run benchmarks are often small and noisy, and share their disks. So results are never compared with those of
another day. All contestants of a row run one after the other, in several rounds. The ratio of two contestants is the
quotient of their medians. The lowest and the highest ratio within one round show how far it can be trusted.
"""

import contextlib
import gc
import os
import re
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

WORK = Path(__file__).resolve().parent / ".work"

TURNS_VARIABLE = "BENCH_TURNS_FD"
"""Names a socket to `bench.releases`, if that runs this process in turns with another one."""

Contestant = Callable[[], float]
"""Does the work once and returns a rate (per second) or a time (seconds)."""


@dataclass(frozen=True, kw_only=True)
class Effort:
    """How much to do: `share` scales every count, and `peers` says whether other clusters take part."""

    rounds: int = 5
    share: float = 1.0
    peers: bool = True

    def count(self, full: int) -> int:
        """`full` scaled, and at least 1."""
        return max(1, int(full * self.share))


@dataclass(frozen=True, kw_only=True)
class Row:
    """What one benchmark measured: figures by contestant in `unit`."""

    title: str
    unit: str
    figures: Mapping[str, list[float]]
    note: str = ""
    digits: int = 0

    def median(self, contestant: str) -> float:
        """The median over the rounds."""
        return statistics.median(self.figures[contestant])

    def ratio(self, first: str, second: str) -> str:
        """The quotient of the medians, with the range of the rounds' ratios; empty where the second has a 0."""
        if first == second or not all(self.figures[second]):
            return ""
        rounds = [ours / other for ours, other in zip(self.figures[first], self.figures[second], strict=True)]
        return f"{self.median(first) / self.median(second):.2f} ({min(rounds):.2f} - {max(rounds):.2f})"


def wait_for_turn() -> None:
    """Call this before each measurement. In a comparison of two commits, the other side runs meanwhile."""
    if descriptor := int(os.environ.get(TURNS_VARIABLE, 0)):
        os.write(descriptor, b".")
        os.read(descriptor, 1)


def take_turns(contestants: Mapping[str, Contestant], *, rounds: int = 5) -> dict[str, list[float]]:
    """Run every contestant once unmeasured and then `rounds` times, in turns; returns the figures of each."""
    for contestant in contestants.values():
        contestant()
    figures: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(rounds):
        for name, contestant in contestants.items():
            gc.collect()
            wait_for_turn()
            figures[name].append(contestant())
    return figures


def rate(count: int, work: Callable[[], object]) -> float:
    """How many of `count` things `work` does in a second."""
    start = time.perf_counter()
    work()
    return count / (time.perf_counter() - start)


def latencies_as_result(latencies: list[float], took: float, in_flight: int) -> dict[str, float]:
    """Calls per second over all, and the middle and the late ones in seconds."""
    latencies.sort()
    p50, p99 = (latencies[int(len(latencies) * quantile)] for quantile in (0.5, 0.99))
    return {"in_flight": in_flight, "rate": len(latencies) / took, "p50": p50, "p99": p99}


def resident_bytes(process: int | str = "self") -> int:
    """Memory of a process without the pages of files, such as the log, which the system may take back."""
    with open(f"/proc/{process}/status", encoding="ascii") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) * 1024


@contextlib.contextmanager
def scratch_directory() -> Iterator[str]:
    """An empty directory on the disk that the project lies on (never a memory file system), removed afterwards."""
    WORK.mkdir(exist_ok=True)
    directory = tempfile.mkdtemp(dir=WORK)
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def subfolder(directory: str, name: str) -> str:
    """A new directory inside `directory`, with a name that any file system takes."""
    path = Path(directory) / re.sub(r"[^a-z0-9]+", "-", name.lower())
    path.mkdir()
    return str(path)
