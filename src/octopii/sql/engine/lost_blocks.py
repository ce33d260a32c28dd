"""Finds the blocks of FTS3 and FTS4 that a transaction has lost.

These modules keep all hits of a word in one block. If that is above the limit on values, they overlook SQLite's error
and store NULL. Otherwise a block is NULL only where it marks the end of a merge that is not finished.
"""

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from octopii.sql.tokens import quote

Query: TypeAlias = Callable[[str], list[Any]]
Block: TypeAlias = tuple[str, int]
"""The name of a table that ends with one of `BLOCK_TABLES`, and the id of a row. A bare suffix means any such table."""

BLOCK_TABLES: Final = ("_segments", "_segdir")
"""The suffixes of the tables whose last column is a block."""

_FIND_INDEXES: Final = """
    SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage = 0
    AND name || '_segdir' IN (SELECT name FROM sqlite_schema) ORDER BY name
"""


def find_indexes(query: Query) -> list[str]:
    """Return the names of the virtual tables of FTS3 and FTS4."""
    return [name for (name,) in query(_FIND_INDEXES)]


def in_any_index(blocks: set[Block]) -> set[Block]:
    """Return the blocks without the names of their indexes, which a statement may have changed."""
    return {(suffix, row_id) for name, row_id in blocks for suffix in BLOCK_TABLES if name.endswith(suffix)}


def find_lost(query: Query, index: str, among: set[Block] | None = None) -> set[Block]:
    """Return the lost blocks of a virtual table. Without `among`, this reads all of its index."""
    segments, directory = (index + suffix for suffix in BLOCK_TABLES)
    marks = f"SELECT end_block + 0 FROM {quote(directory)} WHERE end_block + 0 > leaves_end_block"
    conditions = {segments: f"block IS NULL AND blockid NOT IN ({marks})", directory: "root IS NULL AND idx >= 0"}
    lost: set[Block] = set()
    for table, is_lost in conditions.items():
        search = f"SELECT rowid FROM {quote(table)} WHERE {is_lost}"
        if among is None:
            lost.update((table, row_id) for (row_id,) in query(search))
        else:
            written = (row_id for name, row_id in among if name in (table, table.removeprefix(index)))
            lost.update((table, row_id) for row_id in written if query(f"{search} AND rowid = {row_id}"))
    return lost
