"""Prints an SQLite file as SQL, which a cluster and the program `sqlite3` both read to the same values."""

import math
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from octopii.cli.sql.contents import Contents, SchemaEntry, drop_statements, open_file
from octopii.cli.terminal import escape_controls, join_lines, write_bytes
from octopii.sql.dumps.steps import RawText, Step, table_rows
from octopii.sql.dumps.virtual_tables import IndexNotRebuildable
from octopii.sql.messages import Value
from octopii.sql.tokens import StatementSplitter

# SQL cannot contain NUL, `sqlite3` drops a carriage return at the end of a line, and terminals obey the others.
_CONTROLS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")

_MAX_ESCAPED_CHARACTERS = 1 << 20  # escapes make a text longer, and it has to stay below the limit of a value


def print_dump(path: str, patterns: Sequence[str]) -> None:
    """Print the tables that match a pattern of LIKE, or all, in UTF-8. Raises `sqlite3.DatabaseError`."""
    sys.stdout.flush()
    with open_file(path, "the copy of the database") as source:
        contents = _DumpedContents(source, patterns)
        if patterns and not contents.schema:
            print(f"warning: no table or view matches {escape_controls(' '.join(patterns))}", file=sys.stderr)
            return
        # Also for a table that only others refer to: dropping it would delete their rows.
        has_foreign_keys = source.execute(
            "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE sql LIKE '%references%')"
        ).get
        write_bytes(b"PRAGMA foreign_keys=OFF;\n" * has_foreign_keys + b"BEGIN TRANSACTION;\n")
        for step in chain(drop_statements(contents.schema), contents.steps()):
            for block in join_lines(_statements(step)):
                write_bytes(block.encode() + b"\n")
        write_bytes(b"COMMIT TRANSACTION;\n" + b"PRAGMA foreign_keys=ON;\n" * has_foreign_keys)
    sys.stdout.flush()


def terminated(sql: str) -> str:
    """Return a statement with its semicolon. SQLite keeps a comment at the end of a view or index, even an open one."""
    return next(sql + end for end in (";", "\n;", "*/;") if end == "*/;" or list(StatementSplitter().feed(sql + end)))


def _statements(step: Step) -> Iterator[str]:
    if isinstance(step, str):
        yield terminated(step)
        return
    insert = step.insert
    for row in step.rows:
        yield f"{insert}({','.join(map(_literal, row))});"


def _literal(value: Value) -> str:
    if isinstance(value, str):
        return _text_literal(value)
    if isinstance(value, bytes):
        return f"X'{value.hex().upper()}'"
    if isinstance(value, RawText):
        return f"CAST({_literal(value.data)} AS TEXT)"
    if isinstance(value, float) and math.isinf(value):
        return "9e999" if value > 0 else "-9e999"
    return "NULL" if value is None else repr(value)


def _text_literal(text: str) -> str:
    if _CONTROLS.search(text) or ("\r" in text and (r"\r" in text or len(text) > _MAX_ESCAPED_CHARACTERS)):
        return _literal(RawText(text.encode()))
    quoted = "'" + text.replace("'", "''") + "'"
    return "replace(" + quoted.replace("\r", r"\r") + r",'\r',char(13))" if "\r" in text else quoted


class _DumpedContents(Contents):
    """Keeps even an index that cannot be built again: as its shadow tables, which only `sqlite3` can load."""

    def _virtual_table(self, entry: SchemaEntry) -> Iterator[Step]:
        try:
            yield from super()._virtual_table(entry)
        except IndexNotRebuildable as error:
            warning = f"only sqlite3 can load this dump, after .dbconfig defensive off: {error}"
            print(f"warning: {escape_controls(warning)}", file=sys.stderr)
            values = ",".join(map(_literal, ("table", entry.name, entry.name, 0, entry.sql)))
            yield "PRAGMA writable_schema=ON"
            yield f"INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql) VALUES({values})"
            for shadow, owner in self._shadows.items():
                if owner == entry.name.lower():
                    yield shadow.sql
                    yield table_rows(self._source, shadow.name)
            yield "PRAGMA writable_schema=RESET"
