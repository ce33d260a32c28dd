"""Refuses a program's own version of a built-in function, because statements would silently call SQLite's."""

import sqlite3
from contextlib import closing
from functools import cache
from typing import Final

import apsw

from octopii.sql.client.transactions import TransactionRunner
from octopii.sql.engine.mathematics import MATHEMATICAL_FUNCTIONS
from octopii.sql.exceptions import result_from_reply
from octopii.sql.functions import RESERVED_NAMES
from octopii.sql.messages import Read, Statement

MISSING_IN_SOME_BUILDS: Final = frozenset({
    "regexp", "sign", "median", "percentile", "percentile_cont", "percentile_disc",
    "ceil", "ceiling", "degrees", "floor", "mod", "pi", "radians", "sqrt", "trunc",
    *(each.name for each in MATHEMATICAL_FUNCTIONS),
})  # fmt: skip
"""Libraries define these only for builds of SQLite that lack them, so the nodes' functions will do."""

_FIND_FUNCTION_OF_CLASS: Final = "SELECT narg FROM pragma_function_list WHERE name = ? AND NOT builtin"


def replaced_built_ins(name: str, arguments: int) -> set[int]:
    """Return the numbers of arguments for which a function with this name in lower case would hide one of SQLite.

    A negative number means any.
    """
    counts = {count for each, count in _built_ins() if each == name}
    if arguments == -1:
        return counts
    # With another number, as that of the `rank` which programs define for FTS4, a call fails and is not misread.
    return {arguments for count in counts if count < 0 or count == arguments}


async def require_on_nodes(runner: TransactionRunner, name: str, arguments: int) -> None:
    """Raise `NotSupportedError` unless the nodes' `sql_functions` replace the same functions. `name` is lower case."""
    if name in RESERVED_NAMES:
        raise sqlite3.NotSupportedError(f"the nodes' {name}() cannot be replaced: leave your function out")
    async with runner.mutex:
        runner.check_open()
        reply = await runner.channel.query(Read(Statement(_FIND_FUNCTION_OF_CLASS, [[name]])))
    counts = {count for (count,) in result_from_reply(reply).rows}
    if -1 not in counts and not replaced_built_ins(name, arguments) <= counts:
        raise sqlite3.NotSupportedError(
            f"statements run on the nodes, so they would call SQLite's own {name}() instead of this program's: add "
            "yours to the nodes' sql_functions, with the same number of arguments (see docs/sql.md), or "
            "leave it out if SQLite's will do"
        )


@cache
def _built_ins() -> list[tuple[str, int]]:
    with closing(apsw.Connection("")) as connection:
        rows = connection.execute("SELECT name, narg FROM pragma_function_list WHERE builtin")
        return [(name, count) for name, count in rows]
