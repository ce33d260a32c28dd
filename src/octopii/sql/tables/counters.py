"""Lets the copy that replaces a table keep its counter of AUTOINCREMENT, so that no number is used again.

    copy, drop the original, rename the copy        the counter passes on with the name
    rename the original, create, copy, drop         it passes on with the rows, or when the original is dropped

A table begins at 1 if it is dropped and created again, or if it only takes the name of one that is kept as an archive.
"""

from collections.abc import Callable
from typing import Final

from octopii.sql.messages import Row
from octopii.sql.tables.script_text import dropped_or_renamed
from octopii.sql.tokens import main_verb, tokens, unquote

_HAS_SEQUENCES: Final = "SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'"
_READ_COUNTER: Final = "SELECT seq FROM sqlite_sequence WHERE name = ? COLLATE NOCASE"
_FIND_TABLE: Final = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
_SET_COUNTER: Final = "UPDATE sqlite_sequence SET seq = ?2 WHERE name = ?1"
_ADD_COUNTER: Final = "INSERT INTO sqlite_sequence VALUES (?1, ?2)"


class KeptCounters:
    """Follows the statements of one script. `query` runs a statement with parameters in its transaction."""

    def __init__(self, query: Callable[..., list[Row]]) -> None:
        self._query = query
        self._counters: dict[str, int] = {}  # by each name that a table has given up, in lower case
        self._old_names: dict[str, str] = {}  # of the renamed tables, by the new name in lower case

    def before(self, statement: str) -> None:
        """A statement is about to run."""
        if name := dropped_or_renamed(statement)[0]:
            counter = self._read(name) or 0
            self._counters[name.lower()] = max(counter, self._counters.get(name.lower(), 0))

    def after(self, statement: str) -> None:
        """It has run. Later statements may insert rows, so a counter cannot wait for the end of the script."""
        name, new_name = dropped_or_renamed(statement)
        if new_name:
            self._old_names[new_name.lower()] = name
            self._pass_on(new_name)
        elif name.lower() in self._old_names:
            self._pass_on(self._old_names.pop(name.lower()))
        elif self._old_names and main_verb(statement) in ("insert", "replace"):
            names = {unquote(token).lower() for token in tokens(statement)}
            for original, old_name in self._old_names.items():
                if {original, old_name.lower()} <= names:
                    self._pass_on(old_name)

    def _read(self, name: str) -> int | None:
        rows = self._query(_READ_COUNTER, name) if self._query(_HAS_SEQUENCES) else []
        return next((counter for (counter,) in rows if isinstance(counter, int)), None)

    def _pass_on(self, name: str) -> None:
        """Raise the counter of a table to that of the one which has had its name."""
        kept = self._counters.get(name.lower())
        if not kept:
            return
        for spelling, definition in self._query(_FIND_TABLE, name):
            own = self._read(name)  # None if no INSERT has run
            if "autoincrement" in map(str.lower, tokens(str(definition))) and (own or 0) < kept:
                self._query(_ADD_COUNTER if own is None else _SET_COUNTER, spelling, kept)
