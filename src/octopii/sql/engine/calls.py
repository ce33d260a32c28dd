"""Lets SQLite call functions in Python: those of a subclass, `REGEXP`, and the mathematical ones.

What a function raises is an error of its statement, and so a replicated result. That has only the name of the
exception, because its text may have an address in memory or a path.
"""

import importlib
import re
import sqlite3
import threading
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from functools import cache, partial
from typing import Any, Final, Protocol, TypeAlias

import apsw

from octopii.errors import ConfigError
from octopii.sql.engine.mathematics import MATHEMATICAL_FUNCTIONS
from octopii.sql.engine.patterns import REGEXP
from octopii.sql.functions import Accumulator, Aggregate, Function, FunctionContext
from octopii.sql.messages import Value
from octopii.sql.tokens import tokens, unquote
from octopii.version import STACK_RESERVE_VERSION

Functions: TypeAlias = Sequence[Function | Aggregate]

STEPS_PER_CALL = 200
"""What a call counts towards `MAX_STEPS`. A small function takes about as long as that many steps of SQLite."""

_OLDEST_APSW: Final = (3, 55)
_LIBRARIES: Final = {"mpmath": "mpmath", "google-re2": "re2"}  # the module of each package
_HOST_ERRORS: Final = (OSError, MemoryError, ImportError)
_MATHEMATICAL_NAMES: Final = frozenset(each.name for each in MATHEMATICAL_FUNCTIONS)
_MATHEMATICAL_WORD: Final = re.compile(rf"\b(?:{'|'.join(sorted(_MATHEMATICAL_NAMES))})\b")
_BEFORE_A_TABLE: Final = frozenset({"table", "on", "references"})
_OPERATORS: Final = frozenset({"like", "glob", "regexp", "match"})  # each calls the function of its name


def check_functions(functions: object, libraries: object) -> None:
    """Raise `TypeError` unless these are the `sql_functions` and `sql_libraries` of a class."""
    if not isinstance(functions, list | tuple) or not all(isinstance(each, Function | Aggregate) for each in functions):
        raise TypeError(f"sql_functions has to be a list of sql.Function and sql.Aggregate, not {functions!r:.100}")
    if not isinstance(libraries, list | tuple) or not all(isinstance(each, str) for each in libraries):
        raise TypeError(f"sql_libraries has to be a list of names of packages, not {libraries!r:.100}")


def check_apsw(error_type: type[Exception]) -> None:
    """Raise an error if this apsw must not run replicated statements. A client runs none, so any version serves it."""
    version = apsw.apsw_version()
    if tuple(map(int, version.split(".")[:2])) < _OLDEST_APSW:
        raise error_type(
            f"running SQL needs apsw 3.55 or newer, because a statement that fails in {version} can keep some of its "
            "changes; run: pip install --upgrade 'octopii[sql]'. If a cluster has data from this apsw, first deploy "
            "the newer one with Octopii 1.8, and run REINDEX; see docs/upgrade.md"
        )


def library_versions(owner: object) -> str:
    """Return the versions of SQLite, and of the packages that a state machine, its class and their bases list.

    Only a node asks for them, so clients neither load these packages nor need them.
    """
    check_apsw(ConfigError)
    check_functions((), vars(owner).get("sql_libraries", ()))  # its class has not seen what `__init__` sets
    listed = (name for each in (owner, *type(owner).__mro__) for name in vars(each).get("sql_libraries", ()))
    names = sorted({*_LIBRARIES, *listed})
    return "-".join((*map(_load, names), f"sqlite{apsw.sqlite_lib_version()}"))


@cache
def _load(package: str) -> str:
    """Return the name of a package with its version. Ours are imported now, before an upgrade can replace the files."""
    from importlib import metadata

    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        wanted = "'octopii[sql]'" if package in _LIBRARIES else package
        raise ModuleNotFoundError(
            f"the SQL functions of a node need {package}, which is not installed; run: pip install {wanted}",
            name=package,
        ) from None
    if package in _LIBRARIES:
        importlib.import_module(_LIBRARIES[package])
    return f"{package}{'_' if package[-1].isdigit() else ''}{version}"


class _Caller(FunctionContext, Protocol):
    """The connection whose statements call the functions."""

    cluster_version: int


