"""Faults for any process, which the chaos test and the comparison with etcd share."""

import contextlib
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.chaos.sick.delays import Delay, NoEffect
from tests.chaos.sick.syncs import SYNC

SLOW_SYNC_SECONDS = 0.5

RUNNING_SECONDS = 0.04
STOPPED_SECONDS = 0.36
"""A starved process runs for a tenth of the time. Its pauses are too short to cause an election."""


def slow_syncs(directory: Path, process: subprocess.Popen[bytes]) -> contextlib.AbstractContextManager[None]:
    """Delay the syncs of a process that was started with `syncs.prefix(directory)`."""
    return Delay(directory, process.pid, SYNC).on(SLOW_SYNC_SECONDS)


@contextlib.contextmanager
def starved(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Stop and continue a process during the block. Raises `NoEffect` unless the kernel shows most of the stops."""
    is_over = threading.Event()

    def starve() -> list[bool]:
        stops = []
        while not is_over.wait(RUNNING_SECONDS):
            process.send_signal(signal.SIGSTOP)
            is_over.wait(STOPPED_SECONDS)
            stops.append(process.poll() is None and "State:\tT" in Path(f"/proc/{process.pid}/status").read_text())
            process.send_signal(signal.SIGCONT)
        return stops

    with ThreadPoolExecutor(1) as thread:
        starving = thread.submit(starve)
        try:
            yield
        finally:
            is_over.set()
    stops = starving.result()
    if sum(stops) <= len(stops) / 2:
        raise NoEffect(f"the process has stopped {sum(stops)} of {len(stops)} times")
