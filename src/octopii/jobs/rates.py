"""The recent starts of a task, or of one of its keys, so that no period has more of them than the rate allows."""

import math

import msgspec

from octopii.jobs.messages import NO_LIMITS, TaskLimits

SLOTS_PER_PERIOD = 32
"""Starts within this part of a period are stored as one number, and all count for as long as the last of them. That
bounds a window whatever the rate, and lowers the rate by at most this part."""


class RateWindow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`starts` has pairs of a monotonic time and the number of starts that count until then, the earliest first.

    At `wakeup`, a full window has room again, and any other window is empty. All that holds for its `limits`, which
    lag behind those of the task after a deploy.
    """

    task: str
    key: str
    starts: tuple[tuple[float, int], ...] = ()
    count: int = 0
    wakeup: float = 0.0
    limits: TaskLimits = NO_LIMITS

    @property
    def is_full(self) -> bool:
        """Whether it allows no further start."""
        return self.count >= self.limits.rate


def advance_window(window: RateWindow, limits: TaskLimits, now: float, *, adds_start: bool = False) -> RateWindow:
    """Return a window for these limits, without the starts that no longer count, and perhaps with one more.

    Starts under other limits count for the new period, unless the rate is of another kind.
    """
    still_count, longer = limits.rate and limits.per_key == window.limits.per_key, limits.period - window.limits.period
    starts = [(until + longer, number) for until, number in window.starts if still_count and until + longer > now]
    if adds_start:
        until, added, slot = now + limits.period, 1, limits.period / SLOTS_PER_PERIOD
        while starts and starts[-1][0] // slot >= until // slot:
            added += starts.pop()[1]
        starts.append((until, added))
    count = left = sum(number for _, number in starts)
    wakeup = float(math.ceil(starts[-1][0])) if starts else 0.0  # one entry deletes the windows of a whole second
    for until, number in starts:
        if left < limits.rate:
            break
        wakeup, left = until, left - number
    return RateWindow(window.task, window.key, tuple(starts), count, wakeup, limits)
