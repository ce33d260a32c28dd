"""Results that are too large for one reply. The node writes their rows to a file, which the client reads in pages.

The statement runs to its end first. So all pages belong to one state, no transaction stays open while the client reads,
and later commits and restored snapshots change nothing. A file is a sequence of frames:

    4 bytes     the length of the rest, big-endian
    the rest    a list of rows, as MessagePack

A file is deleted when its client discards it, or has not read it for `IDLE_SECONDS`.
"""

import os
import secrets
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Final, overload

import apsw
import msgspec
import xxhash

from octopii.sql.messages import Discard, Failure, Fetch, Page, Result, Row, encode

MAX_RESULT_BYTES = 8 << 20
"""Maximum bytes of a result that is sent in one reply."""

MAX_PAGED_BYTES = 64 << 30
"""Maximum bytes of any result."""

PAGE_BYTES = 1 << 20
"""Bytes of a page. Reading one holds up the apply thread for less than a millisecond."""

MIN_FREE_BYTES = 512 << 20
"""Disk space that results leave for the log and the database."""

MAX_OPEN_RESULTS = 1000
"""Maximum results that a node keeps. Above it, the one that was not read for the longest time is deleted."""

IDLE_SECONDS = 600.0
"""Replicated seconds after which a result that nobody reads is deleted. That leaves a slow loop time for each page."""

LENGTH_BYTES: Final = 4
_ROWS_PER_FRAME: Final = 16  # so that a result never fills the memory


class ResultTooLarge(Exception):
    """The rows of a statement cannot be returned. The text is its error message."""


class StoredRows(msgspec.Struct, frozen=True):
    """Name, size and digest of the frames of a result. Without a name, they were not kept."""

    name: str
    size: int
    digest: bytes


CreateFile = Callable[[Iterable[bytes]], str]
"""Consumes frames, and returns the name under which it has kept them, or ""."""


@overload
def collect_rows(rows: Iterator[Row], create_file: None) -> list[Row]: ...
@overload
def collect_rows(rows: Iterator[Row], create_file: CreateFile | None) -> list[Row] | StoredRows: ...
def collect_rows(rows: Iterator[Row], create_file: CreateFile | None) -> list[Row] | StoredRows:
    """Return all rows, or pass them to `create_file` if they are too many. Raises `ResultTooLarge`."""
    found: list[Row] = []
    size = 0
    while some := list(islice(rows, _ROWS_PER_FRAME)):
        size += len(encode(some))
        found += some
        if size <= MAX_RESULT_BYTES:
            if len(some) < _ROWS_PER_FRAME:  # these were the last rows
                break
            continue
        if create_file is not None:
            return _store(chain(found, rows), create_file)
        raise ResultTooLarge(
            f"the result has more than {MAX_RESULT_BYTES:,} bytes (MAX_RESULT_BYTES); read it in parts"
        )
    return found


def drop_frames(frames: Iterable[bytes]) -> str:
    """Keep nothing of a result: only its digest is needed."""
    for _ in frames:
        pass
    return ""


def _store(rows: Iterator[Row], create_file: CreateFile) -> StoredRows:
    digest, size = xxhash.xxh3_128(), 0

    def frames() -> Iterator[bytes]:
        nonlocal size
        while some := list(islice(rows, _ROWS_PER_FRAME)):
            data = encode(some)
            size += LENGTH_BYTES + len(data)
            if size > MAX_PAGED_BYTES:
                text = f"the result has more than {MAX_PAGED_BYTES:,} bytes (MAX_PAGED_BYTES); read it in parts"
                raise ResultTooLarge(text)
            digest.update(data)
            yield len(data).to_bytes(LENGTH_BYTES, "big") + data

    name = create_file(frames())
    return StoredRows(name, size, digest.digest())


class ResultFiles:
    """The results that one node keeps. Any thread may call the methods."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        # By name, the least recently read first: when `expire` first found it unread; None until then.
        self._idle_since: dict[str, float | None] = {}

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, f"{name}.result")

    def create(self, frames: Iterable[bytes]) -> str:
        """Write a result and return its name, which no other node or process uses. Raises `ResultTooLarge`."""
        name = secrets.token_hex(16)
        try:
            self._write(self._path(name), frames)
        except BaseException as error:
            self._discard(name)
            if isinstance(error, OSError):
                raise ResultTooLarge(f"the node cannot store the result: {error}; read it in parts") from None
            raise
        with self._lock:
            self._idle_since[name] = None
            oldest = list(islice(self._idle_since, max(0, len(self._idle_since) - MAX_OPEN_RESULTS)))
        for each in oldest:
            self._discard(each)
        return name

    def _write(self, path: str, frames: Iterable[bytes]) -> None:
        unchecked = PAGE_BYTES
        with open(path, "wb", buffering=PAGE_BYTES) as file:
            for frame in frames:
                unchecked += len(frame)
                if unchecked >= PAGE_BYTES:
                    if shutil.disk_usage(self._directory).free < MIN_FREE_BYTES + len(frame):
                        raise OSError(f"less than {MIN_FREE_BYTES:,} bytes (MIN_FREE_BYTES) are free on its disk")
                    unchecked = 0
                file.write(frame)

    def handle(self, query: Fetch | Discard) -> Page | Result | Failure:
        """Return the reply to a query."""
        if isinstance(query, Discard):
            for name in query.names:
                if name in self._idle_since:
                    self._discard(name)
            return Result()
        with self._lock:
            if query.name not in self._idle_since:
                return Failure(
                    apsw.SQLITE_ABORT,
                    "the node has restarted or cannot be reached, or the result was not read for "
                    f"{IDLE_SECONDS:g} s (IDLE_SECONDS) or beside {MAX_OPEN_RESULTS:,} others (MAX_OPEN_RESULTS)",
                )
            del self._idle_since[query.name]
            self._idle_since[query.name] = None
            with open(self._path(query.name), "rb") as file:
                file.seek(min(query.position, MAX_PAGED_BYTES))
                return Page(file.read(PAGE_BYTES))

    def expire(self, now: float) -> None:
        """Delete the results that nobody reads. Call this regularly, with a time in seconds."""
        with self._lock:
            idle = {name: now if at is None else at for name, at in self._idle_since.items()}
            self._idle_since.update(idle)
            expired = [name for name, at in idle.items() if now - at >= IDLE_SECONDS]
        for name in expired:
            self._discard(name)

    def _discard(self, name: str) -> None:
        with self._lock:
            self._idle_since.pop(name, None)
        with suppress(OSError):  # the next start of the node deletes it
            os.unlink(self._path(name))
