"""Finds a `time` of day that would arrive without its zone.

Its encoding has room only for an offset. A zone such as Berlin's has no offset without a date, so none is written.
"""

from collections import abc, deque
from datetime import time
from typing import Any

from octopii.machine_api.outbox import ACTIVE
from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.leniency import is_creating
from octopii.version import ZONED_TIMES_VERSION


def require_kept_zones(value: Any) -> None:
    """Raise `TypeError` if a time of day in a value would lose its zone.

    Older commands and `__init__` may have encoded such a value, and their logs have to replay as they ran.
    """
    outbox = ACTIVE.outbox
    if is_creating() or (outbox is not None and outbox.environment.cluster_version < ZONED_TIMES_VERSION):
        return
    if loses_zone(value):
        raise TypeError(
            "a time of day would arrive without its zone; send the time without tzinfo, and the name of the zone as "
            "another value"
        )


def loses_zone(value: Any) -> bool:
    """Whether a value contains such a time. It goes by the value, because a dict or a tuple may stand for a record."""
    parts, seen = [value], set()
    for part in parts:  # it grows
        cls = part.__class__  # a set that was just stored has another `type`
        if isinstance(part, time):
            if _has_zone_without_offset(part):
                return True
        elif cls not in SCALARS and id(part) not in seen:  # a private attribute may form a cycle
            seen.add(id(part))
            if isinstance(part, dict):
                parts += [*part, *part.values()]
            elif isinstance(part, list | tuple | deque | abc.Set):
                parts += part
            elif layout := find_layout(cls):
                parts += [field for name, field in layout.read(part).items() if not layout.is_undeclared(name)]
    return False


def _has_zone_without_offset(value: time) -> bool:
    # dateutil's `tzlocal` has an offset only on a host without daylight saving time. Members have to decide alike.
    if value.tzinfo is None or (type(value.tzinfo).__name__ == "tzlocal" and ACTIVE.outbox is not None):
        return False
    return value.utcoffset() is None
