"""Statements and rows on their way from an SQLite file to a cluster, a dump or the tables of a class."""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import TypeAlias

import apsw

from octopii.sql.messages import Row, Value

_VALUE_BYTES = 9  # at most, for a number or the length of a text


@dataclass(frozen=True)
class RawText:
    """A text that is not valid UTF-8. SQLite stores such texts, but Python cannot read them as `str`."""

    data: bytes


@dataclass(frozen=True)
class Rows:
    """Rows to insert. Without `columns`, they have all columns that are not generated."""

    table: str
    columns: list[str] | None
    rows: Iterable[Row]

    @property
    def insert(self) -> str:
        """The statement up to its values."""
        columns = "" if self.columns is None else f"({quote_all(self.columns)})"
        return f"INSERT INTO {quote(self.table)}{columns} VALUES"


Step: TypeAlias = str | Rows
"""A statement without its semicolon, or rows."""


def quote(name: str) -> str:
    """Return a name for a statement, in quotes if it needs them."""
    is_plain = name.isascii() and name.isidentifier() and name.upper() not in apsw.keywords
    return name if is_plain else '"' + name.replace('"', '""') + '"'


def quote_all(names: Iterable[str]) -> str:
    """Return names for a statement, with commas between them."""
    return ",".join(map(quote, names))


@contextlib.contextmanager
def reading(what: str) -> Iterator[None]:
    """Convert the errors of a local SQLite file to `sqlite3.DatabaseError`."""
    try:
        yield
    except (apsw.Error, UnicodeDecodeError) as error:
        raise sqlite3.DatabaseError(f"cannot read {what}: {error}") from None


def select_rows(source: apsw.Connection, columns: list[str], origin: str) -> Iterator[Row]:
    """Yield the rows of `SELECT columns FROM origin`, also those with a `RawText`."""
    count = 0
    try:
        for row in source.execute(f"SELECT {quote_all(columns)} FROM {origin}"):
            yield row
            count += 1
    except UnicodeDecodeError:
        if source.pragma("encoding") != "UTF-8":
            raise
        in_hex = ",".join(f"iif(typeof({name}) = 'text', hex({name}), {name})" for name in map(quote, columns))
        for row in source.execute(f"SELECT {in_hex} FROM {origin} LIMIT -1 OFFSET {count}"):
            yield tuple(_text_from_hex(value) if isinstance(value, str) else value for value in row)


def _text_from_hex(digits: str) -> str | RawText:
    data = bytes.fromhex(digits)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return RawText(data)


def table_rows(source: apsw.Connection, name: str) -> Rows:
    """Return the rows of an ordinary table. They have their row ids, unless inserting them leads to the same."""
    described = source.execute("SELECT name, hidden FROM pragma_table_xinfo(?, 'main')", (name,)).fetchall()
    columns = [str(column) for column, hidden in described if not hidden]
    free = [alias for alias in ("rowid", "_rowid_", "oid") if all(alias != str(one).lower() for one, _ in described)]
    origin = f"main.{quote(name)} NOT INDEXED"
    if free and _has_hidden_row_ids(source, name):
        numbered = f"SELECT min({free[0]}) = 1 AND max({free[0]}) = count(*) FROM {origin}"
        if source.execute(numbered).get == 0:
            return Rows(name, [free[0], *columns], select_rows(source, [free[0], *columns], origin))
    return Rows(name, None, select_rows(source, columns, origin))


def _has_hidden_row_ids(source: apsw.Connection, name: str) -> bool:
    """Whether a table has row ids that are none of its columns. Every other primary key has an index."""
    query = """SELECT NOT (SELECT wr FROM pragma_table_list(?1) WHERE schema = 'main') AND (
        NOT EXISTS (SELECT 1 FROM pragma_table_info(?1, 'main') WHERE pk)
        OR EXISTS (SELECT 1 FROM pragma_index_list(?1, 'main') WHERE origin = 'pk'))"""
    return bool(source.execute(query, (name,)).get)


def placeholder(value: Value) -> str:
    """Return what stands for a value in a statement. A `RawText` travels as a blob."""
    return "CAST(? AS TEXT)" if isinstance(value, RawText) else "?"


def plain_value(value: Value) -> Value:
    """Return the parameter for that placeholder."""
    return value.data if isinstance(value, RawText) else value


def batches(rows: Iterable[Row], batch_bytes: int) -> Iterator[tuple[str, list[Row]]]:
    """Yield placeholders, and rows of about `batch_bytes` for them."""
    batch: list[Row] = []
    size = 0
    for has_raw_text, run in groupby(rows, lambda row: RawText in map(type, row)):
        for row in run:
            if has_raw_text:
                yield ",".join(map(placeholder, row)), [tuple(map(plain_value, row))]
                continue
            batch.append(row)
            size += _VALUE_BYTES * len(row) + sum(len(value) for value in row if type(value) in (str, bytes))
            if size >= batch_bytes:
                yield ",".join("?" * len(row)), batch
                batch, size = [], 0
        if batch:
            yield ",".join("?" * len(batch[0])), batch
            batch, size = [], 0
