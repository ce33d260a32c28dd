"""Statements and rows on their way from an SQLite file to a cluster or a dump."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import TypeAlias

import apsw

from octopii.sql import Connection
from octopii.sql.messages import Row

BATCH_BYTES = 128 << 10
"""Size of the rows that go into one call: enough that the round trip does not count, and soon applied."""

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


def error_at(place: str, error: sqlite3.Error) -> sqlite3.Error:
    """Return an error that begins with its place. It has the same cause, which decides the exit code."""
    placed = type(error)(f"{place}: {error}")
    placed.__cause__ = error.__cause__
    return placed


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


def send(db: Connection, steps: Iterable[Step], on_rows: Callable[[int], None] = lambda _count: None) -> None:
    """Run steps on a cluster, and report the number of rows of each call. Raises `sqlite3.Error`."""
    for step in steps:
        try:
            if isinstance(step, str):
                db.execute(step)
                continue
            for placeholders, batch in _batches(step.rows):
                db.executemany(f"{step.insert}({placeholders})", batch)
                on_rows(len(batch))
        except sqlite3.Error as error:
            what = f"{step:.60}" if isinstance(step, str) else f"table {quote(step.table)}"
            raise error_at(what, error)  # noqa: B904  (it keeps the cause)


def _batches(rows: Iterable[Row]) -> Iterator[tuple[str, list[Row]]]:
    """Yield placeholders, and rows of about `BATCH_BYTES` for them."""
    batch: list[Row] = []
    size = 0
    for has_raw_text, run in groupby(rows, lambda row: RawText in map(type, row)):
        for row in run:
            if has_raw_text:
                placeholders = ",".join("CAST(? AS TEXT)" if isinstance(value, RawText) else "?" for value in row)
                yield placeholders, [tuple(value.data if isinstance(value, RawText) else value for value in row)]
                continue
            batch.append(row)
            size += _VALUE_BYTES * len(row) + sum(len(value) for value in row if type(value) in (str, bytes))
            if size >= BATCH_BYTES:
                yield ",".join("?" * len(row)), batch
                batch, size = [], 0
        if batch:
            yield ",".join("?" * len(batch[0])), batch
            batch, size = [], 0
