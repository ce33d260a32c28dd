"""Keeps what the writing connection remembers from deciding a result, from `CONNECTION_STATE_VERSION` on.

Members differ in what their connections have run: one has tried transactions, and another has just restarted. A new
connection for each transaction would hide that, but costs far more than a small transaction.

    what SQLite remembers                          what makes it the same on all members
    which views and virtual tables it has loaded   a new connection loads all of them
    the settings of a full-text table              a transaction that writes them counts as a change of the schema
    statements compiled under defer_foreign_keys   they expire when the setting changes
    statements that FTS4 has compiled while rows   they expire when the hash continues
    were not hashed
    values bound to FTS5's statements              the table that gets such a value for a moment is not hashed
    the steps of a virtual table's statements      near the limit on steps, a new connection counts them again

tests/sql/differential searches for further cases.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import apsw

AUTOMERGE_ROW_ID: Final = 2
"""The row of the table NAME_stat in which FTS3 and FTS4 store their only setting."""

_LOADED_ON_DEMAND: Final = """
    SELECT CAST(name AS BLOB), type = 'table' FROM sqlite_schema WHERE type IN ('table', 'view') AND rootpage = 0
"""


class ConnectionState:
    """Watches one new connection. It calls `on_schema_change` if no further transaction may use that connection."""

    def __init__(self, connection: apsw.Connection, on_schema_change: Callable[[], None]) -> None:
        self._connection = connection
        self._on_schema_change = on_schema_change
        self.virtual_tables: Final = _load_schema(connection)
        self._fts5_settings = self.shadow_tables("config")
        self._fts4_settings = self.shadow_tables("stat")
        self.has_deferred: bool = False
        """Whether the last transaction has set `defer_foreign_keys`."""
        self.must_expire: bool = False
        """Whether `expire_statements` has to be called before the next statement."""

    def shadow_tables(self, suffix: str) -> set[str]:
        """Return the names that virtual tables give to one kind of their own tables."""
        return {f"{name}_{suffix}" for name in self.virtual_tables}

    def on_prepare(self, action: int, name: str, value: str | None) -> None:
        """SQLite compiles a statement, which may be one of a virtual table. These are the authorizer's arguments."""
        if action == apsw.SQLITE_PRAGMA and value is not None and name.lower() == "defer_foreign_keys":
            self.has_deferred = True
            self.must_expire = True  # compiling it sets it, but SQLite expires statements only if it also runs
        writes_settings = action == apsw.SQLITE_INSERT and name in self._fts5_settings
        creates_settings = action == apsw.SQLITE_CREATE_TABLE and name in self._fts4_settings
        if writes_settings or creates_settings:
            self._on_schema_change()

    def on_automerge_row(self, table: str) -> None:
        """The row `AUTOMERGE_ROW_ID` of a table is written."""
        if table in self._fts4_settings:
            self._on_schema_change()

    def on_unhashed_statement(self) -> None:
        """A DELETE that a virtual table compiles meanwhile would never report its rows."""
        if self.virtual_tables:
            self.must_expire = True

    def expire_statements(self) -> None:
        """Let SQLite compile each statement again before its next run, as it has to for a new authorizer."""
        self._connection.authorizer = self._connection.authorizer
        self.must_expire = False


def _load_schema(connection: apsw.Connection) -> list[str]:
    """Load all views and virtual tables, and return the names of the virtual tables."""
    virtual_tables = []
    rows: Any = connection.execute(_LOADED_ON_DEMAND, can_cache=False).fetchall()
    for raw_name, is_virtual in rows:
        name = raw_name.decode(errors="replace")
        quoted = "`" + name.replace("`", "``") + "`"
        condition = "0"
        if is_virtual:
            virtual_tables.append(name)
            # FTS5 reads the version of its settings only when it looks a term up, and 'rebuild' stores that version.
            condition = f"{quoted} MATCH 'octopii123' LIMIT 1"
        with suppress(apsw.Error, UnicodeDecodeError):  # other virtual tables are loaded before they refuse MATCH
            connection.execute(f"SELECT 1 FROM {quoted} WHERE {condition}", can_cache=False).fetchall()
    return virtual_tables
