"""Converts the values of a result as `detect_types` and `text_factory` of the module `sqlite3` do."""

import re
import sqlite3
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

from octopii.sql.messages import Row, Value

Converter: TypeAlias = Callable[[bytes], Any]

_TYPE_IN_NAME: Final = re.compile(r"\[([^\[\]]*)\]")  # SELECT max(day) AS "day [date]"
_DECLARED_TYPE: Final = re.compile(r"[^ (]*")


def column_name(name: str, detect_types: int) -> str:
    """Return the name without a type in brackets, if that is looked for."""
    if detect_types & sqlite3.PARSE_COLNAMES and "[" in name:
        return name.partition("[")[0].removesuffix(" ")
    return name


def row_converter(
    columns: Sequence[tuple[str, str | None]], detect_types: int, text_factory: Converter
) -> Callable[[Row], Row] | None:
    """Return the function that converts a row with these names and declared types. None if rows stay as they are."""
    if not detect_types and text_factory is str:
        return None
    converters = [_find_converter(name, declared, detect_types) for name, declared in columns]
    convert = partial(_convert, text_factory)
    return lambda row: tuple(map(convert, converters, row))


def _find_converter(name: str, declared: str | None, detect_types: int) -> Converter | None:
    types = []
    if detect_types & sqlite3.PARSE_COLNAMES:
        types += _TYPE_IN_NAME.findall(name)[:1]
    if detect_types & sqlite3.PARSE_DECLTYPES:
        types += _DECLARED_TYPE.findall(declared or "")[:1]
    return next(filter(None, (sqlite3.converters.get(each.upper()) for each in types)), None)


def _convert(text_factory: Converter, converter: Converter | None, value: Value) -> Any:
    if converter is None:
        return text_factory(value.encode()) if isinstance(value, str) and text_factory is not str else value
    if value in (None, "", b""):
        return None
    return converter(value if isinstance(value, bytes) else str(value).encode())
