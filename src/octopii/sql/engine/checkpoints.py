"""Copies SQLite's write-ahead log into the database: after a commit if that is quick, or else on another thread.

SQLite does it within the commit. After a large transaction that takes seconds, in which the node counts as stuck.
"""

import os
import threading
import time
from contextlib import closing, suppress

import apsw

CHECKPOINT_PAGES = 1000
"""Pages of the log from which it is copied, as in SQLite."""

MAX_QUICK_PAGES = 8192
"""Maximum pages that a commit copies itself: 32 MiB, or about a tenth of a second."""

PAUSE_SECONDS = 0.1
"""Minimum time between two threads. While a reader holds an old state, each of them ends without progress."""

TRIM_MILLISECONDS = 100
"""How long `trim_log` waits for a transaction or a quick read to end. Commands may wait for it meanwhile."""


def trim_log(path: str, max_bytes: int) -> None:
    """Empty a log above this size, unless it is in use. Commits would shrink it too, but a full disk gets none."""
    with suppress(apsw.Error, OSError):  # a transaction, a read or another checkpoint is running, or the file is gone
        if os.path.getsize(f"{path}-wal") > max_bytes:
            with closing(open_for_checkpoints(path)) as connection:
                pages, copied = connection.wal_checkpoint()  # commands do not wait for this part
                if pages == copied:
                    connection.set_busy_timeout(TRIM_MILLISECONDS)
                    connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def open_for_checkpoints(path: str) -> apsw.Connection:
    """Return a further connection to a database that exists."""
    connection = apsw.Connection(path, flags=apsw.SQLITE_OPEN_READWRITE)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.execute("PRAGMA synchronous=off").fetchall()  # this also opens the log
    return connection


class Checkpoints:
    """The checkpoints of one database file, which is built again at each start. So nothing waits for their thread."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._thread: threading.Thread | None = None

    def install(self, connection: apsw.Connection) -> None:
        """Take over the checkpoints of the connection that writes."""
        connection.set_wal_hook(self._on_commit)

    @property
    def is_copying(self) -> bool:
        """Whether the other thread is at work."""
        return self._thread is not None and self._thread.is_alive()

    def _on_commit(self, connection: apsw.Connection, _database: str, pages: int) -> int:
        if pages < CHECKPOINT_PAGES or self.is_copying:
            return apsw.SQLITE_OK
        with suppress(apsw.Error, RuntimeError):  # a full disk, or no thread: the next commit tries again
            _, copied = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
            if pages - copied <= MAX_QUICK_PAGES:
                connection.wal_checkpoint()
            else:
                self._thread = threading.Thread(target=self._copy, name="octopii-sql-checkpoint", daemon=True)
                self._thread.start()
        return apsw.SQLITE_OK

    def _copy(self) -> None:
        with suppress(apsw.Error), closing(apsw.Connection(self._path, flags=apsw.SQLITE_OPEN_READWRITE)) as connection:
            connection.execute("PRAGMA synchronous=off").fetchall()  # this also opens the log
            connection.wal_checkpoint()
        time.sleep(PAUSE_SECONDS)
