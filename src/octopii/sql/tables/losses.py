"""Finds the indexes and triggers that a table loses when scripts replace it with a copy.

SQLite drops them with the original, and says nothing. A later script can make up for a loss, so the remedy never needs
the edit of a script that has run. Names are compared in lower case.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, NamedTuple

import apsw

from octopii.sql.dumps.steps import quote
from octopii.sql.tables.schema import script_name
from octopii.sql.tokens import last_name, split_statements, tokens, unquote, words

_TABLES: Final = "SELECT lower(name) FROM sqlite_schema WHERE type IN ('table', 'view')"
_NAMED: Final = """
    SELECT type, name, sql FROM sqlite_schema
    WHERE type IN ('index', 'trigger') AND tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL
"""
_FIND: Final = "SELECT 1 FROM sqlite_schema WHERE type = ? AND name = ? COLLATE NOCASE"
_COLUMNS: Final = "SELECT lower(name), pk FROM pragma_table_xinfo(?)"
_INDEXES: Final = 'SELECT name, "unique", partial, origin FROM pragma_index_list(?)'
_KEY: Final = "SELECT lower(name), lower(coll) FROM pragma_index_xinfo(?) WHERE key"

_RENAMED: Final = "\0"
"""Stands for any column that only the original has, or only the copy."""


class _Index(NamedTuple):
    key: list[tuple[str | None, str]]
    """Each column with its collation. An expression is None."""
    is_unique: bool
    is_partial: bool

    def does_work_of(self, lost: "_Index") -> bool:
        """Whether it refuses all duplicates that `lost` did; or, if that refused none, serves its searches."""
        if self.is_partial or any(column is None for column, _ in self.key):
            return False
        if not lost.is_unique:
            return self.key[: len(lost.key)] == lost.key
        # Values that are equal byte by byte are equal in every collation.
        return self.is_unique and all(each in lost.key or (each[0], "binary") in lost.key for each in self.key)

    def with_renamed(self, columns: set[str]) -> "_Index":
        return self._replace(key=[(_RENAMED if name in columns else name, order) for name, order in self.key])


class _Named(NamedTuple):
    """An index or a trigger that a CREATE statement has made."""

    kind: str
    name: str
    definition: list[str]
    """The tokens after its name, unquoted."""
    column_names: set[str]
    """Those of its words that may stand for a column of its table."""


@dataclass(slots=True)
class _Table:
    """A table or a view, between two scripts."""

    columns: set[str]
    named: list[_Named]
    indexes: dict[str, _Index]
    """Also those of constraints."""


class Loss(NamedTuple):
    """The number of a script, and a sentence that says what it loses, with the remedy."""

    number: int
    text: str


class _Candidate(NamedTuple):
    number: int
    table: str
    original: _Table
    lost: _Named
    script_words: set[str]


class Losses:
    """Follows the scripts of the class `owner`, which run on the file of `connection`."""

    def __init__(self, connection: apsw.Connection, owner: str) -> None:
        self._connection = connection
        self._owner = owner
        self._open: list[_Candidate] = []

    def before_script(self, number: int, script: str) -> None:
        """Note what the script may lose."""
        script_words = {unquote(word).lower() for word in words(script)}
        if "drop" not in script_words and "rename" not in script_words:
            return
        pairs = set(pairwise(token.lower() for token in tokens(script)))
        if ("select", "*") in pairs or (".", "*") in pairs:
            script_words.add("*")
        for table in sorted(self._table_names()):
            if table.lower() in script_words:
                original = self._read_table(table)
                self._open += [_Candidate(number, table, original, each, script_words) for each in original.named]

    def after_script(self, script: str) -> None:
        """Forget what is still there, or is no longer needed."""
        if not self._open:  # each query after a script has to parse the whole schema
            return
        dropped = set(_dropped_by_name(script))
        tables = {name: self._read_table(name) for name in {loss.table for loss in self._open} & self._table_names()}
        self._open = [
            loss
            for loss in self._open
            if (loss.lost.kind, loss.lost.name.lower()) not in dropped
            and (loss.table not in tables or _is_missed(loss, tables[loss.table]))  # a later script may create it
        ]

    def describe(self) -> list[Loss]:
        """Return the losses of the tables that remain."""
        tables = self._table_names()
        return [Loss(each.number, self._describe(each)) for each in self._open if each.table in tables]

    def _describe(self, loss: _Candidate) -> str:
        kind, name = loss.lost.kind, loss.lost.name
        how = " under another name, because a renamed table has kept it" if self._read(_FIND, kind, name) else ""
        return (
            f"{script_name(self._owner, loss.number)} loses the {kind} {name} of {loss.table}: let that script or a "
            f"further one create it again{how}, or, if it should go, run DROP {kind.upper()} IF EXISTS {quote(name)}"
        )

    def _table_names(self) -> set[str]:
        return {name for (name,) in self._read(_TABLES)}

    def _read(self, sql: str, *parameters: str) -> list[Any]:
        return self._connection.execute(sql, parameters).fetchall()

    def _read_table(self, table: str) -> _Table:
        named = [_parse(kind, name, sql, table) for kind, name, sql in self._read(_NAMED, table)]
        places: dict[str, int] = {}  # of each column in the primary key; 0 for the others
        with suppress(apsw.SQLError):  # a broken view has no columns
            places = dict(self._read(_COLUMNS, table))

        indexes = {}
        has_key_index = False
        for name, is_unique, is_partial, origin in self._read(_INDEXES, table):
            indexes[name] = _Index(self._read(_KEY, name), is_unique, is_partial)
            has_key_index |= origin == "pk"
        key = [(column, "binary") for column, place in places.items() if place]
        if key and not has_key_index:  # an INTEGER PRIMARY KEY needs no index
            indexes[""] = _Index([*key], is_unique=True, is_partial=False)
        return _Table(set(places), named, indexes)


def _is_missed(loss: _Candidate, copy: _Table) -> bool:
    """Whether the table needs an index or a trigger that it had, and has nothing in its place."""
    original, lost = loss.original, loss.lost
    if any(each.kind == lost.kind and each.name.lower() == lost.name.lower() for each in copy.named):
        return False

    gone, new = original.columns - copy.columns, copy.columns - original.columns
    # A column that the script reads may live on under a new name, and then its index is still needed.
    renamed = {each for each in gone if new and not loss.script_words.isdisjoint((each.lower(), "*"))}
    if any(each.lower() in lost.column_names for each in gone - renamed):
        return False

    twins = [each.name for each in copy.named if each.definition == lost.definition]
    if lost.kind == "trigger":
        return not twins
    index = original.indexes[lost.name]
    if any(copy.indexes[name].is_unique or not index.is_unique for name in twins):
        return False
    return not any(each.with_renamed(new).does_work_of(index.with_renamed(renamed)) for each in copy.indexes.values())


def _parse(kind: str, name: str, sql: str, table: str) -> _Named:
    """SQLite stores each as CREATE, perhaps UNIQUE, INDEX or TRIGGER, its name, and the rest as it was written."""
    parts = [token.lower() for token in tokens(sql)]
    parts = parts[4:] if parts[1] == "unique" else parts[3:]
    definition = [unquote(part) for part in parts]
    return _Named(kind, name, definition, set(_column_names(kind, parts, table.lower())))


def _column_names(kind: str, parts: list[str], table: str) -> Iterator[str]:
    """Leave out texts, functions, and what can only be a column of another table. `parts` still have their quotes."""
    names = [unquote(part) for part in parts]
    table_at = parts.index("on") + 1
    yield from names[:table_at]  # as in UPDATE OF seat
    reads_own_table = kind == "index" or table in names[table_at + 1 :]
    for at in range(table_at + 1, len(parts)):
        is_of_row = names[at - 2 : at] in (["new", "."], ["old", "."])
        is_term = kind == "index" and parts[at - 1] in ("(", ",") and "where" not in parts[:at]  # it may be in ''
        is_text = parts[at].startswith("'") and not is_term
        is_function = parts[at + 1 : at + 2] == ["("]
        if is_of_row or (reads_own_table and not is_text and not is_function):
            yield names[at]


def _dropped_by_name(script: str) -> Iterator[tuple[str, str]]:
    """Yield the kind and the name of what each DROP drops."""
    for statement in split_statements(script):
        verb, *rest = words(statement) or [""]
        if verb.lower() == "drop":
            yield rest[0].lower(), last_name(statement).lower()
