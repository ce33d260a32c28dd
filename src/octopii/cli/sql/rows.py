"""Prints the rows of a result in a form from which each value can be read back."""

import json
import math
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from operator import add
from typing import Final

from octopii.cli.common import table_console
from octopii.cli.sql.table import format_table
from octopii.cli.terminal import escape_controls, join_lines, print_json_text, print_text
from octopii.errors import ConfigError
from octopii.sql.messages import Row, Value

TABLE_ROWS = 1000
"""Rows of one table. A longer result is several tables, because each is measured in memory."""

_MIN_COLUMN_CELLS = 9  # with its border; rich would leave out columns for which the terminal has no room

_encode_json: Final = json.JSONEncoder(ensure_ascii=False).encode

_BLOB_LITERAL: Final = re.compile(r"X'[0-9A-F]*'")
_NEEDS_QUOTES: Final = re.compile(r'[",\r\n]')
# What spreadsheets take for a formula, also in full-width signs; and the apostrophe, so that the escape can be undone.
_FORMULA: Final = re.compile(r"['\t\r\n]|[\s\0]*[-=+@\uff0d\uff1d\uff0b\uff20]")


def print_rows(mode: str, names: list[str], rows: Iterable[Row]) -> None:
    """Print a result in one of the `MODES`. Raises `ConfigError` if the output's encoding lacks a character."""
    try:
        MODES[mode](names, iter(rows))
    except UnicodeEncodeError as error:
        character = ascii(error.object[error.start])
        raise ConfigError(f"the output is {error.encoding}, without {character}; set PYTHONIOENCODING=utf-8") from None


def _text(value: Value) -> str:
    """Return a value as text. A BLOB that is no text, or could be mistaken for a literal, is SQL's literal."""
    if not isinstance(value, bytes):
        return "" if value is None else str(value)
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = "\0"
    return f"X'{value.hex().upper()}'" if "\0" in text or _BLOB_LITERAL.fullmatch(text) else text


def _print_list(_names: list[str], rows: Iterator[Row]) -> None:
    for block in join_lines("|".join(map(_text, row)) for row in rows):
        print_text(block)


def _print_table(names: list[str], rows: Iterator[Row]) -> None:
    console = table_console()
    console.width = max(console.width, _MIN_COLUMN_CELLS * len(names) + 1)
    headings = list(map(_cell, names))
    some = list(islice(rows, TABLE_ROWS))
    while True:
        sys.stdout.write(format_table(console, headings, [list(map(_cell, row)) for row in some]))
        if not (some := list(islice(rows, TABLE_ROWS))):
            return


def _cell(value: Value) -> str:
    text = _text(value)
    return text if text.isprintable() else escape_controls(text).replace("\t", r"\t")


def _print_csv(field: Callable[[Value], str], names: list[str], rows: Iterator[Row]) -> None:
    """Print CSV. Before Python 3.13, the module `csv` quotes no carriage return unless lines end with one."""
    print_text(",".join(map(field, names)))
    for block in join_lines(",".join(map(field, row)) or '""' for row in rows):  # readers skip an empty line
        print_text(block)


def _csv_field(value: Value) -> str:
    text = _text(value)
    return _quoted(text) if _NEEDS_QUOTES.search(text) or (not text and value is not None) else text


def _print_for_spreadsheet(names: list[str], rows: Iterator[Row]) -> None:
    if sys.stdout.encoding.lower() == "utf-8" and not sys.stdout.isatty():
        sys.stdout.write("\ufeff")  # without it, Excel assumes the code page of Windows
    _print_csv(_spreadsheet_field, names, rows)


def _spreadsheet_field(value: Value) -> str:
    text = _text(value)
    if value is None or (isinstance(value, int | float) and math.isfinite(value)):
        return text
    return _quoted("'" + text if _FORMULA.match(text) else text)


def _quoted(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def _print_json(names: list[str], rows: Iterator[Row]) -> None:
    keys = [json.dumps(name, ensure_ascii=False) + ": " for name in _distinct(names)]
    for block in join_lines("{" + ", ".join(map(add, keys, map(_json_value, row))) + "}" for row in rows):
        print_json_text(block)


def _distinct(names: list[str]) -> Iterator[str]:
    """Yield the names. The second `id` is `id:1`, as SQLite calls it in a subquery."""
    taken, seen = set(names), set()
    for name in names:
        key, number = name, 0
        while name in seen and key in taken:
            number += 1
            key = f"{name}:{number}"
        seen.add(name)
        taken.add(key)
        yield key


def _json_value(value: Value) -> str:
    if isinstance(value, float) and math.isinf(value):
        return "9e999" if value > 0 else "-9e999"  # JSON has no word for it, and this number is read as infinity
    if type(value) is int:  # the encoder is slow for anything but a text
        return str(value)
    return _encode_json(value.hex() if isinstance(value, bytes) else value)


MODES: Final[dict[str, Callable[[list[str], Iterator[Row]], None]]] = {
    "table": _print_table,
    "list": _print_list,
    "csv": partial(_print_csv, _csv_field),
    "spreadsheet": _print_for_spreadsheet,
    "json": _print_json,
}
