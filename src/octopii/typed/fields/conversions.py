"""Finds values whose stored copies are equal to them, but behave differently.

A `Replicated` class refuses them, and which ones it refuses is replicated behaviour. Any other class only warns,
because the logs of earlier releases contain such commands.
"""

from collections import deque
from datetime import UTC, datetime, time, tzinfo
from enum import Enum
from itertools import repeat
from operator import attrgetter, is_
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import json

from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.leniency import warn_once

_COLLECTIONS = (list, tuple, set, frozenset, deque)

_INERT_CLASSES = SCALARS - {datetime, time, UUID}
"""The classes of simple values that `_convertible_classes` never reports."""

_UTC_NAMES = frozenset(prefix + name for prefix in ("", "Etc/") for name in ("UTC", "UCT", "Universal", "Zulu"))


def may_lose_offset(value: Any, copy: Any) -> bool:
    """Whether a time may have another offset in the copy. JSON shows offsets, and is much faster than a search."""
    try:
        return json.encode(value) != json.encode(copy)
    except (TypeError, ValueError):  # JSON has no form for models, and for some keys
        return True


def report_conversions(where: str, value: Any, copy: Any, refuses: bool) -> None:
    """Warn if a value has more time zones, enum members or UUIDs than its copy. `where` names the field.

    With `refuses`, raise `TypeError` instead.
    """
    given = _convertible_classes(value, refuses)
    if not given:
        return
    kept = _convertible_classes(copy, refuses)
    for cls in sorted(set(given), key=repr):  # the order within a set may differ between nodes
        if given.count(cls) <= kept.count(cls):
            continue
        verb = "would be" if refuses else "is"
        if cls is ZoneInfo:
            text = (
                f"{where}: a time with a ZoneInfo {verb} stored as UTC, so its hour and date may change. Store "
                "value.astimezone(UTC), and keep the name of the zone in another field if you need the local time"
            )
        elif cls is time:
            text = f"{where}: a time of day cannot keep its zone. Store the name of the zone in another field"
        else:
            text = (
                f"{where}: a {cls.__name__} {verb} stored as its plain value, which does not equal it. Declare the "
                f"type as {cls.__name__}, without pydantic's use_enum_values, or store and compare only plain values, "
                "also as defaults"
            )
        if refuses:
            raise TypeError(text)
        warn_once(text)


def _is_local_zone(zone: tzinfo | None) -> bool:
    """Whether this is neither UTC nor a fixed offset. Neither a date nor the host may have a say in that."""
    if isinstance(zone, ZoneInfo):
        return zone.key not in _UTC_NAMES
    # dateutil's `tzlocal` answers as the host does. It passes, because a host in UTC parses "Z" to it.
    if zone is None or type(zone).__name__ == "tzlocal":
        return False
    try:
        return zone.utcoffset(None) is None  # as the zones of pytz and dateutil answer
    except (AttributeError, TypeError):  # it needs a date
        return True


def _convertible_classes(value: Any, refuses: bool) -> list[type]:
    """Return a class for each part of a value that a conversion would make behave differently.

    `ZoneInfo` stands for a `datetime` with a zone, and `time` for a time of day with a zone. An enum member and a UUID
    give their own classes. `refuses` says that the strict checks of `Replicated` apply, which count more zones.
    """
    found: list[type] = []
    parts = [value]
    seen_records = set()
    for part in parts:  # containers and records add their contents to this list
        cls = part.__class__
        if refuses and isinstance(part, (datetime, time)):
            # For the strict checks, a local zone of any library counts, even on a date on which its offset is 0.
            if _is_local_zone(part.tzinfo):
                found.append(ZoneInfo if isinstance(part, datetime) else time)
        elif cls is datetime:
            # For a warning, a `ZoneInfo` counts only if storing the time as UTC changes its hour.
            if type(part.tzinfo) is ZoneInfo and part.utcoffset():
                found.append(ZoneInfo)
        elif cls in SCALARS and cls is not UUID:
            continue
        elif isinstance(part, (UUID, Enum)):
            # A member of a `StrEnum` or an `IntEnum` equals its plain value, so it may become that value.
            if not isinstance(part, (str, int)):
                found.append(cls)
        elif isinstance(part, _COLLECTIONS):
            # A loop in Python over a long list of numbers or times would cost much more than storing the list.
            # So these two tests, which loop in C, skip a collection in which nothing can be found.
            classes = set(map(type, part))
            has_only_utc = classes == {datetime} and all(map(is_, map(attrgetter("tzinfo"), part), repeat(UTC)))
            if not (has_only_utc or classes <= _INERT_CLASSES):
                parts += part
        elif isinstance(part, dict):
            parts += (list(part), list(part.values()))  # as two lists, which the branch above may skip
        elif id(part) not in seen_records and (layout := find_layout(cls)):
            seen_records.add(id(part))  # a private field of an attrs class is not encoded, so it may form a cycle
            parts += [field for name, field in layout.read(part).items() if not layout.is_undeclared(name)]
    return found
