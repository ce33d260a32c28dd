"""`SqliteStateMachine`: an SQLite database as replicated state.

The database is a file in `scratch_dir`, so it may be larger than memory. It is built again from the newest snapshot and
the log at each start, and a snapshot is the SQLite file itself.

Transactions are optimistic and serializable. A client sends each statement as a `Try`, together with those before it.
They run on one member and are rolled back. `Commit` sends all of them through the log, with digests of the results that
the client has seen. Every member runs them again, at the same replicated time and with the same random numbers, and
commits only if every result is the same. So a committed transaction had the effect of running alone.

A tried transaction stays open until anything else runs. While its client is the only one, each statement thus runs once
before the commit. Plain reads have a connection of their own, which sees only what is committed.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import count

import apsw
import msgspec
import xxhash

from octopii.errors import CommandError
from octopii.sql.database import Database, TooManySteps
from octopii.sql.messages import (
    Committed,
    Conflict,
    Continue,
    Execute,
    Expected,
    Failure,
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
from octopii.sql.reads import Reader
from octopii.state_machine import StateMachine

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
        self._writer  # noqa: B018  (creates the file)
        return Reader(self._path)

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
        reply, row_ids = self._replay(transaction)
        if isinstance(reply, Conflict) or (isinstance(message, Execute) and isinstance(reply, Failure)):
            self._writer.roll_back()
            return encode(reply)
        failure = self._writer.commit()
        if self._writer.is_schema_stale:
            self._reader.on_schema_change()
        return encode(failure or (reply if isinstance(message, Execute) else Committed(row_ids)))

    def compact(self) -> None:
        """Do nothing. Its log entry moves the time of reads and transactions on, also without writes."""

    def _replay(self, transaction: Transaction) -> tuple[Result | Failure | Conflict, list[int]]:
        """Run statements in a new transaction, up to an unexpected failure, and leave it open.

        Returns the result of the last one, and the `last_row_id` of each.
        """
        for counts_steps in (False, True):
            self._writer.begin(
                time=transaction.time,
                seed=transaction.seed,
                counts_steps=counts_steps,
                foreign_keys=transaction.foreign_keys,
            )
            try:
                return self._run_all(transaction)
            except TooManySteps:
                self._writer.roll_back()
            except BaseException:
                self._writer.roll_back()
                raise
        raise AssertionError("steps that are counted have a limit")

    def _run_all(self, transaction: Transaction) -> tuple[Result | Failure | Conflict, list[int]]:
        result: Result | Failure = Result()
        row_ids: list[int] = []
        for position, statement in enumerate(transaction.statements):
            result = self._writer.run(statement)
            was_tried = position < len(transaction.expected)
            if was_tried and not _is_expected(result, transaction.expected[position]):
                return Conflict(position), []
            if isinstance(result, Failure) and (result.ends_transaction or not was_tried):
                break
            row_ids.append(result.last_row_id if isinstance(result, Result) else 0)
        return result, row_ids

    # --- queries ------------------------------------------------------------------------------------------------------

    def query(self, command: bytes) -> bytes:
        """Run a `Try` or a `Read`. Raises `CommandError` if it is neither."""
        try:
            message = decode_query(command)
        except msgspec.DecodeError as error:
            raise CommandError(f"not a query of octopii.sql, which programs send by connect(): {error}") from None
        if isinstance(message, Read):
            return encode(self._reader.read(message.statement, time=self.clock.now(), seed=self.rng.getrandbits(63)))
        return encode(self._try(message.transaction) if isinstance(message, Try) else self._continue(message))

    def _try(self, transaction: Transaction) -> Tried | Conflict:
        self._end_trial()
        if not transaction.expected:
            transaction = msgspec.structs.replace(transaction, time=self.clock.now())
        result, _ = self._replay(transaction)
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
        return Tried(result, _digest(result), time, self._writer.only_reads)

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
        for name in ("_writer", "_reader"):
            old = self.__dict__.pop(name, None)
            if old is not None:
                old.close()
        if "_path" in self.__dict__:
            _delete(self._path)
        self._trial = None
        self._path, self._writer = path, writer


def _is_expected(result: Result | Failure, expected: Expected) -> bool:
    if expected.last_row_id is not None and isinstance(result, Result) and result.last_row_id != expected.last_row_id:
        return False
    return _digest(result) == expected.digest


def _digest(result: Result | Failure) -> bytes:
    """Return a digest of a result without its row id, which few programs read and every insert changes."""
    if isinstance(result, Result):
        result = Result(result.columns, result.rows, result.row_count)
    return xxhash.xxh3_64_digest(encode(result))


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
        _delete(path)


def _delete(path: str) -> None:
    """Delete a database with the files that SQLite keeps beside it."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        with suppress(FileNotFoundError):
            os.unlink(path + suffix)
