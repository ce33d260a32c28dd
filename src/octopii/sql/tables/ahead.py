"""Which new scripts a standby runs *ahead*, while the old program serves, and how it then repeats that one's writes.

An index of ten million rows takes many seconds, for which no command should wait. A script that changes no row gives
the same tables whether it runs before or after a write, as long as that write changes the same rows either way. The
pre-copy checks this for each transaction, and otherwise the deploy falls back on a snapshot (`apply/precopy.py`).

Scripts keep their order, because the order of indexes in the schema decides query plans. So only the first new scripts
can run ahead. Each of them is a small risk of that fallback, so they end with the last one that takes long.

Members run such a script at different entries, so it must not be able to read its time or its random numbers.
"""

import enum
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from typing import Final, NamedTuple

import apsw
from msgspec.structs import replace

from octopii.sql.messages import Row, Statement
from octopii.sql.tables.script_keys import alters_keys
from octopii.sql.tables.script_text import ScriptText
from octopii.sql.tokens import quote, token_matches, tokens, unquote

Read = Callable[[str], list[Row]]

_TABLES: Final = "SELECT name, strict FROM pragma_table_list WHERE schema = 'main' AND type = 'table'"
_DEFINITIONS: Final = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND instr(lower(sql), 'check')"
_VARYING_FUNCTIONS: Final = (
    f"SELECT name FROM pragma_function_list WHERE type = 's' AND NOT flags & {apsw.SQLITE_DETERMINISTIC}"
)


class _Work(enum.IntEnum):
    """What a statement does to the tables that exist. A script counts as the highest of its statements."""

    NOTHING = 0
    READS_ROWS = 1
    MAY_CHANGE_ROWS = 2


def count_ahead(scripts: Sequence[str], read: Read) -> int:
    """Return how many of these new scripts run ahead. `read` runs a query on the tables before the first of them."""
    is_strict = {str(name).lower(): bool(strict) for name, strict in read(_TABLES)}
    count = 0
    for number, script in enumerate(scripts, 1):
        text = ScriptText.parse(script)
        statements = [each.text for each in text.statements]
        work = max((_work_of(each, is_strict, read) for each in statements), default=_Work.NOTHING)
        # The check at the end of such a script may pass now and fail at the switch, when a parent row is gone.
        checks_keys = text.turns_keys_off and any(map(alters_keys, statements))
        if work is _Work.MAY_CHANGE_ROWS or checks_keys:
            break
        if work is _Work.READS_ROWS:
            count = number
    return count


def _work_of(statement: str, is_strict: Mapping[str, bool], read: Read) -> _Work:
    words = [token.lower() for token in tokens(statement)]
    if words[3:4] == ["."]:  # as in ALTER TABLE main.orders
        del words[2:4]
    match words:
        case ["create", "index", *_] | ["create", "unique", "index", *_] if "on" in words:
            table = unquote(words[words.index("on") + 1])
            return _Work.READS_ROWS if table in is_strict else _Work.NOTHING
        case ["drop", "index", *_]:
            return _Work.READS_ROWS
        case ["alter", "table", table, "add", *column] if "as" not in column:  # no hash covers a generated column
            # SQLite checks all rows against a new CHECK, and against any new column of a strict table.
            table = unquote(table)
            is_checked = table in is_strict and (is_strict[table] or "check" in column)
            if is_checked and _has_varying_check(table, statement, read):
                return _Work.MAY_CHANGE_ROWS
            return _Work.READS_ROWS if is_checked else _Work.NOTHING
        case ["create", "table", *definition] if "select" not in definition and "values" not in definition:
            return _Work.NOTHING
        case ["create" | "drop", "view", *_]:
            return _Work.NOTHING
    return _Work.MAY_CHANGE_ROWS


def _has_varying_check(table: str, addition: str, read: Read) -> bool:
    """Whether a new or an earlier CHECK of a table may read the time or random numbers. No index can do that."""
    varying = {str(name).lower() for (name,) in read(_VARYING_FUNCTIONS)}
    definitions = [addition, *(str(sql) for name, sql in read(_DEFINITIONS) if str(name).lower() == table)]
    return any(name in varying for definition in definitions for name in _calls_in_checks(definition))


def _calls_in_checks(definition: str) -> Iterator[str]:
    depth = 0  # of the parentheses within a CHECK
    for word, following in pairwise(token.lower() for token in tokens(definition)):
        if depth and (following == "(" or word in ("current_date", "current_time", "current_timestamp")):
            yield unquote(word)
        if depth or word == "check":
            depth += (following == "(") - (following == ")")


def list_columns(read: Read) -> dict[str, list[str]]:
    """Return the columns of each table."""
    columns: dict[str, list[str]] = {}
    for table, column in read(f"SELECT t.name, c.name FROM ({_TABLES}) t, pragma_table_info(t.name) c ORDER BY c.cid"):
        columns.setdefault(str(table), []).append(str(column))
    return columns


def _try_defaults(table: str, first: int, read: Read) -> list[Row]:
    """Return what the new columns of an empty table would give to a row; no row if SQLite would refuse them then."""
    name = table.replace("'", "''")
    columns = read(f"SELECT type, ifnull(dflt_value, 'NULL') FROM pragma_table_info('{name}') WHERE cid >= {first}")
    with closing(apsw.Connection(":memory:")) as connection, suppress(apsw.Error):
        connection.execute("CREATE TABLE trial AS SELECT 0")
        for number, (kind, default) in enumerate(columns):
            connection.execute(f"ALTER TABLE trial ADD column_{number} {kind!s} DEFAULT ({default!s})")
        return [row[1:] for row in connection.execute("SELECT * FROM trial")]
    return []


class AddedColumns(NamedTuple):
    """The columns that scripts have added ahead of the writes of the old program, which knows nothing of them."""

    defaults: dict[str, Row]
    """By table, what the new columns hold. A repeated write that leaves anything else there counts as different."""
    earlier_columns: dict[str, list[str]]
    """By the name of such a table in lower case."""

    @classmethod
    def since(cls, before: dict[str, list[str]], read: Read) -> "AddedColumns":
        """Compare the tables with an earlier result of `list_columns`."""
        added = cls({}, {})
        for table, columns in list_columns(read).items():
            if new_columns := columns[len(before.get(table, columns)) :]:
                # A stored row shows what the script makes of DEFAULT. An INSERT may convert that value differently.
                rows = read(f"SELECT {', '.join(map(quote, new_columns))} FROM {quote(table)} LIMIT 1")
                for row in rows or _try_defaults(table, len(before[table]), read):
                    added.defaults[table] = tuple(row)
                added.earlier_columns[table.lower()] = before[table]
        return added

    def name_columns(self, statement: Statement) -> Statement | None:
        """Return an INSERT with a list of the earlier columns; None unless it lacks one, and its table has grown."""
        matches = list(token_matches(statement.sql))
        words = [match[0].lower() for match in matches]
        if "into" not in words[:-2]:
            return None
        at = words.index("into") + 1
        if words[at + 1] == ".":  # after the name of the database
            at += 2
        columns = self.earlier_columns.get(unquote(words[at])) if at + 2 < len(words) else None
        if columns is not None and words[at + 1] == "as":
            at += 2
        if columns is None or words[at + 1 : at + 2] in (["("], ["default"]):
            return None
        end = matches[at].end()
        return replace(statement, sql=f"{statement.sql[:end]} ({', '.join(map(quote, columns))}) {statement.sql[end:]}")
