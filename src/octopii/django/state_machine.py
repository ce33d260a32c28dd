"""`DjangoSqlite`: SQLite with the functions that Django's queries call.

Django's own versions of them use the clock, the random numbers, the time zones and the C library of their host, so
members would differ. These do not, and they make the nodes independent of the application's version of Django.
"""

import hashlib
import math
import operator
import statistics
import uuid
from collections.abc import Callable
from functools import partial, reduce
from typing import Any, Final

from octopii import sql
from octopii.django.dates import DATE_FUNCTIONS

MAX_TEXT_CHARACTERS = 8 << 20
"""Maximum length of a text that is repeated or padded. No value is longer, and trying could exhaust every member."""


def _strict(name: str, arguments: int, function: Callable[..., Any]) -> sql.Function:
    """Return a function that gives NULL if an argument is NULL."""
    return sql.Function(name, lambda *values: None if None in values else function(*values), arguments=arguments)


def _repeat(text: Any, count: int) -> Any:
    if len(text) * count > MAX_TEXT_CHARACTERS:
        raise sql.DataError(f"the result has more than {MAX_TEXT_CHARACTERS:,} characters (MAX_TEXT_CHARACTERS)")
    return text * count


def _padding(text: str, length: int, fill: str) -> Any:
    missing = length - len(text)
    return _repeat(fill, missing // len(fill) + 1)[:missing] if missing > 0 and fill else ""


def _hash(algorithm: str, text: str) -> str:
    return hashlib.new(algorithm, text.encode(), usedforsecurity=False).hexdigest()


def _cotangent(x: float) -> float | None:
    tangent = sql.portable_math("tan", x)
    return None if tangent is None else 1 / tangent


def _uuid4(context: sql.FunctionContext) -> str:
    return uuid.UUID(int=context.rng.getrandbits(128), version=4).hex


def _uuid7(context: sql.FunctionContext) -> str:
    """RFC 9562: the milliseconds, the version, and then what follows the version in a random UUID."""
    return f"{round(context.now() * 1000):012x}7{_uuid4(context)[13:]}"


class _Group:
    """Computes a result from the values that are not NULL. With fewer than `minimum`, the result is NULL."""

    def __init__(self, compute: Callable[[list[Any]], Any], minimum: int = 1) -> None:
        self._compute = compute
        self._minimum = minimum
        self._values: list[Any] = []

    def step(self, value: Any) -> None:
        if value is not None:
            self._values.append(value)

    def finalize(self) -> Any:
        return self._compute(self._values) if len(self._values) >= self._minimum else None


def _statistic(compute: Callable[[list[Any]], Any], values: list[Any]) -> Any:
    """The module `statistics` computes with exact fractions, which an infinity does not have."""
    return compute(values) if all(map(math.isfinite, values)) else None


_AGGREGATES: Final = {
    "stddev_pop": partial(_Group, partial(_statistic, statistics.pstdev)),
    "stddev_samp": partial(_Group, partial(_statistic, statistics.stdev), 2),
    "var_pop": partial(_Group, partial(_statistic, statistics.pvariance)),
    "var_samp": partial(_Group, partial(_statistic, statistics.variance), 2),
    "any_value": partial(_Group, operator.itemgetter(0)),
    "bit_and": partial(_Group, partial(reduce, operator.and_)),
    "bit_or": partial(_Group, partial(reduce, operator.or_)),
    "bit_xor": partial(_Group, partial(reduce, operator.xor)),
}


class DjangoSqlite(sql.SqliteStateMachine):
    """The state machine for a Django application: `octopii serve --state-machine octopii.django:DjangoSqlite`."""

    sql_functions = (
        *DATE_FUNCTIONS,
        *(_strict(name, 1, partial(_hash, name)) for name in ("md5", "sha1", "sha224", "sha256", "sha384", "sha512")),
        _strict("bitxor", 2, operator.xor),
        _strict("cot", 1, _cotangent),
        _strict("lpad", 3, lambda text, length, fill: _padding(text, length, fill) + text[:length]),
        _strict("rpad", 3, lambda text, length, fill: text[:length] + _padding(text, length, fill)),
        _strict("repeat", 2, _repeat),
        _strict("reverse", 1, lambda text: text[::-1]),
        sql.Function("rand", lambda context: context.rng.random(), arguments=0, takes_context=True),
        sql.Function("uuidv4", _uuid4, arguments=0, takes_context=True),
        sql.Function("uuidv7", _uuid7, arguments=0, takes_context=True),
        *(sql.Aggregate(name, factory, arguments=1) for name, factory in _AGGREGATES.items()),
    )
    sql_libraries = ("tzdata",)
