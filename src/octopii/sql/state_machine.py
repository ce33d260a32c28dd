"""`SqliteStateMachine`: an SQLite database as replicated state.

The database is a file in `scratch_dir`, so it may be larger than memory. It is built again from the newest snapshot and
the log at each start, and a snapshot is the SQLite file itself.

Transactions are optimistic and serializable. A client sends each statement as a `Try`, together with those before it.
They run on one member and are rolled back. `Commit` sends all of them through the log, with digests of the results that
the client has seen. Every member runs them again, at the same replicated time and with the same random numbers, and
commits only if every result is the same. So a committed transaction had the effect of running alone.

A tried transaction stays open until anything else runs. While its client is the only one, each statement thus runs once
before the commit. Plain reads have a connection of their own, which sees only what is committed. Slow reads
continue on another thread (`reads.py`).
"""

import os
import time
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import count

import apsw
import msgspec

from octopii.background import BackgroundQuery, background_queries
from octopii.errors import CommandError
from octopii.sql.database import Database, TooManySteps
from octopii.sql.messages import (
    Committed,
    Conflict,
    Continue,
    Discard,
    Execute,
    Failure,
    Fetch,
    NeedsTry,
    Read,
    Result,
    Transaction,
    Tried,
    Try,
    decode_command,
    decode_query,
    encode,
)
from octopii.sql.pages import ResultFiles
from octopii.sql.reads import Reader, delete_database
from octopii.sql.replay import digest, replay
from octopii.state_machine import StateMachine, cluster_version_of
from octopii.version import TRANSACTIONS_VERSION

_COPIED_PAGES = 256
"""Pages of a snapshot that are copied in one call, which takes about a millisecond."""

_CHUNK_BYTES = 1 << 20
_HEADER = b"SQLite format 3\x00"


