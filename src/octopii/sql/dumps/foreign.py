"""Translates what the dumps of `sqlite3`, `iterdump` and Octopii 1.0 write into SQLite's own tables.

They create a virtual table by inserting into `sqlite_schema` and filling its shadow tables, and they insert statistics
into `sqlite_stat1`. A cluster refuses all of that, and `PRAGMA writable_schema` never reaches it:

    virtual and shadow tables    go to a temporary file; before the commit, their rows are read from it and inserted
    statistics                   are dropped; before the commit, ANALYZE computes them again

After VACUUM, shadow tables precede their virtual table. So a table is held back as soon as it looks like one.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from functools import cached_property
from typing import Final

import apsw

from octopii.sql.dumps.steps import Step, quote, reading, table_rows
from octopii.sql.dumps.virtual_tables import VirtualTable, shadow_table_owner
from octopii.sql.tokens import first_word, tokens, unquote

# Python 3.11.2 needs `(?!)`, which never matches, to give back a quote that is not closed.
NAME: Final = r"""(?:(?:"[^"]*+"|(?!))++|(?:'[^']*+'|(?!))++|(?:`[^`]*+`|(?!))++|\[[^\]]*+\]|[\w$]++)"""
"""The pattern of a name, with or without quotes."""

CREATE_SEQUENCES: Final = (
    "CREATE TABLE octopii_sequence (id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "DROP TABLE octopii_sequence",
)
"""Lets SQLite create the table `sqlite_sequence`, if it is missing."""

_TARGET: Final = re.compile(
    rf"(insert into|delete from|create table|drop table|analyze|pragma) (?:if (?:not )?exists )?(?:main\.)?({NAME})",
    re.IGNORECASE,
)
_SCHEMA_TABLES: Final = ("sqlite_schema", "sqlite_master")
_DECLARATION: Final = re.compile(r"[^(]*\(type,name,tbl_name,rootpage,sql\) ?VALUES ?(\('table',.*\))", re.DOTALL)
_DELETION: Final = re.compile(rf"DELETE FROM sqlite_schema WHERE name=({NAME}) AND type='table';")

# An INSERT whose rows depend on nothing in the database, as dumps write them. For `(?!)`, see `NAME`.
CONSTANT_INSERT: Final = re.compile(
    rf"""(insert\ into\ {NAME}\s*+(?:\((?:{NAME}|[\s,]|(?!))*+\)\s*+)?values)\s*+
    (\((?:'[^']*+'|[-+.,|()\s\d]++|(?:null|inf|x|e|replace|char|unistr|cast|as|text)(?![a-z_])|(?!))*+);?""",
    re.IGNORECASE | re.VERBOSE,
)
_INFINITY: Final = re.compile(r"('[^']*+')|Inf")  # some dumps have this word, which SQLite does not read


def spell_infinity(sql: str) -> str:
    """Return a statement with a number in place of each Inf among the constants that it inserts."""
    if "Inf" in sql and (found := CONSTANT_INSERT.fullmatch(sql)):
        return sql[: found.start(2)] + _INFINITY.sub(lambda match: match[1] or "9e999", sql[found.start(2) :])
    return sql


def verb_and_target(sql: str) -> tuple[str, str]:
    """Return a pair such as ("insert into", "Orders"). Without a match of `_TARGET`, it has only the first word."""
    if found := _TARGET.match(sql):
        return found[1].lower(), unquote(found[2])
    return first_word(sql), ""


def _names_savepoint(rollback: str) -> bool:
    """Whether this is a ROLLBACK TO, which leaves the transaction open."""
    return "to" in map(str.lower, tokens(rollback))


class DumpTranslator:
    """Translates the statements of one script. Its methods raise `sqlite3.Error`."""

    def __init__(self) -> None:
        self._cleanup = contextlib.ExitStack()
        self._is_schema_writable = False
        self._has_statistics = False
        self._virtual: dict[str, tuple[str, str]] = {}  # name and statement, by name in lower case
        self._held: dict[str, tuple[str, str]] = {}  # the same for tables that look like shadow tables

    @cached_property
    def _scratch(self) -> apsw.Connection:
        directory = self._cleanup.enter_context(tempfile.TemporaryDirectory())
        scratch = apsw.Connection(os.path.join(directory, "virtual.db"))
        self._cleanup.callback(scratch.close, True)
        scratch.execute("PRAGMA journal_mode=off; PRAGMA synchronous=off; BEGIN").fetchall()
        return scratch

    def close(self) -> None:
        """Drop what is held back."""
        self._cleanup.close()
        self.__dict__.pop("_scratch", None)
        self._virtual, self._held, self._has_statistics = {}, {}, False

    def translate(self, sql: str, *, in_transaction: bool) -> tuple[Iterator[Step] | None, bool]:
        """Return the steps to run first, if any, and whether the statement itself goes to the cluster."""
        verb, name = verb_and_target(sql)
        key = name.lower()

        # A dump declares its virtual tables while the schema is writable. When the dump turns the pragma off again, the
        # cluster gets the tables that were held back.
        if verb == "pragma" and key == "writable_schema":
            self._is_schema_writable = bool(re.search(r"[=(]\s*'?(on|1|true|yes)\b", sql, re.IGNORECASE))
            if self._is_schema_writable:
                return None, False
            return self._tables(), False
        if key.startswith("sqlite_") and (steps := self._translate_internal(sql, verb, key)) is not None:
            return iter(steps), False

        # A table that looks like a shadow table goes to the temporary file, and its rows follow it there.
        if verb == "create table" and self._should_hold_back(sql, in_transaction=in_transaction):
            self._run_locally(sql)
            self._held[key] = (name, sql)
            return None, False
        if verb == "insert into":
            if key in self._held:
                self._run_locally(sql)
                return None, False
            # `iterdump` writes the rows of a virtual table twice: in its shadow tables, and as inserts into the virtual
            # table itself. These inserts lack the row ids, so they are dropped.
            return None, key not in self._virtual
        if verb == "analyze" and key in self._held:  # the cluster does not have this table
            return None, False

        # What is held back belongs to the open transaction, so it is sent before a commit, and dropped by a rollback.
        if verb in ("commit", "end"):
            return self.finish(), True
        if verb == "rollback" and not _names_savepoint(sql):
            self.close()

        # A held table may be an ordinary table after all. If this statement mentions such a table, as CREATE INDEX
        # does, the cluster needs the table first.
        if self._held:
            return self._release(sql), True
        return None, True

    def _should_hold_back(self, create_table: str, *, in_transaction: bool) -> bool:
        """Whether a new table counts as a shadow table.

        In a transaction, its virtual table may still follow. Outside of a transaction, no commit would send the table
        to the cluster, so it is held back only for a virtual table that is already declared.
        """
        owner = shadow_table_owner(create_table)
        if not owner:
            return False
        return in_transaction or owner in self._virtual

    def finish(self) -> Iterator[Step]:
        """Yield the steps for all that is held back."""
        has_statistics = self._has_statistics
        yield from self._tables()
        self.close()
        if has_statistics:
            yield "ANALYZE"

    def _translate_internal(self, sql: str, verb: str, key: str) -> list[Step] | None:
        """Return what replaces a statement on one of SQLite's own tables; None if it is none that dumps have."""
        if verb == "analyze" and key in _SCHEMA_TABLES:  # a dump creates `sqlite_stat1` so
            self._has_statistics = True
            return []
        if verb == "insert into" and key.startswith("sqlite_stat") and self._has_statistics:
            return []
        if not self._is_schema_writable:
            return None
        if verb == "create table" and key == "sqlite_sequence":
            return list(CREATE_SEQUENCES)
        if found := _DELETION.match(sql):
            return [f"DROP TABLE IF EXISTS {quote(unquote(found[1]))}"]
        if verb == "insert into" and key in _SCHEMA_TABLES and (found := _DECLARATION.match(sql)):
            with reading("the virtual table"):
                row = self._scratch.execute(f"VALUES {found[1]}").fetchall()[0]
            if re.match(r"create virtual table .* using\b", str(row[-1]), re.IGNORECASE | re.DOTALL):
                self._run_locally(f"PRAGMA writable_schema=ON; {sql}")
                self._virtual[str(row[1]).lower()] = (str(row[1]), str(row[-1]))
                return []
        return None

    def _run_locally(self, sql: str) -> None:
        with reading("the virtual table"):
            self._scratch.execute(sql, can_cache=False).fetchall()

    def _tables(self) -> Iterator[Step]:
        """Yield the steps for the virtual tables, and for the tables that only looked like their shadow tables."""
        if not self._virtual:
            yield from self._release(None)
            return
        self._run_locally("COMMIT; PRAGMA writable_schema=RESET; BEGIN")
        yield from self._release(None)
        for name, sql in self._virtual.values():
            with reading(f"the virtual table {quote(name)}"):
                yield from VirtualTable(self._scratch, name, sql).steps()
        has_statistics = self._has_statistics
        self.close()
        self._has_statistics = has_statistics

    def _release(self, mentioned_in: str | None) -> Iterator[Step]:
        """Yield the steps for held tables without a virtual table: all, or those that a statement mentions."""
        names = None if mentioned_in is None else {unquote(token).lower() for token in tokens(mentioned_in)}
        for key, (name, sql) in list(self._held.items()):
            if shadow_table_owner(sql) not in self._virtual and (names is None or key in names):
                del self._held[key]
                yield sql
                yield table_rows(self._scratch, name)
                self._run_locally(f"DROP TABLE {quote(name)}")
