"""Measures how much of its disk a node uses, as `du` does.

That needs a thread of its own. A state machine may keep any number of files, and after each system call a thread waits
for the interpreter lock again, so even a few files would hold up the thread of a busy node.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator

MIN_PAUSE_SECONDS = 1.0
"""Minimum seconds between two measurements."""

PAUSE_FACTOR = 200
"""A pause lasts at least this many times the processor time of the last measurement."""

STOP_SECONDS = 0.5
"""Seconds for which a node that stops waits for the thread."""

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


def stat_files(path: str, *, without: str = "") -> Iterator[os.stat_result]:
    """Yield the status of each file below a directory, except in its folder `without`. Others may delete some."""
    for parent, folders, names in os.walk(path):
        if parent == path and without in folders:
            folders.remove(without)
        for name in names:
            with contextlib.suppress(OSError):
                yield os.lstat(os.path.join(parent, name))


class DiskGauge:
    """Measures from `start` to `stop`."""

    def __init__(self, stat_own_files: Callable[[], Iterator[os.stat_result]], *, name: str) -> None:
        self._stat_own_files = stat_own_files
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.used_bytes: int | None = None
        """None until the first measurement has ended."""

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread, if it runs. It only reads, so it may be left behind on a volume that hangs."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(STOP_SECONDS)

    def _run(self) -> None:
        pause = 0.0
        while not self._stopped.wait(pause):
            began = time.thread_time()
            self._measure()
            pause = max(MIN_PAUSE_SECONDS, PAUSE_FACTOR * (time.thread_time() - began))

    def _measure(self) -> None:
        blocks, linked = 0, set[tuple[int, int]]()
        for file in self._stat_own_files():
            if self._stopped.is_set():
                return
            if file.st_nlink > 1:  # a file with several names counts once
                if (file.st_dev, file.st_ino) in linked:
                    continue
                linked.add((file.st_dev, file.st_ino))
            blocks += file.st_blocks  # the files of the log have holes, so their sizes would be too much
        self.used_bytes = blocks * _BLOCK_BYTES
