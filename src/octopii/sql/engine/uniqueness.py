"""Takes UNIQUE from an index whose rows have equal keys now, so that `rebuild.py` can fill it, and finds those rows.

The definitions are edited in place. DROP INDEX and CREATE INDEX would change the order of the schema, which decides
query plans, and cannot remove a constraint of a table.
"""

import re
from contextlib import suppress
from typing import Any, Final

import apsw

from octopii.sql.tokens import quote, token_matches

MAX_NAMED_GROUPS = 10
"""Maximum groups of rows with equal keys that a message names."""

MAX_GROUP_CHARACTERS = 100
"""Maximum length of each."""

# SQLite stores the first words of a definition in just the first form, so no statement can create the second.
_UNIQUE: Final = "CREATE UNIQUE INDEX "
_SUSPENDED: Final = "CREATE INDEX /* was UNIQUE */ "

_INDEX: Final = "SELECT tbl_name, sql FROM sqlite_schema WHERE type = 'index' AND name = ?"
_REPLACE_BEGINNING: Final = """
    UPDATE sqlite_schema SET sql = :new || substr(sql, length(:old) + 1)
    WHERE type = 'index' AND name = :name AND instr(sql, :old) = 1
"""


def suspend(connection: apsw.Connection, name: str) -> str:
    """Let an index accept duplicates. Return its name, which is a new one if it has stood for a constraint."""
    table, definition = connection.execute(_INDEX, (name,)).get
    if definition is None:
        _turn_constraints_into_indexes(connection, table)
        name = _name_as_index(name)
    _edit_schema(connection, (_REPLACE_BEGINNING, {"name": name, "old": _UNIQUE, "new": _SUSPENDED}))
    return name


def put_back(connection: apsw.Connection, name: str) -> None:
    """Undo `suspend`, if it has changed this index. Only a REINDEX checks the rows."""
    _edit_schema(connection, (_REPLACE_BEGINNING, {"name": name, "old": _SUSPENDED, "new": _UNIQUE}))


def list_suspended(connection: apsw.Connection) -> dict[str, str]:
    """Return the earlier definition of each such index on one line, by its name."""
    query = "SELECT name, sql FROM sqlite_schema WHERE type = 'index' AND instr(sql, ?) = 1"
    rows: Any = connection.execute(query, (_SUSPENDED,))
    return {name: _UNIQUE + _join_lines(definition.removeprefix(_SUSPENDED)) for name, definition in rows}


def _join_lines(sql: str) -> str:
    """Replace white space and comments by single spaces, so that an operator can copy the text from a message."""
    text = ""
    end = 0
    for match in token_matches(sql):
        text += match[0] if match.start() == end else f" {match[0]}"
        end = match.end()
    return text


def _edit_schema(connection: apsw.Connection, *statements: tuple[str, Any]) -> None:
    connection.pragma("writable_schema", "on")
    with connection:
        for sql, parameters in statements:
            connection.execute(sql, parameters)
        connection.pragma("schema_version", connection.pragma("schema_version") + 1)
    connection.pragma("writable_schema", "reset")


# --- constraints of a table -------------------------------------------------------------------------------------------


def _turn_constraints_into_indexes(connection: apsw.Connection, table: str) -> None:
    """Replace all UNIQUE constraints by unique indexes, because SQLite does not tell which text has created which."""
    query = "SELECT rowid, sql FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
    row, definition = connection.execute(query, (table,)).get
    edits: list[tuple[str, Any]] = [
        ("UPDATE sqlite_schema SET sql = ? WHERE rowid = ?", (_without_unique(definition), row))
    ]

    # SQLite finds the index of a primary key by its number among the constraints, so that one is renamed last.
    rename = "UPDATE sqlite_schema SET name = ?, sql = ? WHERE type = 'index' AND name = ?"
    query = "SELECT name, origin FROM pragma_index_list(?) WHERE origin != 'c' ORDER BY origin DESC"
    indexes: Any = connection.execute(query, (table,)).fetchall()
    for name, origin in indexes:
        if origin == "pk":
            edits.append((rename, (f"{name.rpartition('_')[0]}_1", None, name)))
        else:
            new_name = _name_as_index(name)
            definition = f"{_UNIQUE}{quote(new_name)} ON {quote(table)} ({_list_columns(connection, name)})"
            edits.append((rename, (new_name, definition, name)))
    _edit_schema(connection, *edits)

    # In a table without row ids, a constraint orders a descending primary key differently than an index does.
    for name, origin in indexes:
        if origin != "pk":
            with suppress(apsw.ConstraintError):  # each index with equal keys gets its own rebuild
                connection.execute(f"REINDEX main.{quote(_name_as_index(name))}")


