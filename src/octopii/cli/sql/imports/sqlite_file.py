"""Reads the rows of a table from an SQLite file, with their types."""

import os
from collections.abc import Iterable, Iterator
from typing import Final

import apsw

from octopii.cli.sql.imports.checked_rows import CHUNK_BYTES, CHUNK_ROWS, Chunk, Source
from octopii.cli.sql.imports.columns import Table
from octopii.errors import ConfigError
from octopii.sql.dumps.steps import quote, select_rows
from octopii.sql.messages import Row, encode

_MAGIC: Final = b"SQLite format 3\0"


def is_sqlite_file(path: str) -> bool:
    """Whether a file is a database. A pipe is none, and keeps its first bytes."""
    if not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC


def read_table(file: apsw.Connection, name: str, table: Table) -> Source:
    """Return the rows of the file's table with the same name. Raises `ConfigError` if it does not fit."""
    described = file.execute("SELECT name, hidden FROM pragma_table_xinfo(?) WHERE hidden != 1", (table.name,))
    names = {}
    for own_name, is_generated in described.fetchall():
        column = table.find(str(own_name))
        if column is None and not is_generated:
            raise ConfigError(f"{name}: {table.lacks(str(own_name))}")
        if column is not None and not column.is_generated:
            names[column] = str(own_name)
    if not names:
        raise ConfigError(
            f"{name} has no table {quote(table.name)} with such columns; rename one in a copy of the file"
        )

    columns = [column for column in table.columns if column in names]
    rows = select_rows(file, [names[column] for column in columns], f"{quote(table.name)} NOT INDEXED")
    return Source([column.name for column in columns], _chunks(rows), "row", counter=_read_counter(file, table.name))


def _read_counter(file: apsw.Connection, table: str) -> int:
    if not file.table_exists("main", "sqlite_sequence"):
        return 0
    query = "SELECT ifnull(max(CAST(seq AS INTEGER)), 0) FROM sqlite_sequence WHERE name = ? COLLATE NOCASE"
    return int(file.execute(query, (table,)).get)


def _chunks(rows: Iterable[Row]) -> Iterator[Chunk]:
    chunk: list[Row] = []
    first, size = 1, 0
    for row in rows:
        chunk.append(row)
        size += len(encode(row))
        if len(chunk) == CHUNK_ROWS or size >= CHUNK_BYTES:
            yield Chunk(range(first, first + len(chunk)), chunk)
            chunk, first, size = [], first + len(chunk), 0
    if chunk:
        yield Chunk(range(first, first + len(chunk)), chunk)
