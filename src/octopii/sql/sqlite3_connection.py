"""The connection of `connect(..., transactions="sqlite3")`, for libraries that take a `sqlite3.Connection`.

autocommit                   a transaction begins                         commit() and rollback()
LEGACY_TRANSACTION_CONTROL   as `isolation_level` says                    end it
False                        at once; its first statement takes the turn  end it, and begin the next
True                         only at BEGIN or SAVEPOINT                   do nothing
"""

import _thread
import sqlite3
import sys
from contextlib import suppress
from typing import Any

from octopii.base.units import Duration
from octopii.client.api.calls import Calls, blocking
from octopii.sql.client.built_ins import require_on_nodes
from octopii.sql.client.connection_base import RowFactory, check_isolation_level
from octopii.sql.client.transactions import LEGACY_TRANSACTION_CONTROL, TransactionRunner
from octopii.sql.connection_classes import Connection
from octopii.sql.cursors import Cursor
from octopii.sql.stand_in import accept_function, call_timeout


class Sqlite3Cursor(Cursor):
    """A cursor that passes `isinstance(cursor, sqlite3.Cursor)`."""

    description = None  # `row_factory` is set first

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return sqlite3.Cursor

    @property
    def row_factory(self) -> RowFactory | None:
        """Converts the rows that have not been fetched yet."""
        return self._row_factory

    @row_factory.setter
    def row_factory(self, factory: RowFactory | None) -> None:
        self._row_factory = factory
        if self.description:
            self._convert = None if factory is None else self._bind(factory)
            self._set_rows(self._unconverted_rows)


class Sqlite3Connection(Connection):
    """A locking connection that passes `isinstance(connection, sqlite3.Connection)`, and follows Python 3.12."""

    _closes_client = False  # for `__del__`, if an argument is refused

    def __init__(self, calls: Calls, *, autocommit: int | None, timeout: Duration | None, **options: Any) -> None:
        super().__init__(calls, transactions="locking", autocommit=None, timeout=call_timeout(timeout), **options)
        self._runner.state.callers.is_stand_in = True
        self.autocommit = LEGACY_TRANSACTION_CONTROL if autocommit is None else autocommit

    def __del__(self) -> None:
        """Libraries often just drop a connection. The collector may have interrupted the client, so do not wait."""
        if self._closes_client and not sys.is_finalizing():
            with suppress(sqlite3.ProgrammingError, RuntimeError):  # it is closed, or the program is ending
                self._runner.check_open()
                _thread.start_new_thread(self.close, ())

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return sqlite3.Connection

    @property
    def autocommit(self) -> Any:
        """True, False or `LEGACY_TRANSACTION_CONTROL`. Setting True commits, and setting False begins a transaction."""
        return self._runner.sqlite3_autocommit

    @autocommit.setter
    def autocommit(self, autocommit: int) -> None:
        if not isinstance(autocommit, bool) and autocommit != LEGACY_TRANSACTION_CONTROL:
            raise ValueError(f"autocommit has to be True, False or LEGACY_TRANSACTION_CONTROL (-1), not {autocommit!r}")
        self._runner.check_open()
        if self._runner.state.has_reported_loss:
            super().rollback()  # as in `_commit_implicitly`
        self._runner.sqlite3_autocommit = autocommit
        self._update_mode()
        if autocommit is True:
            super().commit()
        elif autocommit is False and not self.in_transaction:
            self.execute("BEGIN")

    @property
    def isolation_level(self) -> str | None:
        """Says which statements begin a transaction, unless `autocommit` is True or False."""
        return self._chosen_level

    @isolation_level.setter
    def isolation_level(self, level: str | None) -> None:
        self._chosen_level = None if level is None else check_isolation_level(level)
        self._update_mode()
        if level is None:
            self._commit_implicitly()

    def _update_mode(self) -> None:
        needs_begin = self.autocommit != LEGACY_TRANSACTION_CONTROL or self._chosen_level is None
        self._runner.set_mode(autocommit=needs_begin, isolation_level=self._chosen_level or "")

    def cursor(self, factory: object = sqlite3.Cursor) -> Cursor:
        """Return a new cursor."""
        if factory is not sqlite3.Cursor:
            raise TypeError("a subclass of sqlite3.Cursor works only on a file: leave it out, and use row_factory")
        self._runner.check_open()
        return Sqlite3Cursor(self)

    def commit(self) -> None:
        """Commit the transaction, unless `autocommit` is True."""
        self._runner.check_open()
        if self.autocommit is not True:
            blocking(TransactionRunner.commit)(self._runner, has_span=True, reopens=self.autocommit is False)

    def rollback(self) -> None:
        """Drop the transaction, unless `autocommit` is True."""
        self._runner.check_open()
        if self.autocommit is not True:
            blocking(TransactionRunner.roll_back)(self._runner, has_span=True, reopens=self.autocommit is False)

    def create_function(self, name: str, narg: int = -1, *_arguments: object, **options: Any) -> None:
        """Accept a function, but never call it. A statement that needs it fails, unless the nodes have its name.

        Raises `NotSupportedError` if it would replace a built-in function, and the nodes' `sql_functions` do not.
        """
        arguments = options.get("n_arg", narg)
        if not accept_function(self._runner, name, arguments):
            blocking(require_on_nodes)(self._runner, name.lower(), arguments)

    create_aggregate = create_window_function = create_function

    def create_collation(self, name: str, _compare: object, /) -> None:
        """Accept a collation, but never call it. A statement that needs it fails."""
        if name.lower() in ("binary", "nocase", "rtrim"):
            raise sqlite3.NotSupportedError(f"the nodes' collation {name} cannot be replaced: sort in your program")
