"""Keeps reads that overlap from letting SQLite's write-ahead log grow for ever.

SQLite can start its log again only at a moment when no read uses it. With enough slow reads, that moment never comes.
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
        self._changed = threading.Condition()
        self._reads = 0
        self._base = 0  # the size that was left by the last attempt to empty the log

    @contextmanager
    def reading(self, is_stopped: Callable[[], bool]) -> Iterator[None]:
        """Wait until a read may begin, or until it `is_stopped`."""
        with self._changed:
            while self._has_grown() and not is_stopped():
                if self._reads:
                    self._changed.wait(CHECK_SECONDS)
                else:
                    self._empty()
            self._reads += 1
        try:
            yield
        finally:
            with self._changed:
                self._reads -= 1
                self._changed.notify_all()

    def trim(self, max_bytes: int) -> None:
        """Empty a log that a failed trial has left above this size. SQLite would keep it until many commits later."""
        with self._changed:
            if not self._reads and self._size() > max_bytes:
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
        with suppress(apsw.Error), closing(apsw.Connection(self._path)) as connection:
            connection.set_busy_timeout(CHECKPOINT_MILLISECONDS)
            connection.execute("PRAGMA synchronous=off").fetchall()
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        self._base = self._size()
