"""Finds the ON DELETE or ON UPDATE action that a statement could start, from its text and the schema.

Without the rows, nobody can tell whether a REPLACE removes one, or whether a trigger's condition holds. So whatever a
statement could do counts.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from octopii.sql.messages import Row
from octopii.sql.tokens import tokens, unquote

DESCRIBE_ACTIONS: Final = """
    WITH reference AS (
        SELECT owner.name AS child, "table" AS parent, "to" AS key, on_delete, on_update
        FROM sqlite_schema AS owner, pragma_foreign_key_list(owner.name)
        WHERE owner.type = 'table' AND owner.rootpage > 0
    )
    SELECT 'delete', parent, child, '' FROM reference WHERE on_delete != 'NO ACTION'
    UNION ALL SELECT 'update', parent, child, iif(hidden, '', name) FROM reference, pragma_table_xinfo(parent)
    WHERE on_update != 'NO ACTION' AND ifnull(name = key COLLATE NOCASE, pk)
    UNION ALL SELECT type, tbl_name, sql, '' FROM sqlite_schema
    WHERE type = 'trigger' OR (type = 'table' AND (instr(lower(sql), 'replace') OR name = 'octopii_schema'))
"""
"""Returns the rows for `KeyActions`. Any column can change a generated key, so the name of that key is left empty."""

_ANY_COLUMN: Final = frozenset({"(", "rowid", "oid", "_rowid_"})
"""A list of columns in parentheses, and the other names of an INTEGER PRIMARY KEY."""


class Action(NamedTuple):
    """An action of the table `child`. `verb` is "delete" or "update", and `column` the key's; empty for any column."""

    verb: str
    parent: str
    child: str
    column: str


class _Write(NamedTuple):
    """What a statement does to a table or view. With `replaces`, it deletes the rows that are in its way."""

    verb: str
    table: str
    columns: frozenset[str] = frozenset()
    replaces: bool = False


class KeyActions:
    """The actions of a schema, and the triggers and constraints that can lead to them."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._actions: list[Action] = []
        self._triggers: list[tuple[str, str]] = []  # the table and the definition
        self._replacing: set[str] = set()  # the tables with ON CONFLICT REPLACE
        for row in rows:
            kind, table, text, column = map(str, row)
            if kind == "trigger":
                self._triggers.append((table.lower(), text))
            elif kind != "table":
                self._actions.append(Action(kind, table.lower(), text, column.lower()))
            elif _replaces_rows(_words(text)):
                self._replacing.add(table.lower())

    def find(self, sql: str) -> Action | None:
        """Return an action that a statement could start, also through triggers."""
        writes = list(_find_writes(_words(sql))) if self._actions else []
        for write in writes:  # it grows
            for action in self._actions:
                if _starts(write, action):
                    return action
            writes += [each for each in self._find_effects(write) if each not in writes]
        return None

    def _find_effects(self, write: _Write) -> Iterator[_Write]:
        if write.verb != "delete" and (write.replaces or write.table in self._replacing):
            yield _Write("delete", write.table)
        for table, text in self._triggers:
            words = _words(text) if table == write.table else []
            event = next((word for word in words if word in ("insert", "update", "delete")), "")
            if event == write.verb:
                # The OR REPLACE of a statement also holds for the statements of its triggers.
                yield from _find_writes(words[words.index(event) + 1 :], replaces=write.replaces)


def _starts(write: _Write, action: Action) -> bool:
    if (write.verb, write.table) != (action.verb, action.parent):
        return False
    return not action.column or not write.columns.isdisjoint({action.column, *_ANY_COLUMN})


def _replaces_rows(table: list[str]) -> bool:
    """Whether a constraint of a table has ON CONFLICT REPLACE. For NOT NULL, that only puts in the default."""
    return any(
        table[at + 1 : at + 4] == ["on", "conflict", "replace"] for at, word in enumerate(table) if word != "null"
    )


def _words(sql: str) -> list[str]:
    return [token.lower() for token in tokens(sql.replace("\v", " "))]  # SQLite may skip a vertical tab


def _find_writes(script: list[str], *, replaces: bool = False) -> Iterator[_Write]:
    """Yield the writes of a statement, or of the statements of a trigger."""
    for _, group in groupby(script, ";".__eq__):
        words = list(group)
        table, does_replace = "", replaces
        for at in range(len(words)):
            match words[at : at + 6]:
                case ["replace", "into", *_]:
                    does_replace = True
                case ["into", *rest]:
                    table = table_name(rest)
                    yield _Write("insert", table, replaces=does_replace)
                case ["update", "set", *_]:  # an upsert, whose table is that of the INSERT
                    yield _Write("update", table, _assigned_columns(words[at:]), does_replace)
                case ["update", "or", conflict, *rest]:
                    columns = _assigned_columns(words[at:])
                    yield _Write("update", table_name(rest), columns, does_replace or conflict == "replace")
                case ["update", *rest]:
                    yield _Write("update", table_name(rest), _assigned_columns(words[at:]), does_replace)
                case ["delete", "from", *rest]:
                    yield _Write("delete", table_name(rest))


def table_name(words: list[str]) -> str:
    """Return the name with which these words begin, without its schema."""
    match words:
        case [_, ".", table, *_] | [table, *_]:
            return unquote(table)
    return ""


def _assigned_columns(update: list[str]) -> frozenset[str]:
    """Return the columns that an UPDATE assigns, and "(" for a list of columns."""
    columns = set()
    depth = 0
    for word, target, following in zip(update, update[1:], update[2:], strict=False):
        depth += (word == "(") - (word == ")")
        if word in ("set", ",") and not depth and (following in ("=", "==") or target == "("):
            columns.add(unquote(target))
    return frozenset(columns)
