"""The bytes of a database as of one moment, for a snapshot that another thread writes while transactions go on.

An open read keeps SQLite from moving later commits from its write-ahead log into the file. So if the file has all
earlier commits, it stays as it is, and can be read in place. Otherwise SQLite copies the state to a second file.
"""

from collections.abc import Iterator
from contextlib import closing

import apsw

from octopii.sql.engine.free_pages import clear_overflow_pages, count_returnable, shrink_copy
from octopii.sql.engine.reads import delete_database

COPIED_PAGES = 256
"""Pages that are copied in one call, which takes about a millisecond."""

CHUNK_BYTES = 1 << 20


def freeze(path: str, spare_path: str, *, prefers_in_place: bool) -> Iterator[bytes]:
    """Return the committed state, without free pages. Call this on the thread that commits."""
    source = apsw.Connection(path)
    source.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # it may outlast the writer, and be freed on any thread
    source.execute("BEGIN")
    source.execute("SELECT 1 FROM sqlite_schema").fetchall()  # from here on, this connection sees this state
    if prefers_in_place and not count_returnable(source) and _complete_file(path):
        return _read_in_place(source)
    return _read_copy(source, spare_path)


def _complete_file(path: str) -> bool:
    """Move all commits into the file. Return False if an older read, or the disk, prevents that."""
    try:
        with closing(apsw.Connection(path)) as connection:
            connection.execute("PRAGMA synchronous=off").fetchall()  # this also opens the log
            pages, copied = connection.wal_checkpoint()
    except apsw.Error:
        return False
    return pages == copied >= 0


def _read_in_place(source: apsw.Connection) -> Iterator[bytes]:
    """Read through SQLite's own handle, because closing a second one would end all its locks on the file."""
    with closing(source):
        size = source.pragma("page_count") * source.pragma("page_size")
        for start in range(0, size, CHUNK_BYTES):
            is_complete, chunk = source.read("main", 0, start, min(CHUNK_BYTES, size - start))
            if not is_complete:
                raise OSError(f"{source.filename} is shorter than its {size:,} bytes")
            yield chunk


def _read_copy(source: apsw.Connection, path: str) -> Iterator[bytes]:
    """Copy the state that `source` sees to a file, yield its bytes, and delete it."""
    try:
        target = apsw.Connection(path)
        target.execute("PRAGMA synchronous=off").fetchall()
        with target.backup("main", source, "main") as backup:
            while not backup.done:
                backup.step(COPIED_PAGES)
        target.close()
        source.close()
        shrink_copy(path)
        clear_overflow_pages(path)
        with open(path, "rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk
    finally:
        source.close(True)
        delete_database(path)
