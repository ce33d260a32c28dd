"""How a node asks for `next_wakeup`, and what that may return. `octopii check --run` shares the rule."""

import contextlib
import math
from collections.abc import Callable
from typing import Final

from octopii.environment.call_options import CallOption
from octopii.state_machine import StateMachine

ASK_PART: Final = CallOption[Callable[[StateMachine], float | None] | None]("octopii.ask_part", lambda: None)
"""While a node asks for the next wake-up: how to ask one part, so that its faults do not hide the other parts."""


class InvalidWakeup(ValueError):
    """`next_wakeup` has returned something that is not a time."""


def require_wakeup(wakeup: float | None) -> None:
    """Raise `InvalidWakeup` unless this is a number or None. Infinity means never."""
    with contextlib.suppress(TypeError):  # a date, for example, cannot be compared with a number
        if wakeup is None or -math.inf < wakeup:
            return
    raise InvalidWakeup(f"next_wakeup() has to return seconds or None, not {wakeup!r}: use a time of clock.monotonic()")
