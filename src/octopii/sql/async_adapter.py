"""Presents an `AsyncConnection` as the blocking connection that SQLAlchemy's core calls from its greenlets."""

import asyncio
from contextlib import suppress
from typing import Any, Final, Self

from sqlalchemy.connectors.asyncio import AsyncAdapt_dbapi_connection, AsyncAdapt_dbapi_cursor
from sqlalchemy.util.concurrency import await_only, in_greenlet

from octopii.sql.connection_classes import AsyncConnection

_CLOSING: Final[set["asyncio.Task[None]"]] = set()
"""The tasks that close a connection, one for each. An event loop does not keep its tasks alive."""


class _Cursor(AsyncAdapt_dbapi_cursor):
    """Has the shortcuts of `sqlite3` that hooks use."""

    __slots__ = ()

    def execute(self, operation: Any, parameters: Any = None) -> Self:
        super().execute(operation, parameters)
        return self

    def executescript(self, script: str) -> Self:
        await_only(self._connection.executescript(script))
        return self


class AsyncAdapter(AsyncAdapt_dbapi_connection):
    """A connection in the pool of an `AsyncEngine`."""

    __slots__ = ("_loop",)
    _cursor_cls = _Cursor

    def __init__(self, dbapi: Any, connection: AsyncConnection) -> None:
        super().__init__(dbapi, connection)  # type: ignore[arg-type]
        self._loop = asyncio.get_running_loop()

    @property
    def isolation_level(self) -> Any:
        """That of the connection, as in the module `sqlite3`."""
        return self._connection.isolation_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self._connection.isolation_level = level

    @property
    def autocommit(self) -> bool:
        """Whether each statement is a transaction of its own."""
        return bool(self._connection.autocommit)

    @autocommit.setter
    def autocommit(self, autocommit: bool) -> None:
        self._connection.autocommit = autocommit

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction has begun."""
        return bool(self._connection.in_transaction)

    def cursor(self, server_side: bool = False) -> Any:
        """Return a cursor. Only one that is `server_side` fetches its rows when they are asked for."""
        self._loop = asyncio.get_running_loop()  # a pool may outlive a loop
        return super().cursor(server_side)

    def execute(self, operation: Any, parameters: Any = None) -> Any:
        """Run a statement, and return its cursor. SQLAlchemy 2.0 lacks this."""
        return self.cursor().execute(operation, parameters)

    def executescript(self, script: str) -> Any:
        """Run several statements."""
        return self.cursor().executescript(script)

    def close(self) -> None:
        """Close the connection. This goes on if the caller is cancelled, so that other writers get their turn."""
        await_only(asyncio.shield(self._start_closing()))

    def terminate(self) -> None:
        """Close the connection, and raise nothing: the pool would lose a place. Any thread may call this."""
        if in_greenlet() and (task := asyncio.current_task()) is not None and task.cancelling():
            with suppress(asyncio.CancelledError):  # the first one is on its way up
                self.close()  # the loop may end with this task
        else:  # for example the garbage collector, which cannot wait
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._start_closing)

    def _start_closing(self) -> "asyncio.Task[None]":
        task = asyncio.create_task(self._connection.close())
        _CLOSING.add(task)
        task.add_done_callback(_CLOSING.discard)
        return task
