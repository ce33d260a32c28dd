"""Replaces the names that SQLite gives to columns at random.

In a view, a subquery, a join in parentheses and `CREATE TABLE ... AS`, SQLite calls the repetitions of a name `id:1` to
`id:4`. Further ones get a random number, from a generator that all threads of the process share, so no seed can make
the members agree. Instead, these columns are called `id:5`, `id:6` and so on wherever a name leaves SQLite.

A number is random if neither the statement nor the schema has it. So a name that a user has written never changes,
and no cluster version is needed: each result that changes here was different in every run.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count, pairwise, takewhile
from typing import Any, Final, TypeAlias

import apsw

from octopii.sql.messages import Parameters, Row
from octopii.sql.tokens import from_first_word, quote, token_matches, tokens, unquote

Query: TypeAlias = Callable[..., list[Any]]
"""`Restrictions.query`."""

_COUNTED_NUMBERS: Final = frozenset({"1", "2", "3", "4"})
_NUMBER: Final = re.compile(r":([0-9]+)")
_NUMBER_OF_NAME: Final = re.compile(r":([0-9]+)\Z")
_NUMBER_IN_MESSAGE: Final = re.compile(r":([0-9]+)(?=\Z| in USING|=\?)")

_DEFINITIONS: Final = "SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE instr(sql, ':')"
_VIEWS: Final = "SELECT CAST(name AS BLOB) FROM sqlite_schema WHERE type = 'view'"


class ColumnNames:
    """Those of one connection, on which `query` runs a statement that is neither restricted nor counted."""

    def __init__(self, query: Query) -> None:
        self._query = query

    def renumber(self, names: Sequence[str], sql: str) -> list[str]:
        """Return the names of the columns of a statement or a table, with counted numbers in place of random ones."""
        random = self._find_random(_NUMBER_OF_NAME, names, sql)
        taken = {name.lower() for name in names}
        renumbered = []
        for name in names:
            stem, colon, number = name.rpartition(":")
            if colon and number in random:
                candidates = (f"{stem}:{each}" for each in count(len(_COUNTED_NUMBERS) + 1))
                renumbered.append(next(each for each in candidates if each.lower() not in taken))
                taken.add(renumbered[-1].lower())
            else:
                renumbered.append(name)
        return renumbered

    def _find_random(self, pattern: re.Pattern[str], texts: Sequence[str], sql: str) -> set[str]:
        numbers = {number for text in texts for number in pattern.findall(text)} - _COUNTED_NUMBERS
        if numbers:
            numbers -= set(_NUMBER.findall(sql))
        if numbers:
            for (definition,) in self._query(_DEFINITIONS, []):
                numbers -= set(_NUMBER.findall(definition.decode(errors="replace")))
        return numbers

    def in_columns(self, columns: list[tuple[str, str | None]], sql: str) -> list[tuple[str, str | None]]:
        """Renumber the description of a statement."""
        names = self.renumber([name for name, _ in columns], sql)
        return [(name, kind) for name, (_, kind) in zip(names, columns, strict=True)]

    def in_table_info(self, rows: list[Any]) -> list[Row]:
        """Renumber the rows of `PRAGMA table_info` or `table_xinfo`."""
        names = self.renumber([name for _, name, *_ in rows], "")
        return [(row[0], name, *row[2:]) for name, row in zip(names, rows, strict=True)]

    def in_message(self, text: str, sql: str) -> str:
        """Put N for the random numbers in a line of a plan, or in the error of a statement that does not compile."""
        random = self._find_random(_NUMBER_IN_MESSAGE, [text], sql)
        return _NUMBER_IN_MESSAGE.sub(lambda found: ":N" if found[1] in random else found[0], text)

    def in_rows(self, rows: list[Any], columns: list[tuple[str, str | None]], sql: str) -> list[Row]:
        """Return the rows of a PRAGMA or an EXPLAIN, which may have the names of columns as values."""
        names = [name for name, _ in columns]
        if names[:2] == ["cid", "name"]:
            return self.in_table_info(rows)
        if names[-1:] == ["detail"]:
            return [(*row[:-1], row[-1] and self.in_message(row[-1], sql)) for row in rows]
        return rows

    def in_new_table(self, sql: str, parameters: Parameters) -> str:
        """Return a CREATE statement that stores no random name."""
        if (span := _find_select(sql)) is None:
            return sql
        start, end = span
        # Renaming the columns afterwards would fail beside a broken view. And the length of the first definition
        # would decide where later pages lie. So this looks at the definition that the statement is about to store.
        try:
            explain = f"EXPLAIN {from_first_word(sql[:end])}"
            operands = [row[5] for row in self._query(explain, parameters, read=_decodable_rows)]
        except (apsw.SQLError, apsw.BindingsError):  # the statement reports its own mistakes
            return sql
        definitions = [each for each in operands if each and each.startswith("CREATE TABLE ")]
        if not definitions:  # IF NOT EXISTS has found the table
            return sql

        names = [unquote(name) for before, name in pairwise(tokens(definitions[-1])) if before in ("(", ",")]
        renumbered = self.renumber(names, sql)
        if renumbered == names:
            return sql
        header = f"octopii_columns({', '.join(map(quote, renumbered))})"
        return f"{sql[:start]} WITH {header} AS ({sql[start:end]}) SELECT * FROM octopii_columns{sql[end:]}"

    def has_random_view(self) -> bool:
        """Whether a view has a column with a random name."""
        for (view,) in self._query(_VIEWS, []):
            try:
                rows = self._query(f"PRAGMA table_info({quote(view.decode())})", [])
            except (apsw.SQLError, UnicodeDecodeError):  # its table may be missing
                continue
            if self.in_table_info(rows) != rows:
                return True
        return False


def _decodable_rows(cursor: apsw.Cursor) -> list[Any]:
    """EXPLAIN shows a blob as a text, which need not be UTF-8. The cursor goes on after such a row."""
    rows: list[Any] = []
    while True:
        with suppress(UnicodeDecodeError):
            rows.extend(cursor)
            return rows


def _find_select(sql: str) -> tuple[int, int] | None:
    """Return where the query of a `CREATE TABLE ... AS` begins and ends; None for any other CREATE."""
    matches = token_matches(sql)
    head = []
    for match in matches:
        head.append(match[0].lower())
        if head[-1] == "(":
            return None
        if head[-1] == "as":
            if "table" not in head:
                return None
            ends = (each.end() for each in takewhile(lambda each: each[0] != ";", matches))
            return match.end(), max(ends, default=match.end())
    return None
