"""`self.db` and its cursors. They follow the module `sqlite3`, and raise its exceptions."""

import sqlite3
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self, TypeAlias

from octopii.machine_api.outbox import ACTIVE, is_in_effect
from octopii.sql.engine.known import MAX_KNOWN_CHARACTERS, MAX_KNOWN_STATEMENTS
from octopii.sql.messages import Parameters, Result, Statement
from octopii.sql.tables.parameters import copy_parameters, plain_text
from octopii.sql.tables.stack import TOO_DEEP, require_reserve
from octopii.sql.tokens import first_word, from_first_word
from octopii.version import DB_REMEDIES_VERSION, LIKE_SQLITE3_VERSION, STACK_RESERVE_VERSION

GivenParameters: TypeAlias = Sequence[Any] | Mapping[str, Any]

_ROW_STATEMENTS: Final = frozenset({"select", "values", "with", "insert", "update", "delete", "replace"})
_SCHEMA_STATEMENTS: Final = frozenset({"create", "alter", "drop", "reindex", "analyze"})
_TRANSACTION_STATEMENTS: Final = frozenset({"begin", "commit", "end", "rollback", "savepoint", "release"})

_ONE_TRANSACTION: Final = (
    "a command is one transaction: it commits by returning, and rolls back by raising; to undo only a part, call "
    "another command and catch its exception"
)


class _TupleRows:
    """Refuses `row_factory`, which a program would otherwise set without an effect."""

    __slots__ = ()

    @property
    def row_factory(self) -> None:
        """Always None, because rows are tuples."""
        return None

    @row_factory.setter
    def row_factory(self, _factory: object) -> None:
        remedy = ", as in [Order(*row) for row in cursor]"
        if is_in_effect(DB_REMEDIES_VERSION):
            remedy = "; for dicts, use dict(zip([column[0] for column in cursor.description], row))"
        raise AttributeError(f"self.db has no row_factory: rows are tuples, so unpack them{remedy}")


class Cursor(_TupleRows):
    """The result of one statement. The statement has run to its end, so later ones do not change these rows."""

    __slots__ = ("_columns", "_rows", "lastrowid", "rowcount")

    def __init__(self, result: Result) -> None:
        self._columns = result.columns
        self._rows = iter(result.rows)
        self.rowcount: int = result.row_count
        """The number of rows that the statement has changed; -1 if it only reads."""
        self.lastrowid: int = result.last_row_id
        """The id of the last row that the command has inserted; 0 if there is none."""

    @property
    def description(self) -> tuple[tuple[Any, ...], ...] | None:
        """For each column, its name and six times None; None if the statement has no columns."""
        if self._columns is None:
            return None
        return tuple((name, None, None, None, None, None, None) for name, _type in self._columns)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        """Return the next row, or None if there is none."""
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        """Return up to `size` further rows, or all of them for a negative size."""
        if isinstance(size, int) and size < 0 and is_in_effect(LIKE_SQLITE3_VERSION):
            return self.fetchall()
        return list(islice(self._rows, size))

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return list(self._rows)

    def close(self) -> None:
        """Do nothing, because the cursor holds no statement open."""


