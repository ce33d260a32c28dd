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
from functools import partial
from typing import Any, Final

from octopii import sql
from octopii.django.dates import DATE_FUNCTIONS, load_zones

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


class _Fold:
    """Combines the values that are not NULL."""

    def __init__(self, combine: Callable[[Any, Any], Any]) -> None:
        self._combine = combine
        self._result: Any = None

    def step(self, value: Any) -> None:
        if value is not None:
            self._result = value if self._result is None else self._combine(self._result, value)

    def finalize(self) -> Any:
        return self._result


class _Statistic:
    """Computes a result from the numbers that are not NULL. With fewer than `minimum`, or an infinity, it is NULL."""

    def __init__(self, compute: Callable[[list[float]], float], minimum: int) -> None:
        self._compute = compute
        self._minimum = minimum
        self._numbers: list[float] = []
        self._is_finite = True  # the module `statistics` computes with exact fractions

    def step(self, value: Any) -> None:
        if value is not None:
            self._is_finite &= math.isfinite(value)  # raises for a text, which may be too large to keep
            self._numbers.append(value)

    def finalize(self) -> float | None:
        return float(self._compute(self._numbers)) if self._is_finite and len(self._numbers) >= self._minimum else None


_AGGREGATES: Final[dict[str, Callable[[], Any]]] = {
    "stddev_pop": partial(_Statistic, statistics.pstdev, 1),
    "stddev_samp": partial(_Statistic, statistics.stdev, 2),
    "var_pop": partial(_Statistic, statistics.pvariance, 1),
    "var_samp": partial(_Statistic, statistics.variance, 2),
    "any_value": partial(_Fold, lambda first, _later: first),
    "bit_and": partial(_Fold, operator.and_),
    "bit_or": partial(_Fold, operator.or_),
    "bit_xor": partial(_Fold, operator.xor),
}


class DjangoSqlite(sql.SqliteStateMachine):
    r"""The state machine for a Django application: `octopii serve --state-machine octopii.django:DjangoSqlite`.

    To add your own functions, give a subclass `sql_functions = [*DjangoSqlite.sql_functions, ...]`.

    **Regular expressions.** `__regex` and `__iregex` find what Python's `re` finds, and also take `\pL` for a letter of
    any script. They raise an error for lookaround, backreferences, `\N{...}`, possessive repeats, comments, the flags
    `(?a)` and `(?x)`, more than 1,000 repeats, and a text that is too long for its pattern (`MAX_MATCH_WORK`). A
    migration fails if one of its constraints has such a pattern.

    You can also use RE2's own syntax, such as `[[:alpha:]]`, `\Q...\E`, `(?<name>...)`, or flags other than a leading
    `(?ims)` or `(?is:...)`. The whole pattern then follows RE2's rules: `\w`, `\d`, `\s` and `\b` know only ASCII, `$`
    does not match before a final newline, `{,2}` is plain text, and `\12` is a character in octal.

    A constraint or an index with these lookups calls the function `django_regexp`. To use a copy of such a database as
    a file, define it as follows, where `lookup` is "__regex" or "__iregex":

        connection.create_function("django_regexp", 3, lambda text, lookup, pattern: ..., deterministic=True)

    REGEXP in raw SQL has the syntax of RE2, whose `\w` knows only ASCII. That syntax also applies to a constraint or an
    index that was created with REGEXP, as in a file that you have moved in. Such a constraint or index gets Python's
    rules when a migration creates it again, which happens whenever Django rebuilds the table.

    **As a part of a composite.** All parts share the lock that an `atomic()` block holds. So after the block's first
    query, a write to another part raises `OperationalError`, and so does a query in a transaction of that part. Write
    in `transaction.on_commit` instead. With "read committed", only the statements that take the turn count, in both
    parts.

    Tests do not show this error, because each part has its own node there. Through `connection.cluster`, the parts
    still share their keys, leases and locks, unless they differ in `TEST["NAME"]`. But each part sees only its own
    jobs, and its own state of your classes.
    """

    sql_functions = (
        *DATE_FUNCTIONS,
        *sql.MATHEMATICAL_FUNCTIONS,  # also in reads, so that a filter finds what an update has computed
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

    def __init__(self) -> None:
        super().__init__()
        load_zones()
