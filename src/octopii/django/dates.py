"""The functions for dates that Django's queries call on SQLite.

Django stores dates as ISO text without an offset, in the time zone of its connection, and durations as microseconds.
Time zones come from the package `tzdata`, because the files of two hosts may differ.
"""

import operator
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from functools import cache
from importlib import resources
from io import BytesIO
from typing import Any, Final
from zoneinfo import ZoneInfo

from octopii import sql

_MICROSECOND: Final = timedelta(microseconds=1)
_WITH_OFFSET: Final = re.compile(r"(.*)([-+])([0-9]{1,2}):?([0-9]{2})?")  # such as "UTC+05:30" or "-0300"
_FIELDS: Final = ("year", "month", "day", "hour", "minute", "second")
_OPERATORS: Final = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}
_DERIVED_PARTS: Final[dict[str, Callable[[datetime], int]]] = {
    "iso_year": lambda moment: moment.isocalendar().year,
    "quarter": lambda moment: (moment.month + 2) // 3,
    "week": lambda moment: moment.isocalendar().week,
    "week_day": lambda moment: moment.isoweekday() % 7 + 1,
    "iso_week_day": datetime.isoweekday,
}


@cache
def load_zones() -> Mapping[str, bytes]:
    """Return the file of each time zone. They are read at once, because an upgrade replaces them under a node."""
    package = resources.files("tzdata")
    names = package.joinpath("zones").read_text(encoding="ascii").split()
    return {name: package.joinpath(f"zoneinfo/{name}").read_bytes() for name in names}


@cache
def _zone(name: str) -> ZoneInfo:
    if name not in load_zones():
        raise sql.DataError(f"there is no time zone {name!a:.100}; for a new one, upgrade tzdata on the nodes")
    return ZoneInfo.from_file(BytesIO(load_zones()[name]), name)


def _parse(text: Any) -> datetime | None:
    try:
        return datetime.fromisoformat(text).replace(tzinfo=None)
    except (TypeError, ValueError):
        return None


def _parse_time(text: Any) -> datetime | None:
    """Return a time of day on some date."""
    try:
        return datetime.combine(date.min, time.fromisoformat(text), None)
    except (TypeError, ValueError):
        return None


def _local(text: Any, zone: str | None, stored_zone: str | None) -> datetime | None:
    """Return what the clocks of `zone` show at a stored moment."""
    moment = _parse(text)
    if moment is None or zone is None or stored_zone is None or zone == stored_zone:
        return moment
    offset = timedelta()
    if zone not in load_zones() and (match := _WITH_OFFSET.fullmatch(zone)):
        offset = int(f"{match[2]}1") * timedelta(hours=int(match[3]), minutes=int(match[4] or 0))
        zone = match[1] or "UTC"
    return moment.replace(tzinfo=_zone(stored_zone)).astimezone(_zone(zone)).replace(tzinfo=None) + offset


def _extract(part: str, moment: datetime | None) -> int | None:
    if moment is None:
        return None
    if part in _FIELDS:
        return int(getattr(moment, part))
    if part not in _DERIVED_PARTS:
        raise _unknown(part)
    return _DERIVED_PARTS[part](moment)


def _truncate(part: str, moment: datetime | None) -> datetime | None:
    if moment is None:
        return None
    if part == "quarter":
        part, moment = "month", moment.replace(month=moment.month - (moment.month - 1) % 3, day=1)
    elif part == "week":
        part, moment = "day", moment - timedelta(days=moment.weekday())
    elif part not in _FIELDS:
        raise _unknown(part)
    kept = moment.timetuple()[: _FIELDS.index(part) + 1]
    year, month, day, hour, minute, second = (*kept, *(1, 1, 1, 0, 0, 0)[len(kept) :])
    return datetime(year, month, day, hour, minute, second)


def _unknown(part: str) -> sql.DataError:
    return sql.DataError(f"{part!a:.100} is no part of a date")


def _text(moment: datetime | None, convert: Callable[[datetime], object] = str) -> str | None:
    return None if moment is None else str(convert(moment))


def _truncate_time(part: str, text: Any, zone: str | None, stored_zone: str | None) -> str | None:
    return _text(_truncate(part, _local(text, zone, stored_zone) or _parse_time(text)), datetime.time)


def _difference(left: datetime | None, right: datetime | None) -> int | None:
    return None if left is None or right is None else (left - right) // _MICROSECOND


def _operand(value: Any) -> date | timedelta | None:
    """Return a duration, a date, or a date with its time."""
    if isinstance(value, int):
        return value * _MICROSECOND
    moment = _parse(value)
    return moment if moment is None or " " in value else moment.date()


def _calculate(symbol: str, left: Any, right: Any) -> Any:
    """Add or subtract dates and durations, or multiply or divide a duration."""
    symbol = symbol.strip()
    if symbol in ("*", "/"):
        are_numbers = isinstance(left, int | float) and isinstance(right, int | float)
        return _OPERATORS[symbol](left, right) if are_numbers else None
    left, right = _operand(left), _operand(right)
    return None if left is None or right is None else str(_OPERATORS[symbol](left, right))


_FUNCTIONS: Final[dict[str, tuple[int, Callable[..., Any]]]] = {
    "date_extract": (2, lambda part, text: _extract(part, _parse(text))),
    "time_extract": (2, lambda part, text: _extract(part, _parse_time(text))),
    "datetime_extract": (4, lambda part, *stored: _extract(part, _local(*stored))),
    "date_trunc": (4, lambda part, *stored: _text(_truncate(part, _local(*stored)), datetime.date)),
    "time_trunc": (4, _truncate_time),
    "datetime_trunc": (4, lambda part, *stored: _text(_truncate(part, _local(*stored)))),
    "datetime_cast_date": (3, lambda *stored: _text(_local(*stored), datetime.date)),
    "datetime_cast_time": (3, lambda *stored: _text(_local(*stored), datetime.time)),
    "time_diff": (2, lambda left, right: _difference(_parse_time(left), _parse_time(right))),
    "timestamp_diff": (2, lambda left, right: _difference(_parse(left), _parse(right))),
    "format_dtdelta": (3, _calculate),
}

DATE_FUNCTIONS: Final = tuple(
    sql.Function(f"django_{name}", function, arguments=count) for name, (count, function) in _FUNCTIONS.items()
)
