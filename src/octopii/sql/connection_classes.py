"""The connections of DB-API 2.0 (PEP 249), for threads and for asyncio. `connection.py` opens them."""

import sqlite3
from collections.abc import Iterable
from types import TracebackType
from typing import Any, ParamSpec, Self

from octopii import BlockingClient, Client
from octopii.client.api.calls import blocking
from octopii.jobs.tasks import Task
from octopii.sql.client.connection_base import ConnectionBase
from octopii.sql.client.jobs import PendingJob, encode_job
from octopii.sql.client.transactions import TransactionRunner
from octopii.sql.client.turn import close_after_turn, close_after_turn_blocking
from octopii.sql.cursors import AsyncCursor, Cursor, Values

P = ParamSpec("P")


class Connection(ConnectionBase):
    """A connection to the database of a cluster. A transaction belongs to one thread; see `check_same_thread`."""

    Error = sqlite3.Error
    Warning = sqlite3.Warning
    InterfaceError = sqlite3.InterfaceError
    DatabaseError = sqlite3.DatabaseError
    DataError = sqlite3.DataError
    OperationalError = sqlite3.OperationalError
    IntegrityError = sqlite3.IntegrityError
    InternalError = sqlite3.InternalError
    ProgrammingError = sqlite3.ProgrammingError
    NotSupportedError = sqlite3.NotSupportedError

    def cursor(self) -> Cursor:
        """Return a new cursor."""
        self._runner.check_open()
        return Cursor(self)

    def execute(self, sql: str, parameters: Values = (), /) -> Cursor:
        """Run one statement, and return its cursor."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Values], /) -> Cursor:
        """Run one statement for each set of parameters."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Cursor:
        """Run several statements, separated by semicolons."""
        return self.cursor().executescript(script)

    def enqueue(self, task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> PendingJob:
        """Make a job in the transaction: it exists once after the commit, and never after a rollback.

        The job behaves like an inserted row. It begins a transaction where an INSERT would, it is made at once in
        autocommit, and a rollback to an earlier savepoint drops it. `task` may have all of `Task.options`; a delay
        counts from the commit.

        The result has the `id` of the job once the commit has returned. If you need a name for the job before that,
        choose one: pass `task.options(idempotency_key=name)`, and later call `client.jobs.find(task, name)`.

        Raises `TypeError` for wrong arguments, and `TooLarge`. If the cluster refuses a job, the commit rolls the whole
        transaction back. It raises `IntegrityError` for an idempotency key that was used with other arguments, and
        `OperationalError` for a full queue.
        """
        return blocking(TransactionRunner.enqueue)(self._runner, encode_job(task, args, kwargs))

    def commit(self) -> None:
        """Commit the transaction. When it returns, a majority of the members has it on disk.

        Raises `SerializationFailure` if the transaction has to be repeated, also if an earlier error has dropped some
        of its writes. If an `OperationalError` says that the outcome is unknown, the transaction may have been
        committed, once. After any other retryable error, a further `commit` sends the transaction again if that is
        safe, and otherwise raises an error that is not retryable.
        """
        blocking(TransactionRunner.commit)(self._runner, has_span=True)

    def rollback(self) -> None:
        """Drop the transaction."""
        blocking(TransactionRunner.roll_back)(self._runner, has_span=True)

    def close(self) -> None:
        """Drop the transaction and close the connection."""
        try:
            blocking(TransactionRunner.close)(self._runner)
        finally:
            if self._closes_client:
                assert isinstance(self._calls, BlockingClient)
                close_after_turn_blocking(self._calls)

    def _commit_implicitly(self) -> None:
        """Commit, but repeat no commit that has raised: the program may have stored its rows in another way."""
        if self._runner.state.has_reported_loss:
            self.rollback()
        else:
            self.commit()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        """Commit; or roll back after an exception. As with `sqlite3`, the connection stays open."""
        if kind is not None:
            self.rollback()
            return
        try:
            self._commit_implicitly()
        except sqlite3.Error:
            self.rollback()
            raise


class AsyncConnection(ConnectionBase):
    """A connection to the database of a cluster, for asyncio. Tasks may share it, and then share its transaction.

    It has the methods and attributes of `Connection`. Await every method except `cursor`.
    """

    def cursor(self) -> AsyncCursor:
        """Return a new cursor."""
        self._runner.check_open()
        return AsyncCursor(self)

    async def execute(self, sql: str, parameters: Values = (), /) -> AsyncCursor:
        """Run one statement, and return its cursor."""
        return await self.cursor().execute(sql, parameters)

    async def executemany(self, sql: str, parameters: Iterable[Values], /) -> AsyncCursor:
        """Run one statement for each set of parameters."""
        return await self.cursor().executemany(sql, parameters)

    async def executescript(self, script: str, /) -> AsyncCursor:
        """Run several statements, separated by semicolons."""
        return await self.cursor().executescript(script)

    async def enqueue(self, task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> PendingJob:
        """Make a job in the transaction, as `Connection.enqueue` does."""
        return await self._runner.enqueue(encode_job(task, args, kwargs))

    async def commit(self) -> None:
        """Commit the transaction, as `Connection.commit` does."""
        await self._runner.commit(has_span=True)

    async def rollback(self) -> None:
        """Drop the transaction."""
        await self._runner.roll_back(has_span=True)

    async def close(self) -> None:
        """Drop the transaction and close the connection."""
        try:
            await self._runner.close()
        finally:
            if self._closes_client:
                assert isinstance(self._calls, Client)
                await close_after_turn(self._calls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        """Commit, or roll back after an exception; then close the connection, which belongs to its event loop."""
        commits = kind is None and not self._runner.state.has_reported_loss  # as in `Connection._commit_implicitly`
        try:
            await (self._runner.commit(has_span=True) if commits else self._runner.roll_back(has_span=True))
        finally:
            await self.close()
