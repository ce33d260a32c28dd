"""Keeps reads that overlap from letting SQLite's write-ahead log grow for ever.

SQLite can start its log again only at a moment when no read uses it. With enough slow reads, that moment never comes.
So once the log has grown, new reads wait for the running ones, and then it is emptied. A concurrent query begins as a
*late* read instead, because the log cannot start again anyway. If it outlasts the ordinary reads, it is restarted.

Long before that, the reads count as *holding* the log. A node with a low disk then interrupts them
(`replica/calls/background.py`). On any disk, the last of them empties the log when it ends.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

import apsw

from octopii.sql.engine.checkpoints import trim_log

MAX_WAL_GROWTH_BYTES = 512 << 20
"""Growth of the log after which new background reads wait for the end of the running ones."""

MAX_HELD_BYTES = 16 << 20
"""Growth of the log during reads that is not worth interrupting them. It is four times the log's usual size, and an
eighth of the default `disk_low_water_bytes`."""

CHECK_SECONDS = 0.02
"""How often a read that waits checks whether it was interrupted."""

CHECKPOINT_MILLISECONDS = 500
"""How long emptying the log waits for a transaction or a snapshot. Commands may wait for it meanwhile."""


def log_size(path: str) -> int:
    """Return the bytes of the -wal file of a database."""
    try:
        return os.path.getsize(f"{path}-wal")
    except FileNotFoundError:
        return 0


class WalLimit:
    """Admits the background reads of one database file. Any thread may call it."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._waiters = 0
        self._reads = 0
        self._late_reads: set[Callable[[], None]] = set()  # the `restart` of each; `_reads` has the others
        self._is_copied = False
        self._base = 0  # the size that was left by the last attempt to empty the log
        self._size_before_reads = 0  # when the first of the reads that overlap began; they are not to blame for it

    @property
    def _is_idle(self) -> bool:
        return not self._reads and not self._late_reads

    def is_held(self) -> bool:
        """Whether reads are running, and have let the log grow by more than `MAX_HELD_BYTES`. It takes no lock."""
        return not self._is_idle and log_size(self._path) - self._size_before_reads > MAX_HELD_BYTES

    @contextmanager
    def reading(self, is_stopped: Callable[[], bool]) -> Iterator[None]:
        """Wait until a read may begin, or until it `is_stopped`."""
        self.begin_read(is_stopped, None)
        try:
            yield
        finally:
            self.end_read(None)

    def begin_read(self, is_stopped: Callable[[], bool], restart: Callable[[], None] | None) -> None:
        """Like `reading`. With `restart`, the read may be a late one. That function has to make it end soon."""
        size = log_size(self._path)  # outside of the lock, because it lets other threads run
        with self._lock:
            if self._is_idle or size < self._size_before_reads:
                self._size_before_reads = size
            self._base = min(self._base, size)
            has_grown = size - self._base > MAX_WAL_GROWTH_BYTES
            while has_grown and not is_stopped():
                if self._reads and restart is not None:
                    self._late_reads.add(restart)
                    return
                self._work_towards_empty_log()
                has_grown = self._has_grown()
            self._reads += 1

    def end_read(self, restart: Callable[[], None] | None) -> None:
        """The read that has begun with this argument has ended."""
        was_held = self.is_held()
        with self._lock:
            if restart in self._late_reads:
                self._late_reads.remove(restart)
            else:
                self._reads -= 1
            if was_held and self._is_idle:
                with self._unlocked():
                    trim_log(self._path, MAX_HELD_BYTES)
            if self._waiters:
                self._changed.notify_all()

    def _work_towards_empty_log(self) -> None:
        if self._reads:
            self._wait()
        elif self._late_reads:
            for restart in self._late_reads:
                restart()
            self._wait()
        elif not self._is_copied:
            self._copy()
        else:
            self._empty()

    def _wait(self) -> None:
        self._waiters += 1
        self._changed.wait(CHECK_SECONDS)
        self._waiters -= 1

    def _copy(self) -> None:
        """Copy most of the log into the database while commands and late reads go on. `_empty` stops both."""
        self._is_copied = True
        with self._unlocked():
            self._checkpoint("PASSIVE")

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        """Release the lock for a checkpoint, which counts as a read so that no second one begins."""
        self._reads += 1
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()
            self._reads -= 1

    def trim(self, max_bytes: int) -> None:
        """Empty a log that a failed trial has left above this size. SQLite would keep it until many commits later."""
        with self._lock:
            if self._is_idle and log_size(self._path) > max_bytes:
                self._empty()

    def _has_grown(self) -> bool:
        size = log_size(self._path)
        self._base = min(self._base, size)
        return size - self._base > MAX_WAL_GROWTH_BYTES

    def _empty(self) -> None:
        # If it fails, the commits during this attempt have had their chance to start the log again.
        self._checkpoint("TRUNCATE")
        self._is_copied = False
        self._base = self._size_before_reads = log_size(self._path)

    def _checkpoint(self, mode: str) -> None:
        with suppress(apsw.Error), closing(apsw.Connection(self._path)) as connection:
            connection.set_busy_timeout(CHECKPOINT_MILLISECONDS)
            connection.execute("PRAGMA synchronous=off").fetchall()
            connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
