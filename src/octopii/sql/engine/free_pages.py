"""Returns the pages of deleted rows to the disk: if they are most of the file, or if the disk is short of space.

SQLite can only do that in a file with `auto_vacuum`. The setting changes the column `rootpage` of the schema, so all
members have to make it at the same point of the log. Moving pages later is invisible to transactions, so each member
decides that by itself.
"""

import os
import shutil
import time
from collections.abc import Callable
from contextlib import closing, suppress

import apsw

ROOMY_FILES, ROOMY_BYTES = 3, 1 << 30
"""With free space for this many copies of the file and these bytes, it may keep pages for later rows."""

STEP_PAGES = 256
"""Pages that one transaction returns. Those that it moves pass through SQLite's log, which needs space too."""

FEW_PAGES = 8 * STEP_PAGES
"""Free pages that can be returned in a moment."""

MAX_SECONDS = 1.0
"""Time after which the rest is left for later, because commands wait meanwhile."""

SCAN_STEP_INSTRUCTIONS = 10_000
"""SQLite's instructions after which the scan of a copy reports progress: those for a few thousand pages."""

_INCREMENTAL = 2

# A user's table may be named dbstat. An overflow page has 4 bytes for the number of the next page, then its payload.
_UNUSED_OVERFLOW = """
    CREATE VIRTUAL TABLE temp.pages USING dbstat(main);
    SELECT (pageno - 1) * pgsize + 4 + payload, unused FROM temp.pages WHERE pagetype = 'overflow' AND unused > 0
"""


def allow_shrinking(connection: apsw.Connection) -> None:
    """Turn `auto_vacuum` on if the database has no tables. Rewriting a full one might change its row ids."""
    if not _ask(connection, "PRAGMA auto_vacuum") and not _ask(connection, "SELECT count(*) FROM sqlite_schema"):
        connection.execute(f"PRAGMA auto_vacuum={_INCREMENTAL}; VACUUM").fetchall()


def should_shrink(connection: apsw.Connection, *, is_disk_low: bool) -> bool:
    """Whether the file has free pages that it can return, and is mostly empty or on a disk that needs the space.

    The node's disk can be low beside a roomy file: that may be on another volume, and the node has more to store.
    """
    with suppress(apsw.Error, OSError):
        path = connection.filename
        if connection.in_transaction:  # its deletes do not count yet, and an error here would roll it back unnoticed
            with closing(apsw.Connection(path)) as other:
                return should_shrink(other, is_disk_low=is_disk_low)
        free = count_returnable(connection)
        if free < STEP_PAGES:
            return False
        is_short = is_disk_low or shutil.disk_usage(path).free <= ROOMY_FILES * os.path.getsize(path) + ROOMY_BYTES
        return is_short or 2 * free > _ask(connection, "PRAGMA page_count")
    return False


def count_returnable(connection: apsw.Connection) -> int:
    """Return how many free pages the file could return."""
    return _ask(connection, "PRAGMA freelist_count") if _ask(connection, "PRAGMA auto_vacuum") == _INCREMENTAL else 0


def has_few_free_pages(path: str) -> bool:
    """Whether `shrink` has something to do, and would soon be done."""
    with closing(apsw.Connection(path)) as connection:
        return 0 < count_returnable(connection) <= FEW_PAGES


def shrink(connection: apsw.Connection) -> None:
    """Return free pages until none is left, the time is up, or a reader needs them."""
    deadline = time.monotonic() + MAX_SECONDS
    with suppress(apsw.Error):  # a full disk, or a checkpoint on another thread
        while _copy_log(connection) and _ask(connection, "PRAGMA freelist_count") and time.monotonic() <= deadline:
            connection.execute(f"PRAGMA incremental_vacuum({STEP_PAGES})").fetchall()


def shrink_copy(path: str) -> None:
    """Remove all free pages from a copy that nobody else uses, so that a backup has no deleted rows in them."""
    with closing(apsw.Connection(path)) as copy:
        if count_returnable(copy):
            # A commit in the mode FULL moves only the pages in use. Without a journal, it needs no further space.
            for setting in ("synchronous=off", "journal_mode=off", "auto_vacuum=FULL", f"auto_vacuum={_INCREMENTAL}"):
                copy.execute(f"PRAGMA {setting}").fetchall()


def clear_overflow_pages(path: str, on_step: Callable[[], None]) -> None:
    """Overwrite the unused bytes after each long row, in a copy that nobody else uses.

    SQLite does not clear a free page that it takes for the end of a long row, so the rest may be a deleted row.
    `secure_delete=on` would prevent that, but a DROP would then need as much free space as its table has.
    """

    def go_on() -> bool:
        on_step()
        return False

    # SQLError: this build of SQLite has no dbstat.
    with open(path, "r+b") as file, closing(apsw.Connection(path)) as copy, suppress(apsw.SQLError):
        copy.set_progress_handler(go_on, SCAN_STEP_INSTRUCTIONS)
        for offset, size in copy.execute(_UNUSED_OVERFLOW):
            file.seek(offset)
            file.write(bytes(size))


def _copy_log(connection: apsw.Connection) -> bool:
    """Run a checkpoint, which truncates the file. Return False if a reader needs an older state."""
    pages, copied = connection.wal_checkpoint()
    return pages == copied


def _ask(connection: apsw.Connection, sql: str) -> int:
    return int(connection.execute(sql).get)