class Db(_TupleRows):
    """Runs statements on the tables of one state machine."""

    __slots__ = ("_run",)

    def __init__(self, run: Callable[[Statement], Result]) -> None:
        self._run = run

    def execute(self, sql: str, parameters: GivenParameters = (), /) -> Cursor:
        """Run one statement that reads or changes rows."""
        try:
            require_reserve()
        except RecursionError:
            _refuse_depth()
        text = _known_text(sql) if type(sql) is str and len(sql) <= MAX_KNOWN_CHARACTERS else _checked_text(sql)
        return Cursor(self._run(Statement(text, [copy_parameters(text, parameters)])))

    def executemany(self, sql: str, parameters: Iterable[GivenParameters], /) -> Cursor:
        """Run a statement that changes rows, once for each set of parameters. The cursor has no rows.

        If a set fails or is refused, the sets before it have run.
        """
        try:
            require_reserve()
        except RecursionError:
            _refuse_depth()
        text = _checked_text(sql)
        if first_word(text) in ("select", "values"):
            raise sqlite3.ProgrammingError("executemany() returns no rows: call execute() for each SELECT")
        if isinstance(parameters, Sequence):
            sets: list[Parameters] = []
            try:
                for each in parameters:
                    sets.append(copy_parameters(text, each))
            except Exception:
                if sets and is_in_effect(LIKE_SQLITE3_VERSION):
                    self._run(Statement(text, sets))
                raise
            result = self._run(Statement(text, sets))
            if not sets:
                self._compile(text)
            return Cursor(Result(None, [], result.row_count, result.last_row_id))

        # A generator may read the tables for each set, and then has to see the rows of the earlier sets.
        row_count = 0
        last_row_id = None
        for each in parameters:
            result = self._run(Statement(text, [copy_parameters(text, each)]))
            row_count += max(0, result.row_count)
            last_row_id = result.last_row_id
        if last_row_id is None:
            self._compile(text)
        return Cursor(Result(None, [], row_count, last_row_id or 0))

    def _compile(self, text: str) -> None:
        """Raise the error of a statement that has no set to run with, for example if its table is missing."""
        if not is_in_effect(LIKE_SQLITE3_VERSION):
            return
        with suppress(sqlite3.ProgrammingError):  # the values are missing, which is noticed after the compilation
            self._run(Statement(f"EXPLAIN QUERY PLAN {from_first_word(text)}"))

    def commit(self) -> NoReturn:
        """Raises `NotSupportedError`, because a command commits by returning."""
        raise sqlite3.NotSupportedError(f"leave out commit(), because {_ONE_TRANSACTION}")

    def rollback(self) -> NoReturn:
        """Raises `NotSupportedError`, because a command rolls back by raising."""
        raise sqlite3.NotSupportedError(f"leave out rollback(), because {_ONE_TRANSACTION}")

    if not TYPE_CHECKING:  # a type checker should report the name itself

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(f"self.db has no {name}: call its execute() or executemany(), which return a cursor")

    def __enter__(self) -> NoReturn:
        raise sqlite3.NotSupportedError(f"leave out `with self.db`, because {_ONE_TRANSACTION}")

    def __exit__(self, *_error: object) -> None:
        """Python looks for this method before it calls `__enter__`."""


def _refuse_depth() -> None:
    """A statement lacks its reserve of the stack. A further call here might not fit either."""
    outbox = ACTIVE.outbox
    if outbox is None or outbox.environment.cluster_version >= STACK_RESERVE_VERSION:
        raise RecursionError(TOO_DEEP) from None


def _checked_text(sql: str) -> str:
    """Return the text of a statement that reads or changes rows. Raises an exception for any other."""
    if not isinstance(sql, str):
        raise TypeError(f"a statement has to be a str, not {type(sql).__name__}")
    word = first_word(sql)
    if word in _ROW_STATEMENTS:
        return plain_text(sql)
    if word in _TRANSACTION_STATEMENTS:
        raise sqlite3.NotSupportedError(f"leave out {word.upper()}, because {_ONE_TRANSACTION}")
    if word in _SCHEMA_STATEMENTS:
        raise sqlite3.NotSupportedError(f"a method cannot run {word.upper()}: append a script to the class's schema")
    if word == "pragma":
        raise sqlite3.NotSupportedError("leave out PRAGMA: the settings are fixed, and foreign keys are enforced")
    raise sqlite3.NotSupportedError(
        f"self.db runs only SELECT, INSERT, UPDATE, DELETE and REPLACE, not {word!a:.40}: correct the statement, or "
        "run it with octopii sql"
    )


_known_text: Final = lru_cache(MAX_KNOWN_STATEMENTS)(_checked_text)