class SqliteStateMachine(StateMachine):
    """An SQLite database on every member. Use it with `octopii.sql.connect`, not with bytes."""

    _trial: tuple[int, int] | None = None
    """Seed and number of statements of the tried transaction that is still open."""

    @cached_property
    def _file_numbers(self) -> Iterator[int]:
        return count(1)

    @cached_property
    def _path(self) -> str:
        return self._new_path()

    @cached_property
    def _writer(self) -> Database:
        return Database(self._path)

    @cached_property
    def _reader(self) -> Reader:
        return Reader(self._path, self._writer, self._results)

    @cached_property
    def _results(self) -> ResultFiles:
        return ResultFiles(self.scratch_dir)

    @property
    def _commits_pages(self) -> bool:
        """Whether a transaction may have a `PagedResult`. A node of 1.0 would find a conflict at its commit."""
        return cluster_version_of(self.clock) >= TRANSACTIONS_VERSION

    def _new_path(self) -> str:
        return os.path.join(self.scratch_dir, f"{next(self._file_numbers)}.db")

    # --- commands -----------------------------------------------------------------------------------------------------

    def apply(self, command: bytes) -> bytes:
        """Run an `Execute` or a `Commit`. Raises `CommandError` if it is neither."""
        try:
            message = decode_command(command)
        except msgspec.DecodeError as error:
            raise CommandError(f"not a command of octopii.sql, which programs send by connect(): {error}") from None
        self._end_trial()
        if isinstance(message, Execute):
            seed = self.rng.getrandbits(63)
            transaction = Transaction(self.clock.now(), seed, message.statements, [], message.foreign_keys)
        else:
            transaction = message.transaction
        self._writer.allows_pages = self._commits_pages and not isinstance(message, Execute)
        reply, row_ids = replay(self._writer, transaction)
        if isinstance(reply, Conflict) or (isinstance(message, Execute) and isinstance(reply, Failure)):
            self._writer.roll_back()
            return encode(reply)
        failure = self._writer.commit()
        if self._writer.is_schema_stale:
            self._reader.on_schema_change()
        return encode(failure or (reply if isinstance(message, Execute) else Committed(row_ids)))

    def compact(self) -> None:
        """Delete the large results that nobody reads. They are no part of the state."""
        if "_results" in self.__dict__:
            self._results.expire(self.clock.monotonic())

    # --- queries ------------------------------------------------------------------------------------------------------

    @background_queries
    def query(self, command: bytes) -> bytes | BackgroundQuery:
        """Run a query of `messages`. Raises `CommandError` if it is none."""
        try:
            message = decode_query(command)
        except msgspec.DecodeError as error:
            raise CommandError(f"not a query of octopii.sql, which programs send by connect(): {error}") from None
        if isinstance(message, Fetch | Discard):
            return encode(self._results.handle(message))
        if isinstance(message, Read):
            now = max(self.clock.now(), time.time())  # replicated time stands still between log entries
            return self._reader.read(message.statement, self.clock, time=now, seed=self.rng.getrandbits(63))
        if isinstance(message, Try) and not message.transaction.expected:
            message = Try(msgspec.structs.replace(message.transaction, time=self.clock.now()))
        self._writer.allows_pages = self._commits_pages
        return self._reader.run_trial(message, self.clock, on_writer=self._run_trial, end_trial=self._end_trial)

    def _run_trial(self, query: Try | Continue) -> Tried | Conflict | NeedsTry:
        return self._try(query.transaction) if isinstance(query, Try) else self._continue(query)

    def _try(self, transaction: Transaction) -> Tried | Conflict:
        self._end_trial()
        result, _ = replay(self._writer, transaction)
        if isinstance(result, Conflict):
            self._end_trial()
            return result
        return self._tried(result, transaction.time, (transaction.seed, len(transaction.statements)))

    def _continue(self, query: Continue) -> Tried | NeedsTry:
        if self._trial != (query.seed, query.position):
            return NeedsTry()
        self._trial = None  # until the statement has a result
        self._writer.resume(query.time)
        try:
            result = self._writer.run(query.statement)
        except TooManySteps:
            self._end_trial()
            return NeedsTry()
        return self._tried(result, query.time, (query.seed, query.position + 1))

    def _tried(self, result: Result | Failure, time: float, trial: tuple[int, int]) -> Tried:
        self._trial = trial if self._writer.in_transaction else None
        return Tried(result, digest(result), time, self._writer.only_reads)

    def _end_trial(self) -> None:
        self._trial = None
        self._writer.roll_back()

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Return a function that copies the present database, while transactions go on."""
        self._writer  # noqa: B018  (creates the file)
        source = apsw.Connection(self._path)
        source.execute("BEGIN")
        source.execute("SELECT 1 FROM sqlite_schema").fetchall()  # from here on, this connection sees this state
        copy = self._new_path()
        return lambda: _copy_pages(source, copy)

    def verify_snapshot(self, data: memoryview) -> None:
        """Check the size of a snapshot against its header. Raises `ValueError`."""
        if not data:
            return
        if bytes(data[: len(_HEADER)]) != _HEADER:
            raise ValueError("not an SQLite database")
        page_bytes = int.from_bytes(data[16:18], "big")
        page_bytes = 65_536 if page_bytes == 1 else page_bytes
        pages = int.from_bytes(data[28:32], "big")
        if len(data) != page_bytes * pages:
            raise ValueError(f"the SQLite database has {len(data):,} bytes instead of {page_bytes * pages:,}")

    def restore(self, data: memoryview) -> None:
        """Replace the database by a snapshot, or by any other SQLite file."""
        self.verify_snapshot(data)
        path = self._new_path()
        with open(path, "wb") as file:
            for start in range(0, len(data), _CHUNK_BYTES):
                file.write(data[start : start + _CHUNK_BYTES])
        writer = Database(path)
        if "_writer" in self.__dict__:
            self._reader.retire()
            del self._reader
        self._trial = None
        self._path, self._writer = path, writer


def _copy_pages(source: apsw.Connection, path: str) -> Iterator[bytes]:
    """Copy the state that `source` sees to a file, yield its bytes, and delete it."""
    try:
        target = apsw.Connection(path)
        target.execute("PRAGMA synchronous=off").fetchall()
        with target.backup("main", source, "main") as backup:
            while not backup.done:
                backup.step(_COPIED_PAGES)
        target.close()
        source.close()
        with open(path, "rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk
    finally:
        source.close(True)
        delete_database(path)
