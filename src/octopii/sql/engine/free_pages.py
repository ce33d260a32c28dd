"""Returns the pages of deleted rows to a disk that is short of space, so that deleting leads out of a full disk.

SQLite can only do that in a file with `auto_vacuum`. The setting changes the column `rootpage` of the schema, so all
members have to make it at the same point of the log. Moving pages later is invisible to transactions, so each member
decides that by itself.
"""

import os
import shutil
import time
from contextlib import suppress

import apsw

ROOMY_FILES, ROOMY_BYTES = 3, 1 << 30
"""With free space for this many copies of the file and these bytes, it keeps its pages for later rows."""

STEP_PAGES = 256
"""Pages that one transaction returns. Those that it moves pass through SQLite's log, which needs space too."""

MAX_SECONDS = 1.0
"""Time after which the rest is left for later, because commands wait meanwhile."""

_INCREMENTAL = 2


def allow_shrinking(connection: apsw.Connection) -> None:
    """Turn `auto_vacuum` on if the database has no tables. Rewriting a full one might change its row ids."""
    if not _ask(connection, "PRAGMA auto_vacuum") and not _ask(connection, "SELECT count(*) FROM sqlite_schema"):
        connection.execute(f"PRAGMA auto_vacuum={_INCREMENTAL}; VACUUM").fetchall()


def shrink(connection: apsw.Connection) -> bool:
    """Shrink the file if that is possible and needed. Return False if it has to go on later."""
    with suppress(apsw.Error, OSError):  # a full disk, or a checkpoint on another thread
        path = connection.filename
        if (
            _ask(connection, "PRAGMA freelist_count") < STEP_PAGES
            or _ask(connection, "PRAGMA auto_vacuum") != _INCREMENTAL
            or shutil.disk_usage(path).free > ROOMY_FILES * os.path.getsize(path) + ROOMY_BYTES
        ):
            return True
        deadline = time.monotonic() + MAX_SECONDS
        while _copy_log(connection):
            if not _ask(connection, "PRAGMA freelist_count"):
                return True
            if time.monotonic() > deadline:
                break
            connection.execute(f"PRAGMA incremental_vacuum({STEP_PAGES})").fetchall()
    return False


def _copy_log(connection: apsw.Connection) -> bool:
    """Run a checkpoint, which truncates the file. Return False if a reader needs an older state."""
    pages, copied = connection.wal_checkpoint()
    return pages == copied


def _ask(connection: apsw.Connection, sql: str) -> int:
    return int(connection.execute(sql).get)
