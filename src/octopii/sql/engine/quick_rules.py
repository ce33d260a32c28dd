"""Decides which statements have only short steps, so that counting their steps limits their time.

One call of a function such as like() or replace() can take seconds, and so can one step of a virtual table. So a
statement may use only ordinary tables and the functions that are listed here. SQLite's authorizer reports what it uses,
also through views, triggers and foreign keys. It does not report the functions in checks, defaults, generated columns
and indexes, so those are looked up in the text of the definitions.
"""

from collections.abc import Collection
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import apsw

from octopii.sql.messages import Statement
from octopii.sql.tokens import tokens, unquote

# None may depend on the limit on values, except by failing.
_SHORT_FUNCTIONS: Final = frozenset({
    "abs", "avg", "char", "coalesce", "count", "current_date", "current_time", "current_timestamp", "date", "datetime",
    "ifnull", "iif", "json_valid", "length", "lower", "max", "min", "nullif", "round", "sum", "time", "total", "typeof",
    "upper",
})  # fmt: skip

_OPERATORS: Final = frozenset({"like", "glob", "regexp", "match"})
_TABLE_ACTIONS: Final = frozenset({apsw.SQLITE_READ, apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})

_DEFINITIONS: Final = """
    SELECT lower(sql), type = 'table' AND rootpage = 0 FROM sqlite_schema
    WHERE tbl_name = ? COLLATE NOCASE AND type != 'trigger' AND sql IS NOT NULL
"""


class QuickRules:
    """Prepares statements on a connection of its own, which knows the committed schema. It runs none of them."""

    def __init__(self, path: str, python_functions: Collection[str]) -> None:
        # On a read-only connection, SQLite would leave the triggers out.
        self._connection: Any = apsw.Connection(path, flags=apsw.SQLITE_OPEN_READWRITE, statementcachesize=0)
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 1)
        self._connection.execute("PRAGMA recursive_triggers=ON")  # then a REPLACE reports the triggers for DELETE
        # The garbage collector may close this connection last, on a thread that must not wait for the disk.
        self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        virtual = self._connection.execute("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0")
        self.has_virtual_tables: Final = bool(virtual.fetchall())
        """Then no statement of a transaction is quick. Any of them can make such a table write what it has buffered,
        which the authorizer does not report, and FTS4 silently drops a block that exceeds the limit on values."""
        built_in = {name for name, *_ in self._connection.execute("PRAGMA function_list")}
        self._long_functions = (built_in - _SHORT_FUNCTIONS) | _OPERATORS | {name.lower() for name in python_functions}

    def allows(self, statement: Statement) -> bool:
        """Whether a statement with this text may run on the node's thread."""
        tables: set[str] = set()

        def authorize(action: int, table: str, function: str, *_: object) -> int:
            if action in _TABLE_ACTIONS:
                tables.add(table)
                return apsw.SQLITE_OK
            is_short_call = action == apsw.SQLITE_FUNCTION and function.lower() not in self._long_functions
            return apsw.SQLITE_OK if is_short_call or action == apsw.SQLITE_SELECT else apsw.SQLITE_DENY

        with suppress(apsw.Error, UnicodeError):
            self._connection.authorizer = authorize
            cursor = self._connection.cursor()
            cursor.exec_trace = lambda *_: False  # the statement is only compiled
            try:
                with suppress(apsw.ExecTraceAbort):
                    cursor.execute(statement.text, statement.parameters[0])
            finally:
                self._connection.authorizer = None
            return all(map(self._allows_table, tables))
        return False

    def _allows_table(self, name: str) -> bool:
        definitions = self._connection.execute(_DEFINITIONS, (name,)).fetchall()
        for text, is_virtual in definitions:
            pairs = pairwise(tokens(text))
            called = {unquote(word) for word, after in pairs if after == "(" or word in _OPERATORS}
            if is_virtual or "->" in text or called & self._long_functions:
                return False
        return bool(definitions)  # a table such as json_each has none

    def close(self) -> None:
        """Close the connection."""
        self._connection.close(True)