def _name_as_index(name_of_constraint: str) -> str:
    return f"octopii_{name_of_constraint.removeprefix('sqlite_')}"


def _list_columns(connection: apsw.Connection, index: str) -> str:
    rows: Any = connection.execute("SELECT name, coll, desc FROM pragma_index_xinfo(?) WHERE key", (index,))
    return ", ".join(
        f"{quote(column)} COLLATE {quote(collation)}{' DESC' if is_descending else ''}"
        for column, collation, is_descending in rows
    )


def _without_unique(definition: str) -> str:
    """Return the definition of a table with `CHECK (1)` in place of each constraint. That fits wherever UNIQUE does."""
    matches = list(token_matches(definition))
    words = [match[0].lower() for match in matches]
    for first in reversed([place for place, word in enumerate(words) if word == "unique"]):
        last = first
        if words[last + 1] == "(":
            last = _split_list(matches, last + 1)[1]
        if words[last + 1] == "on":  # as in ON CONFLICT IGNORE
            last += 3
        definition = f"{definition[: matches[first].start()]}CHECK (1){definition[matches[last].end() :]}"
    return definition


# --- the rows with equal keys -----------------------------------------------------------------------------------------


def describe_duplicates(connection: apsw.Connection, name: str) -> str:
    """Name the rows by their primary keys. The earlier program computes other values, so no query finds them there."""
    table, definition = connection.execute(_INDEX, (name,)).get
    key_rows: Any = connection.execute("SELECT name FROM pragma_table_info(?) WHERE pk ORDER BY pk", (table,))
    key = [column for (column,) in key_rows] or ["rowid"]
    shown = " || '/' || ".join(f"quote({quote(column)})" for column in key)
    terms, condition = _split_index(definition)
    query = f"""
        SELECT substr(group_concat({shown}, ' and '), 1, {MAX_GROUP_CHARACTERS}) FROM {quote(table)} NOT INDEXED
        WHERE ({condition}) AND {" AND ".join(f"({term}) IS NOT NULL" for term in terms)}
        GROUP BY {", ".join(terms)} HAVING count(*) > 1 LIMIT {MAX_NAMED_GROUPS}
    """
    groups: list[Any] = []
    with suppress(apsw.SQLError, UnicodeDecodeError):  # a term may be valid only in an index, and a key be no UTF-8
        groups = connection.execute(query).fetchall()
    examples = f", such as those with {'/'.join(key)} {'; '.join(group for (group,) in groups)}" if groups else ""
    return f"rows of {table!r} have equal keys{examples}"


def _split_index(definition: str) -> tuple[list[str], str]:
    """Return the terms of an index without their direction, and its condition."""
    matches = list(token_matches(definition))
    terms, end = _split_list(matches, [match[0] for match in matches].index("("))
    terms = [term[:-1] if term[-1][0].lower() in ("asc", "desc") and term[:-1] else term for term in terms]
    condition = matches[end + 2 :]  # after WHERE
    return [_text(term) for term in terms], _text(condition) if condition else "1"


def _split_list(matches: list[re.Match[str]], start: int) -> tuple[list[list[re.Match[str]]], int]:
    """Return the items within the parenthesis that opens at `start`, and the place at which it closes."""
    items: list[list[re.Match[str]]] = [[]]
    depth = 0
    end = start + 1
    while depth or matches[end][0] != ")":
        token = matches[end][0]
        depth += (token == "(") - (token == ")")
        if token == "," and not depth:
            items.append([])
        else:
            items[-1].append(matches[end])
        end += 1
    return items, end


def _text(matches: list[re.Match[str]]) -> str:
    return matches[0].string[matches[0].start() : matches[-1].end()]
