"""Checks and copies the parameters of a statement.

A statement may run again after `execute` has returned: in a fresh run of its transaction, or on a standby, which gets
it as MessagePack. So it must not keep the caller's mutable objects, or a type that MessagePack would change.
"""

import math
import sqlite3
from collections.abc import Mapping, Sequence
from functools import lru_cache

from octopii.machine_api.outbox import is_in_effect
from octopii.sql.messages import Parameters, Value
from octopii.sql.placeholders import MAX_CACHED_STATEMENTS, named_values
from octopii.sql.tokens import tokens
from octopii.version import LIKE_SQLITE3_VERSION


def copy_parameters(sql: str, parameters: object) -> Parameters:
    """Return plain values. Raises `ProgrammingError`, and as `sqlite3` does, `UnicodeEncodeError` for a surrogate."""
    if type(parameters) is tuple or isinstance(parameters, Sequence):
        # Most values are plain already, and a call of `_plain_value` for each would cost more than SQLite's work.
        values = list(parameters)
        for value in values:
            kind = type(value)
            if (kind is int or kind is float) and -(2**63) <= value < 2**63:  # NaN is in no range
                continue
            if (kind is str and value.isascii()) or value is None:
                continue
            return list(map(_plain_value, values))
        return values
    if isinstance(parameters, Mapping):  # it may have other items of any type, as `vars(order)` does
        if is_in_effect(LIKE_SQLITE3_VERSION):
            return {name: _plain_value(value) for name, value in named_values(sql, parameters)}
        return {name: _plain_value(parameters[name]) for name in _names_in_1_8(sql) if name in parameters}
    raise sqlite3.ProgrammingError(
        f"parameters are a sequence or a mapping, not {type(parameters).__name__}: write (value,) for a single value"
    )


def plain_text(text: str) -> str:
    """Return a `str` for an instance of any subclass. Raises `UnicodeEncodeError` for a surrogate."""
    return str.encode(text).decode()


@lru_cache(MAX_CACHED_STATEMENTS)
def _names_in_1_8(sql: str) -> list[str]:
    return [token[1:] for token in tokens(sql) if token[0] in ":@$"]


def _plain_value(value: object) -> Value:
    if value is None:
        return None
    if isinstance(value, str):
        return plain_text(value)
    if isinstance(value, int):
        if not -(2**63) <= value < 2**63:
            raise sqlite3.ProgrammingError("an int of more than 64 bits cannot be a parameter: pass it as a str")
        return int(value)
    if isinstance(value, float):
        if math.isnan(value):  # NULL even passes a constraint such as CHECK (amount > 0)
            raise sqlite3.ProgrammingError("NaN cannot be a parameter, because SQLite would store NULL: pass None")
        return float(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise sqlite3.ProgrammingError(
        f"this {type(value).__name__} cannot be a parameter: pass None, an int, a float, a str or bytes, such as cents "
        "for money and seconds for a time"
    )
