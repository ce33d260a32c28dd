"""Durations and sizes as people write them: "15s", "1h30m", a `timedelta`, "1MiB"."""

import re
from contextlib import suppress
from datetime import timedelta
from typing import Final, TypeAlias, cast

Duration: TypeAlias = float | str | timedelta
"""A number of seconds, a `timedelta`, or a text such as "15s"."""

_NUMBER: Final = r"(?:[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})"
_MICROSECONDS: Final = {"us": 1, "ms": 10**3, "s": 10**6, "m": 60 * 10**6, "h": 3600 * 10**6, "d": 86_400 * 10**6}
_DURATION_PART: Final = re.compile(rf"({_NUMBER}) ?(us|ms|s|min|m|h|d) ?")
_SIZE: Final = re.compile(rf"({_NUMBER}) ?([a-z]*)")

# A bare "M" is left out: it is 1000**2 for Kubernetes, and 1024**2 for Docker and Java.
_BYTES: Final[dict[str, int]] = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}


def parse_duration(text: str) -> float:
    """Return the seconds of "15", "15s", "250ms" or "1h30m"; raises `ValueError`. The caller checks the range."""
    try:
        return float(text)
    except ValueError:
        pass
    parts = _DURATION_PART.findall(text)
    sizes = [_MICROSECONDS["m" if unit == "min" else unit] for _, unit in parts]
    if not parts or _DURATION_PART.sub("", text.strip()) or sizes != sorted(set(sizes), reverse=True):
        raise ValueError(f'a duration has to be seconds, or like "250ms", "15s", "1h30m" or "7d", not {text!r:.100}')
    return sum(float(number) * size for (number, _), size in zip(parts, sizes, strict=True)) / 10**6


def to_seconds(duration: Duration) -> float:
    """Return a duration in seconds. Anything else, also a text without a unit, is left for the caller to refuse."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str) and _DURATION_PART.search(duration):
        with suppress(ValueError):
            return parse_duration(duration)
    return cast(float, duration)


def parse_size(text: str) -> int:
    """Return the bytes of "4096", "64KiB", "1.5GB" or "256Mi"; raises `ValueError`. The caller checks the range."""
    found = _SIZE.fullmatch(text.strip().lower().replace("_", ""))
    if found is None or found[2] not in _BYTES:
        raise ValueError(f'a size has to be bytes, or like "64KiB", "1MiB" or "2GB", not {text!r:.100}')
    whole, _, fraction = found[1].partition(".")
    scale: int = 10 ** len(fraction)
    size, rest = divmod(int(whole + fraction) * _BYTES[found[2]], scale)
    if rest and _BYTES[found[2]] == 1:
        raise ValueError(f"a size has to be a whole number of bytes, not {text!r}")
    return size
