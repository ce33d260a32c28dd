"""Warns of values that the state accepts, although their stored copies behave differently.

Logs of earlier releases contain such commands, so nothing here may fail a command or change a value.
"""

from collections import deque
from datetime import datetime
from enum import Enum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import json

from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.leniency import warn_once

_COLLECTIONS = (list, tuple, set, frozenset, deque)


def may_lose_offset(value: Any, copy: Any) -> bool:
    """Whether a time may have another offset in the copy. JSON shows offsets, and is much faster than a search."""
    try:
        return json.encode(value) != json.encode(copy)
    except (TypeError, ValueError):  # JSON has no form for models, and for some keys
        return True


def warn_of_conversions(where: str, value: Any, copy: Any) -> None:
    """Warn if a value has more time zones, enum members or UUIDs than its copy. `where` names the field."""
    given = _convertible_classes(value)
    kept = _convertible_classes(copy)
    for cls in dict.fromkeys(given):
        if given.count(cls) <= kept.count(cls):
            continue
        if cls is ZoneInfo:
            warn_once(
                f"{where}: a time with a ZoneInfo is stored as UTC, so its hour and date may change. Store "
                "value.astimezone(UTC), and keep the name of the zone in another field if you need the local time"
            )
        else:
            warn_once(
                f"{where}: a {cls.__name__} is stored as its plain value, which does not equal it. Declare the type as "
                f"{cls.__name__}, without pydantic's use_enum_values, or store and compare only plain values, "
                "also as defaults"
            )


def _convertible_classes(value: Any) -> list[type]:
    """Return the class of each part of a value that a conversion would make behave differently."""
    found: list[type] = []
    parts = [value]
    seen = set()
    for part in parts:  # it grows
        cls = part.__class__
        if cls is datetime:
            if type(part.tzinfo) is ZoneInfo and part.utcoffset():
                found.append(ZoneInfo)
        elif cls in SCALARS and cls is not UUID:
            continue
        elif isinstance(part, (UUID, Enum)):
            if not isinstance(part, (str, int)):  # a member of a `StrEnum` equals its value
                found.append(cls)
        elif isinstance(part, _COLLECTIONS):
            parts += part
        elif isinstance(part, dict):
            parts += (*part, *part.values())
        elif id(part) not in seen and (layout := find_layout(cls)):
            seen.add(id(part))  # a private field of an attrs class is not encoded, so it may form a cycle
            parts += [field for name, field in layout.read(part).items() if not layout.is_undeclared(name)]
    return found