class FunctionCalls:
    """The calls of one connection. `steps` adds up their cost until the owner resets it.

    `context` is None outside of a transaction of the log, where no function takes one.
    """

    def __init__(self, functions: Functions, context: _Caller | None, *, is_replicated: bool) -> None:
        self._functions = functions
        self._context = context
        self._is_replicated = is_replicated
        self._pure = [each.function for each in functions if isinstance(each, Function) and not each.takes_context]
        self.steps: int = 0

    def install(self, connection: apsw.Connection) -> None:
        """Define the functions. Those of the subclass come last, so they replace others of the same name."""
        mathematical = MATHEMATICAL_FUNCTIONS if self._is_replicated or _schema_has_mathematics(connection) else ()
        flags = apsw.SQLITE_INNOCUOUS  # a schema may use them
        for each in (REGEXP, *mathematical, *self._functions):
            if isinstance(each, Aggregate):
                begin: Any = partial(self._begin_group, each)
                connection.create_aggregate_function(each.name, begin, each.arguments, flags=flags)
                continue
            context = [self._context] if each.takes_context else []
            call = partial(self._evaluate, each.name, each.function, *context)
            connection.create_scalar_function(each.name, call, each.arguments, deterministic=not context, flags=flags)

    def _begin_group(self, aggregate: Aggregate) -> tuple[Accumulator, Callable[..., Any], Callable[..., Any]]:
        name = aggregate.name
        return (
            self._call(name, aggregate.factory),
            partial(self._call, name, lambda group, *values: group.step(*values)),
            partial(self._evaluate, name, lambda group: group.finalize()),
        )

    def _evaluate(self, name: str, function: Callable[..., Any], *values: Value) -> Value:
        result = self._call(name, function, *values)
        if isinstance(result, int) and not -(2**63) <= result < 2**63:
            raise _statement_error(f"{name}() returned an integer of more than 64 bits")
        if result is not None and not isinstance(result, int | float | str | bytes):
            raise _statement_error(f"{name}() returned a {type(result).__name__}, not None, int, float, str or bytes")
        return result

    def _call(self, name: str, function: Callable[..., Any], *values: Value) -> Any:
        self.steps += STEPS_PER_CALL
        try:
            try:
                return function(*values)
            except RecursionError:
                # A statement may run at several depths: in a trial and in a commit, or again in a fresh run. So only a
                # whole stack may decide that a function fails. A second call is safe unless the first had an effect.
                is_pure = self._is_replicated and function in self._pure
                if not is_pure or self._context is None or self._context.cluster_version < STACK_RESERVE_VERSION:
                    raise
                return _call_with_whole_stack(function, values)
        except _HOST_ERRORS as error:
            raise OSError(f"the SQL function {name}() failed on this host: {error!r}") from error
        except sqlite3.Error as error:
            raise _statement_error(f"{name}(): {error}") from error
        except Exception as error:
            details = "" if self._is_replicated else f": {error!s:.1000}"
            raise _statement_error(f"{name}() raised {type(error).__name__}{details}") from error


def _call_with_whole_stack(function: Callable[..., Any], values: tuple[Value, ...]) -> Any:
    """Call a function on a new thread, and wait for it."""
    outcome: Future[Any] = Future()

    def call() -> None:
        try:
            outcome.set_result(function(*values))
        except BaseException as error:  # noqa: BLE001  (the waiting thread raises it)
            outcome.set_exception(error)

    try:
        threading.Thread(target=copy_context().run, args=(call,), name="octopii-sql-function", daemon=True).start()
    except RuntimeError as error:
        raise OSError(f"cannot start a thread: {error}") from error
    return outcome.result()


def define_for_indexes(connection: apsw.Connection, functions: Functions) -> None:
    """Define the functions in Python that an index can use, as a command has them."""
    usable = [each for each in functions if isinstance(each, Function) and not each.takes_context]
    FunctionCalls(usable, None, is_replicated=True).install(connection)


def _schema_has_mathematics(connection: apsw.Connection) -> bool:
    """Whether an index or a column may depend on the last digit. If not, plain reads use SQLite's fast functions."""
    rows = connection.execute("SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE type IN ('table', 'index')").fetchall()
    return any(isinstance(sql, bytes) and _calls_mathematics(sql.decode(errors="replace").lower()) for (sql,) in rows)


def _calls_mathematics(definition: str) -> bool:
    if not _MATHEMATICAL_WORD.search(definition):  # much faster than the tokens
        return False
    return calls_any(definition, _MATHEMATICAL_NAMES)


def calls_any(definition: str, names: Collection[str]) -> bool:
    """Whether a definition calls one of these functions. A table may have such a name: `CREATE TABLE log (...)`."""
    words = list(tokens(definition.lower()))
    return any(
        (after == "(" or name in _OPERATORS) and unquote(name) in names and before not in _BEFORE_A_TABLE
        for before, name, after in zip(words, words[1:], words[2:], strict=False)
    )


def _statement_error(message: str) -> apsw.Error:
    error: Any = apsw.SQLError(message.encode(errors="replace").decode())
    error.result = error.extendedresult = apsw.SQLITE_ERROR
    return error  # type: ignore[no-any-return]
