"""What `next_wakeup` may return. A node and `octopii check --run` share this rule."""

import contextlib
import math


class InvalidWakeup(ValueError):
    """`next_wakeup` has returned something that is not a time."""


def require_wakeup(wakeup: float | None) -> None:
    """Raise `InvalidWakeup` unless this is a number or None. Infinity means never."""
    with contextlib.suppress(TypeError):  # a date, for example, cannot be compared with a number
        if wakeup is None or -math.inf < wakeup:
            return
    raise InvalidWakeup(f"next_wakeup() has to return seconds or None, not {wakeup!r}: use a time of clock.monotonic()")
