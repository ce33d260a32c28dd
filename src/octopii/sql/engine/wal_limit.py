"""Keeps reads that overlap from letting SQLite's write-ahead log grow for ever.

SQLite can start its log again only at a moment when no read uses it. With enough slow reads, that moment never comes.
So once the log has grown, new reads wait for the running ones, and then it is emptied. A concurrent query begins as a
*late* read instead, because the log cannot start again anyway. If it outlasts the ordinary reads, it is restarted.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

import apsw

MAX_WAL_GROWTH_BYTES = 512 << 20
"""Growth of the log after which new background reads wait for the end of the running ones."""

CHECK_SECONDS = 0.02
"""How often a read that waits checks whether it was interrupted."""

CHECKPOINT_MILLISECONDS = 500
"""How long emptying the log waits for a transaction or a snapshot. Commands may wait for it meanwhile."""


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
        size = self._size()  # outside of the lock, because it lets other threads run
        with self._lock:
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
        with self._lock:
            if restart in self._late_reads:
                self._late_reads.remove(restart)
            else:
                self._reads -= 1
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
        self._reads += 1
        self._lock.release()
        try:
            self._checkpoint("PASSIVE")
        finally:
            self._lock.acquire()
            self._reads -= 1

    def trim(self, max_bytes: int) -> None:
        """Empty a log that a failed trial has left above this size. SQLite would keep it until many commits later."""
        with self._lock:
            if not self._reads and not self._late_reads and self._size() > max_bytes:
                self._empty()

    def _size(self) -> int:
        try:
            return os.path.getsize(f"{self._path}-wal")
        except FileNotFoundError:
            return 0

    def _has_grown(self) -> bool:
        size = self._size()
        self._base = min(self._base, size)
        return size - self._base > MAX_WAL_GROWTH_BYTES

    def _empty(self) -> None:
        # If it fails, the commits during this attempt have had their chance to start the log again.
        self._checkpoint("TRUNCATE")
        self._is_copied = False
        self._base = self._size()

    def _checkpoint(self, mode: str) -> None:
        with suppress(apsw.Error), closing(apsw.Connection(self._path)) as connection:
            connection.set_busy_timeout(CHECKPOINT_MILLISECONDS)
            connection.execute("PRAGMA synchronous=off").fetchall()
            connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()
