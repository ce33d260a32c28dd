"""Durations and sizes as people write them: "15s", "1h30m", "5 minutes", a `timedelta`, "1MiB"."""

import math
import re
from contextlib import suppress
from datetime import timedelta
from typing import Final, TypeAlias, cast

Duration: TypeAlias = float | str | timedelta
"""A number of seconds, a `timedelta`, or a text such as "15s"."""

TIMEOUT_STEP = 1.25
"""Timeouts that differ by this factor are never shed together: an impatient caller proves nothing about an import."""

_NUMBER: Final = r"(?:[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})"
_MICROSECONDS: Final = {
    unit: size
    for units, size in (
        ("us microsecond microseconds", 1),
        ("ms msec msecs millisecond milliseconds", 10**3),
        ("s sec secs second seconds", 10**6),
        ("m min mins minute minutes", 60 * 10**6),
        ("h hr hrs hour hours", 3600 * 10**6),
        ("d day days", 86_400 * 10**6),
        ("w week weeks", 7 * 86_400 * 10**6),
    )
    for unit in units.split()
}
"""Commands read durations too, so a new unit has to wait for a cluster version there; see `has_newer_unit`."""

_FIRST_UNITS: Final = ("us", "ms", "s", "m", "min", "h", "d")
_DURATION_PART: Final = re.compile(rf"({_NUMBER}) ?({'|'.join(_MICROSECONDS)})(?![a-z]) ?")
_SIZE: Final = re.compile(rf"({_NUMBER}) ?([a-z]*)")

# A bare "M" is left out: it is 1000**2 for Kubernetes, and 1024**2 for Docker and Java.
_BYTES: Final[dict[str, int]] = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}


def parse_duration(text: str) -> float:
    """Return the seconds of "15", "15s", "1h30m" or "5 minutes"; raises `ValueError`. The caller checks the range."""
    try:
        return float(text)
    except ValueError:
        pass
    parts = _DURATION_PART.findall(text)
    sizes = [_MICROSECONDS[unit] for _, unit in parts]
    if not parts or _DURATION_PART.sub("", text.strip()) or sizes != sorted(set(sizes), reverse=True):
        raise ValueError(f'a duration has to be seconds, or like "15s", "1h30m" or "7 days", not {text!r:.100}')
    return sum(float(number) * size for (number, _), size in zip(parts, sizes, strict=True)) / 10**6


def to_seconds(duration: Duration) -> float:
    """Return a duration in seconds. Anything else, also a text without a unit, is left for the caller to refuse."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str) and _DURATION_PART.search(duration):
        with suppress(ValueError):
            return parse_duration(duration)
    return cast(float, duration)


def has_newer_unit(text: str) -> bool:
    """Whether a duration has a unit that release 1.2 refuses, such as "minutes"."""
    return any(unit not in _FIRST_UNITS for _, unit in _DURATION_PART.findall(text))


def parse_size(text: str) -> int:
    """Return the bytes of "4096", "64KiB", "1.5GB" or "256Mi"; raises `ValueError`. The caller checks the range."""
    found = _SIZE.fullmatch(text.strip().lower().replace("_", ""))
    if found is not None and found[2] in ("k", "m", "g", "t"):
        size_text = found[1] + found[2].upper()
        raise ValueError(f"{text!r} is ambiguous: write {size_text}iB (powers of 1024) or {size_text}B (of 1000)")
    if found is None or found[2] not in _BYTES:
        raise ValueError(f'a size has to be bytes, or like "64KiB", "1MiB" or "2GB", not {text!r:.100}')
    whole, _, fraction = found[1].partition(".")
    scale: int = 10 ** len(fraction)
    size, rest = divmod(int(whole + fraction) * _BYTES[found[2]], scale)
    if rest and _BYTES[found[2]] == 1:
        raise ValueError(f"a size has to be a whole number of bytes, not {text!r}")
    return size


def timeout_class(timeout: float) -> int:
    """Return the same number for timeouts that are about equal."""
    return round(math.log(timeout, TIMEOUT_STEP))
