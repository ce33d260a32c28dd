"""The bytes of a database as of one moment, for a snapshot that another thread writes while transactions go on.

An open read keeps SQLite from moving later commits from its write-ahead log into the file. So if the file has all
earlier commits, it stays as it is, and can be read in place. But the log grows for as long as that read lasts, and a
snapshot is written only as fast as the disk syncs. So a routine snapshot first copies the database to a second file,
where it can also remove what is left of deleted rows. The copy shrinks as the snapshot grows, so the two together take
the space of one.
"""

import math
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import BinaryIO, Final

import apsw

from octopii.sql.engine import checkpoints
from octopii.sql.engine.database import WAL_FILE_BYTES
from octopii.sql.engine.free_pages import clear_overflow_pages, count_returnable, shrink_copy
from octopii.sql.engine.reads import delete_database

COPIED_PAGES = 256
"""Pages that are copied in one call, which takes about a millisecond."""

CHUNK_BYTES = 1 << 20

_HEADER_OF_A_COPY: Final = {24: 1, 40: 1, 92: 1}
"""By offset, the counters of changes that `_copy_pages` leaves. Those of a member's file vary."""

_VERSION_IN_HEADER: Final = slice(96, 100)
"""Every snapshot has the version of the SQLite that takes it there. In a member's file, only some commits write it."""


def is_of_this_sqlite(snapshot: memoryview) -> bool:
    """Whether this version of SQLite has taken the snapshot of a database."""
    return snapshot[_VERSION_IN_HEADER] == _own_version()


def _own_version() -> bytes:
    return apsw.SQLITE_VERSION_NUMBER.to_bytes(4, "big")


def freeze(path: str, spare_path: str, *, prefers_in_place: bool, on_step: Callable[[], None]) -> Iterator[bytes]:
    """Return the committed state, without free pages. Call this on the thread that commits.

    The first chunk of a copy takes a while. `on_step` is called meanwhile, to show that the work does not hang.
    """
    source = apsw.Connection(path)
    source.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # it may outlast the writer, and be freed on any thread
    source.execute("BEGIN")
    source.execute("SELECT 1 FROM sqlite_schema").fetchall()  # from here on, this connection sees this state
    if prefers_in_place and not count_returnable(source) and _complete_file(path, math.inf):
        return _read_in_place(source)
    is_complete = _complete_file(path, checkpoints.MAX_QUICK_PAGES)
    return _read_copy(source, spare_path, on_step, is_complete=is_complete)


def _complete_file(path: str, max_pages: float) -> bool:
    """Move all commits into the file. Return False if they have too many pages, or a read or the disk prevents it."""
    with suppress(apsw.Error), closing(checkpoints.open_for_checkpoints(path)) as connection:
        pages, copied = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        if pages - copied > max_pages:
            return False
        pages, copied = connection.wal_checkpoint()
        return pages == copied >= 0
    return False


def _read_in_place(source: apsw.Connection) -> Iterator[bytes]:
    """Read through SQLite's own handle, because closing a second one would end all its locks on the file."""
    with closing(source):
        size = source.pragma("page_count") * source.pragma("page_size")
        for start in range(0, size, CHUNK_BYTES):
            is_complete, chunk = source.read("main", 0, start, min(CHUNK_BYTES, size - start))
            if not is_complete:
                raise OSError(f"{source.filename} is shorter than its {size:,} bytes")
            if not start:
                chunk = chunk[: _VERSION_IN_HEADER.start] + _own_version() + chunk[_VERSION_IN_HEADER.stop :]
            yield chunk


def _read_copy(
    source: apsw.Connection, path: str, on_step: Callable[[], None], *, is_complete: bool
) -> Iterator[bytes]:
    """Copy the state that `source` sees to a file, yield its bytes, and delete it."""
    source_path = source.filename
    try:
        if is_complete:
            _copy_file(source, path, on_step)
        else:
            _copy_pages(source, path, on_step)
        checkpoints.trim_log(source_path, WAL_FILE_BYTES)  # the snapshot may need the space of a huge transaction
        shrink_copy(path)
        clear_overflow_pages(path, on_step)
        yield from _consume(path, on_step)
    finally:
        source.close(True)
        delete_database(path)


def _copy_file(source: apsw.Connection, path: str, on_step: Callable[[], None]) -> None:
    """Copy a file that has all commits, and close `source`. This is several times as fast as `_copy_pages`."""
    with open(path, "wb") as file:
        for chunk in _read_in_place(source):
            file.write(chunk)
            on_step()
        for offset, value in _HEADER_OF_A_COPY.items():
            file.seek(offset)
            file.write(value.to_bytes(4, "big"))


def _copy_pages(source: apsw.Connection, path: str, on_step: Callable[[], None]) -> None:
    """Let SQLite copy the pages from the file and its log, and close `source`."""
    with closing(source), closing(apsw.Connection(path)) as target:
        target.execute("PRAGMA synchronous=off").fetchall()
        with target.backup("main", source, "main") as backup:
            while not backup.done:
                backup.step(COPIED_PAGES)
                on_step()


def _consume(path: str, on_step: Callable[[], None]) -> Iterator[bytes]:
    """Yield the bytes of a file, and free their space meanwhile.

    A file can only be shortened at its end, so the chunks first move to a second file, the last one first.
    """
    size, reversed_path = os.path.getsize(path), f"{path}-reversed"
    sizes = [min(CHUNK_BYTES, size - start) for start in range(0, size, CHUNK_BYTES)]
    try:
        with open(path, "r+b") as file, open(reversed_path, "w+b") as reversed_file:
            for chunk_bytes in reversed(sizes):
                reversed_file.write(_cut_end(file, chunk_bytes))
                on_step()
            for chunk_bytes in sizes:
                yield _cut_end(reversed_file, chunk_bytes)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(reversed_path)


def _cut_end(file: BinaryIO, size: int) -> bytes:
    """Remove the last bytes of a file, and return them."""
    start = file.seek(-size, os.SEEK_END)
    chunk = file.read(size)
    file.truncate(start)
    return chunk
