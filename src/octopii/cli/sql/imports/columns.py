"""The columns of the table that an import fills, and what a cell of CSV becomes in each of them."""

import contextlib
import re
import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from octopii.sql import Connection
from octopii.sql.dumps.steps import quote
from octopii.sql.messages import Value
from octopii.sql.tokens import tokens

_DESCRIBE: Final = """
    SELECT owner.name, field.name, field.type, field.hidden
    FROM sqlite_schema AS owner, pragma_table_xinfo(owner.name) AS field
    WHERE owner.type = 'table' AND owner.name = ? COLLATE NOCASE AND field.hidden != 1 ORDER BY field.cid"""
_DEFINITION: Final = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?"
_ADD_COUNTER: Final = "INSERT INTO sqlite_sequence SELECT ?1, 0 WHERE ?1 NOT IN (SELECT name FROM sqlite_sequence)"

_INTEGER: Final = re.compile(r"[-+]?[0-9]+")
_NUMBER: Final = re.compile(r"[-+]?(?:(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:e[-+]?[0-9]+)?|inf|infinity)", re.I | re.A)
_THOUSANDS: Final = re.compile(r"[-+]?[1-9][0-9]{0,2}\.000")
_INTEGER_LIMIT: Final = 2**63
_EXACT_FLOAT_LIMIT: Final = 2**53
_SAFE_DIGITS: Final = 18  # any number with so many is below that limit
_TRUTHS: Final = {"true": 1, "t": 1, "yes": 1, "y": 1, "false": 0, "f": 0, "no": 0, "n": 0}


class BadCell(Exception):
    """A cell does not fit its column. The text continues a sentence that begins with the cell."""


def _real(cell: str) -> float | None:
    if not (cell := cell.strip()):
        return None
    if not _NUMBER.fullmatch(cell):
        raise BadCell("is not a number; write it like 1234.5, or leave the cell empty for NULL")
    return float(cell)


def _number(cell: str) -> int | float | None:
    number = _real(cell)
    if number is None or not _INTEGER.fullmatch(cell.strip()):
        return number
    with contextlib.suppress(ValueError):  # Python refuses thousands of digits
        if -_INTEGER_LIMIT <= (exact := int(cell)) < _INTEGER_LIMIT:
            return exact
    raise BadCell("has more than 64 bits, so SQLite would round it; use a column of the type TEXT")


def _integer(cell: str) -> int | float | None:
    number = _number(cell)
    if not isinstance(number, float):
        return number
    # Programs write 1.0 for 1 in a column with empty cells. But in many countries, 1.000 is a thousand.
    if not number.is_integer() or _THOUSANDS.fullmatch(cell.strip()):
        raise BadCell("is not an integer; write it like 1234, or use a column of the type REAL")
    if abs(number) >= _EXACT_FLOAT_LIMIT:
        raise BadCell("would be rounded; write all its digits without a point, or use a column of the type REAL")
    return number


def _truth(cell: str) -> int | float | None:
    """As a text, `true` would be false to SQLite, and `false` would be true to Python."""
    if (truth := _TRUTHS.get(cell.strip().lower())) is not None:
        return truth
    try:
        return _integer(cell)
    except BadCell:
        raise BadCell("is neither true nor false; write 1 or 0, or leave the cell empty for NULL") from None


def _text_or_null(cell: str) -> str | None:
    return cell if cell.strip() else None


# SQLite's affinity will not do: it also calls DATE, JSON and UUID numeric, and INTERVAL and POINT integers.
_CONVERSIONS: Final[tuple[tuple[re.Pattern[str], Callable[[str], Value]], ...]] = (
    (re.compile(r"\b(?:U|TINY|SMALL|MEDIUM|BIG)?INT(?:EGER)?[0-9]*\b"), _integer),
    (re.compile(r"CHAR|CLOB|TEXT|^ANY$|^$"), str),
    (re.compile(r"\b(?:REAL|FLOAT[0-9]*|DOUBLE)\b"), _real),
    (re.compile(r"\b(?:NUMERIC|NUMBER|NUM|DECIMAL|DEC|MONEY)\b"), _number),
    (re.compile(r"\bBOOL(?:EAN)?\b"), _truth),
)


@dataclass(frozen=True, kw_only=True)
class Column:
    """A column of the table. `convert` returns the value of a cell, or raises `BadCell`."""

    name: str
    position: int
    is_generated: bool
    convert: Callable[[str], Value]

    def convert_all(self, cells: Sequence[str]) -> Sequence[Value]:
        """Convert many cells. Texts and plain digits need no call of Python each."""
        if self.convert is str:
            return cells
        if self.convert in (_integer, _number) and all(cells) and max(map(len, cells)) <= _SAFE_DIGITS:
            digits = "".join(cells)
            if digits.isascii() and digits.isdigit():
                return list(map(int, cells))
        return list(map(self.convert, cells))


class Table:
    """A table of the cluster. Raises `sqlite3.Error` if there is none with this name."""

    def __init__(self, db: Connection, name: str) -> None:
        described = db.execute(_DESCRIBE, (name,)).fetchall()
        if not described:
            raise sqlite3.OperationalError(
                f"no such table: {name}; .import needs an existing table, so create it first"
            )
        self.name: Final[str] = described[0][0]
        self.columns: Final = [
            Column(name=column, position=position, is_generated=bool(hidden), convert=_conversion(declared))
            for position, (_, column, declared, hidden) in enumerate(described)
        ]
        # SQLite folds only ASCII, so a table can have both Ä and ä. The exact name wins.
        self._by_name = {column.name.strip().casefold(): column for column in self.columns}
        self._by_name |= {column.name: column for column in self.columns}

    def find(self, name: str) -> Column | None:
        """Return the column with a name in any letter case."""
        return self._by_name.get(name) or self._by_name.get(name.strip().casefold())

    def raise_counter(self, db: Connection, counter: int) -> None:
        """Let AUTOINCREMENT, if the table has it, give only numbers above `counter`."""
        ((definition,),) = db.execute(_DEFINITION, (self.name,)).fetchall()
        if "autoincrement" in map(str.lower, tokens(definition)):
            db.execute(_ADD_COUNTER, (self.name,))
            db.execute("UPDATE sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq < ?2", (self.name, counter))

    def lacks(self, name: str) -> str:
        """Return the message for an unknown column."""
        names = ", ".join(column.name for column in self.columns if not column.is_generated)
        return f"{quote(self.name)} has no column {name!r:.80}; remove it, or rename it to one of: {names}"


def _conversion(declared_type: str) -> Callable[[str], Value]:
    return next((convert for words, convert in _CONVERSIONS if words.search(declared_type.upper())), _text_or_null)
