"""The steps that create the contents of an SQLite file again, with the same values, row ids and counters."""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import apsw

from octopii.sql.dumps.steps import Rows, Step, quote, reading, table_rows
from octopii.sql.dumps.virtual_tables import VirtualTable, shadow_table_owner

SCHEMA_QUERY = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql NOT NULL AND name NOT GLOB 'sqlite_*'"
"""Selects the fields of `SchemaEntry` for all that users have created."""


class SchemaEntry(NamedTuple):
    """A table, index, view or trigger. `table` is the table or view that it belongs to."""

    type: str
    name: str
    table: str
    sql: str

    @property
    def is_virtual(self) -> bool:
        """Whether it is a virtual table. SQLite stores the first words of each statement in this form."""
        return self.sql.upper().startswith("CREATE VIRTUAL TABLE")


@contextlib.contextmanager
def open_file(path: str, what: str) -> Iterator[apsw.Connection]:
    """Read one state of an SQLite file, even while a program writes to it. Raises `sqlite3.DatabaseError`."""
    # In WAL mode, any reader creates two files beside the database, and only one that may write deletes them again. But
    # such a connection would also move a log that it finds into the database.
    has_log = any(os.path.exists(os.path.realpath(path) + suffix) for suffix in ("-wal", "-journal"))
    flags = apsw.SQLITE_OPEN_READONLY if has_log else apsw.SQLITE_OPEN_READWRITE
    with reading(what), contextlib.closing(apsw.Connection(path, flags=flags)) as source:
        source.set_busy_timeout(5000)  # milliseconds, as in the module sqlite3
        source.execute("BEGIN")
        yield source


def shadow_tables(schema: Sequence[SchemaEntry]) -> dict[SchemaEntry, str]:
    """Return the shadow tables, each with the name of its virtual table in lower case."""
    virtual = {entry.name.lower() for entry in schema if entry.is_virtual}
    return {entry: owner for entry in schema if (owner := shadow_table_owner(entry.sql)) and owner in virtual}


def drop_statements(schema: Sequence[SchemaEntry]) -> Iterator[str]:
    """Yield statements that drop these tables and views. A virtual table takes its shadow tables along."""
    shadows = shadow_tables(schema)
    for entry in sorted(schema, key=lambda entry: not entry.is_virtual):
        if entry.type in ("table", "view") and entry not in shadows:
            yield f"DROP {entry.type.upper()} IF EXISTS {quote(entry.name)}"


class Contents:
    """The tables and views of an SQLite file with all that belongs to them; or those that match a pattern of LIKE."""

    def __init__(self, source: apsw.Connection, patterns: Sequence[str] = ()) -> None:
        self._source = source
        whole = [SchemaEntry(*map(str, row)) for row in source.execute(f"{SCHEMA_QUERY} ORDER BY rowid")]
        self._shadows = shadow_tables(whole)
        self.schema: list[SchemaEntry] = [
            entry
            for entry in whole
            if entry not in self._shadows and any(apsw.strlike(one, entry.table) == 0 for one in patterns or ["%"])
        ]
        """Without shadow tables."""

    def _entries(self, kind: str) -> list[SchemaEntry]:
        return [entry for entry in self.schema if entry.type == kind and not entry.is_virtual]

    def count_rows(self) -> int:
        """Return about how many rows the steps have."""
        tables = [entry.name for entry in self._entries("table")]
        tables += [entry.name for entry in self._shadows if entry.name.endswith(("_content", "_rowid"))]
        return sum(self._source.execute(f"SELECT count(*) FROM {quote(table)}").get for table in tables)

    def steps(self) -> Iterator[Step]:
        """Yield the steps. Indexes precede the rows, so that no step takes long; triggers follow them."""
        yield from (entry.sql for kind in ("table", "index", "view") for entry in self._entries(kind))
        yield from (table_rows(self._source, entry.name) for entry in self._entries("table"))
        for entry in self.schema:
            if entry.is_virtual:
                yield from self._virtual_table(entry)
        yield from (entry.sql for entry in self._entries("trigger"))
        yield from self._counters_and_statistics()
        for setting in ("user_version", "application_id"):
            if value := self._source.pragma(setting):
                yield f"PRAGMA {setting}={value}"

    def _virtual_table(self, entry: SchemaEntry) -> Iterator[Step]:
        return VirtualTable(self._source, entry.name, entry.sql).steps()

    def _counters_and_statistics(self) -> Iterator[Step]:
        tables = {entry.name for entry in self._entries("table")}
        if self._source.table_exists("main", "sqlite_sequence"):
            for name, counter in self._source.execute("SELECT name, seq FROM sqlite_sequence").fetchall():
                if name in tables:
                    yield f"DELETE FROM sqlite_sequence WHERE name={apsw.format_sql_value(name)}"
                    yield Rows("sqlite_sequence", None, [(name, counter)])
        if self._source.table_exists("main", "sqlite_stat1"):
            for (name,) in self._source.execute("SELECT DISTINCT tbl FROM sqlite_stat1 ORDER BY 1").fetchall():
                if name in tables:
                    yield f"ANALYZE main.{quote(str(name))}"
