"""Checks the foreign keys that a script can have broken while they were off.

A check reads the whole table that has the key, so the keys between tables that the script has left alone are skipped.
"""

from collections.abc import Callable, Set
from typing import Final

from octopii.sql.messages import Row
from octopii.sql.tokens import quote, tokens

_FOREIGN_KEYS: Final = """
    SELECT DISTINCT child.name, reference."table", parent.name IS NOT NULL
    FROM sqlite_schema AS child
    JOIN pragma_foreign_key_list(child.name) AS reference
    LEFT JOIN sqlite_schema AS parent ON parent.type = 'table' AND parent.name = reference."table" COLLATE NOCASE
    WHERE child.type = 'table'
    ORDER BY 1, 2
"""
"""Lists each table with each one that it refers to, and whether that one exists."""

_FIRST_ORPHAN: Final = "SELECT parent FROM pragma_foreign_key_check(?) LIMIT 1"


def alters_keys(statement: str) -> bool:
    """Whether a statement is an ALTER TABLE that can break a key. A new column can if it has a key and a value."""
    words = [token.lower() for token in tokens(statement)]
    if words[3:4] == ["."]:  # as in ALTER TABLE main.orders
        del words[2:4]
    match words:
        case ["alter", "table", _, "add", *column]:
            return "references" in column and ("default" in column or "as" in column)
    return words[:1] == ["alter"]


def find_broken_key(query: Callable[..., list[Row]], changed: Set[str], lost_an_index: Set[str]) -> str:
    """Return what is wrong with a key from or to a `changed` table; an empty text if nothing is.

    The names are in lower case. Each table gets its own statement, and so its own limit of steps.
    """
    children: dict[str, None] = {}
    for row in query(_FOREIGN_KEYS):
        child, parent, exists = str(row[0]), str(row[1]), row[2]
        if child.lower() in changed or parent.lower() in changed:
            if not exists:
                return (
                    f"{child!r} would refer to {parent!r}, which is missing: create it, or leave out that key. To "
                    "replace a table, create the copy under a new name, drop the original, and then rename the copy"
                )
            children[child] = None
        elif parent.lower() in lost_an_index:  # compiling the check fails if the key needs that index
            query(f"EXPLAIN QUERY PLAN PRAGMA foreign_key_check({quote(child)})")

    for child in children:
        for (missing,) in query(_FIRST_ORPHAN, child):
            return (
                f"a row of {child!r} would refer to a missing row of {missing!r}; nothing cascades in a script that "
                "drops a table or turns foreign keys off, so let the script delete or correct such rows. PRAGMA "
                "foreign_key_check lists those that were there before"
            )
    return ""
