"""What the text of a statement says about its effect: whether it writes, and which foreign keys it can break."""

import re
from collections.abc import Iterator
from typing import Final

from octopii import sql

_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|((?:'[^']*')+|(?:"[^"]*")+|(?:`[^`]*`)+|\[[^\]]*\]|[\w$\x80-\U0010ffff]+|[^\s;])""",
    re.ASCII | re.DOTALL,
)

# These are matched with the tokens of a statement, each followed by a space, and with "_" for each space in quotes.
_TABLE: Final = r"(?:\S+ \. )?(\S+) "
_ROW_CHANGE: Final = re.compile(
    rf"(?:with .*? )?(?:(?:insert (?:or \w+ )?|replace )into|update(?: or \w+)?|delete from) {_TABLE}"
)
_TABLE_CHANGE: Final = re.compile(
    rf"(?:create (?:virtual )?|drop |alter )table (?:if (?:not )?exists )?{_TABLE}(?:rename to {_TABLE}|(add ))?"
)
_DROP_INDEX: Final = re.compile(rf"drop index (?:if exists )?{_TABLE}")
_HARMLESS: Final = re.compile(
    r"(?:select|values|with|explain|pragma|begin|commit|end|savepoint|release|rollback|analyze|reindex"
    r"|create (?:unique )?index|(?:create|drop) view|drop trigger) |\Z"
)


def _tokens(statement: str) -> Iterator[str]:
    return (re.sub(r"\s", "_", each[1].lower()) for each in _TOKEN.finditer(statement) if each[1])


def _normalize(statement: str) -> str:
    return "".join(f"{each} " for each in _tokens(statement))


def _key(name: str) -> str:
    """Return the same for each way to write a name. If two tables have one key, that only costs a check."""
    return re.sub(r"""[\s_'"`\[\]]""", "", name.lower())


def takes_turn(statement: str, *, in_transaction: bool) -> bool:
    """Return whether a statement of a locking connection certainly waits for the turn."""
    tokens = _tokens(statement)
    word = next(tokens, "")
    if word == "begin":
        return next(tokens, "") in ("immediate", "exclusive")
    if word in ("pragma", "commit", "end", "rollback", ""):
        return False
    if word == "with" and not in_transaction:
        return bool(_ROW_CHANGE.match(_normalize(statement)))
    return in_transaction or word not in ("select", "values", "explain")


class ChangedTables:
    """Collects the tables that the statements of a migration name."""

    def __init__(self, connection: sql.Connection) -> None:
        rows = connection.execute(
            "SELECT type, name, tbl_name FROM sqlite_schema WHERE type = 'trigger' OR sql LIKE 'CREATE UNIQUE INDEX %'"
        ).fetchall()
        self._with_triggers = {_key(table) for kind, _, table in rows if kind == "trigger"}
        self._unique_indexes = [(_key(name), _key(table)) for kind, name, table in rows if kind == "index"]
        self._changed: set[str] = set()  # their rows or their keys may be gone
        self._extended: set[str] = set()  # they have a new foreign key
        self.is_complete: bool = True
        """False if a trigger or an unknown statement may have changed other tables."""

    def add(self, statement: str) -> None:
        """Note a statement, even if it fails."""
        text = _normalize(statement)
        if match := _ROW_CHANGE.match(text):
            self._changed.add(_key(match[1]))
        elif (match := _TABLE_CHANGE.match(text)) and match[3]:
            self._extended.update([_key(match[1])] if " references " in text else [])
        elif match:
            self._changed.update(_key(name) for name in match.groups() if name)
        elif match := _DROP_INDEX.match(text):
            self._changed.update(table for index, table in self._unique_indexes if index == _key(match[1]))
        elif not _HARMLESS.match(text):
            self.is_complete = False

    def to_check(self, connection: sql.Connection) -> list[str] | None:
        """Return the tables whose foreign keys may be broken now, or None for all."""
        if not self.is_complete or self._changed & self._with_triggers:
            return None
        rows = connection.execute(
            'SELECT name, "table" FROM sqlite_schema, pragma_foreign_key_list(name) '
            "WHERE type = 'table' AND sql LIKE '%references%'"
        )
        own = self._changed | self._extended
        return sorted({table for table, parent in rows if _key(table) in own or _key(parent) in self._changed})
