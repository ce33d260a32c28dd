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
    """A connection to the database of a cluster. A transaction belongs to one thread; see `check_same_thread`.

    `CURRENT_TIMESTAMP` and `now` are the time at which the statement runs. `last_insert_rowid()`, `changes()` and
    `total_changes()` belong to the connection. After `PRAGMA query_only=ON`, a connection can neither write nor
    enqueue. Give busy connections the same values of such pragmas, because a member prepares its statements again at
    each change.

    A client with the role `read` cannot write: the statement raises at once, with `PermissionDenied` as the cause. It
    cannot take the turn either, which a locking BEGIN needs. To read several tables in one state, let it use an
    optimistic transaction.

    **The turn.** A locking transaction holds the turn from its first statement after BEGIN, or from BEGIN IMMEDIATE, to
    its end. Single writes, optimistic commits and the reads of other locking transactions wait meanwhile. A commit, a
    rollback, `close`, garbage collection and the end of the program free the turn as soon as the cluster can be
    reached. If the program is killed or cut off, or closes its client while the cluster is down, the turn is free after
    15 s. A change of leader does not take the turn away, and starts these 15 s again. A locking transaction raises
    `SerializationFailure` only if it has lost the turn, and another writer has changed what it has read, or if a
    command of a class with tables has changed that.

    **Large transactions.** A transaction that sends its statements ahead survives snapshots, restarts of members and a
    new leader. If it loses its turn, it raises `SerializationFailure`. If sending fails or reaches the limit, all
    further statements and the commit raise `OperationalError` until you roll back.

    **Threads.** If a thread uses a connection while another thread has a transaction open on it, that transaction is
    rolled back. The call raises `ProgrammingError`, and so does the other thread's next statement or commit. Threads
    can still hand a connection over between two transactions, share it in autocommit, and run SELECTs together in a
    transaction that has not written. If your threads take turns in one transaction, pass `check_same_thread=False`.
    SQLAlchemy's engines do that by default.

    With that option, and with `connect_async`, callers that share a connection share its transaction, and their calls
    run one at a time. So one caller's commit also commits the writes of the others, and its error or rollback can drop
    them. If the connection knows whose writes were dropped, that caller's commit raises an error. If some of its writes
    were committed, the error says that the outcome is unknown. The connection does not always know, so give each caller
    its own.
    """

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
        counts from the commit. A transaction with a job counts as one that writes, so every member repeats its reads.

        The result has the `id` of the job once the commit has returned. If you need a name for the job before that,
        choose one: pass `task.options(idempotency_key=name)`, and later call `client.jobs.find(task, name)`.

        Raises `TypeError` for wrong arguments, and `TooLarge`. If the cluster refuses a job, the commit rolls the whole
        transaction back. It raises `IntegrityError` for an idempotency key that was used with other arguments, and
        `OperationalError` for a full queue.
        """
        return blocking(TransactionRunner.enqueue)(self._runner, encode_job(task, args, kwargs))

    def commit(self) -> None:
        """Commit the transaction. When it returns, a majority of the members has it on disk.

        Raises `SerializationFailure` if the transaction has to be repeated. If an `OperationalError` says that the
        outcome is unknown, the transaction may have been committed, once: a lost connection or leader does not repeat a
        commit. A signal handler that interrupts a commit cannot use the transaction, so let it only set a flag or raise
        an exception.

        **Roll back after every error,** because some errors end a transaction that an SQLite file would keep: a
        `SerializationFailure`, a statement above `MAX_STEPS`, a text that is not UTF-8, or a failed commit. A
        connection that never rolls back recovers by itself, but may raise one more error first:

        - If the error of a statement has dropped earlier writes, further statements run, but the next commit rolls back
          and raises. Its error is a `SerializationFailure` if a retry can help.
        - If a commit has raised "database is locked", or another retryable error of the cluster, a second commit sends
          the transaction again. It does so only if the transaction is not large, and one thread or task has made all
          writes and both commits. With `transactions="sqlite3"`, that must be the main thread.
        - After any other failed commit, a second commit raises an error that is not retryable.
        - Any statement after a failed commit begins a new transaction, so the writes of the failed one are gone. The
          next commit gives a `RuntimeWarning` if it has fewer writes than the failed one, and always with
          `transactions="sqlite3"`.
        - If you have caught the error of a commit, the end of a `with` block rolls back and raises nothing. So does a
          switch to autocommit.
        - In autocommit, BEGIN counts as a rollback. A write between the error and the next BEGIN is committed by
          itself. If earlier writes were dropped, a commit then says that the outcome is unknown.
        - With `transactions="sqlite3"` and `autocommit=False`, the first statement after the error is refused too.

        In a locking transaction, a deferred constraint that fails at the commit leaves the transaction open, as in
        SQLite. A nested block that has raised leaves nothing in its transaction, even during an outage.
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
