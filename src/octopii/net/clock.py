"""The clock of nodes and clients."""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

if sys.platform == "win32":
    _read_clock = time.perf_counter  # before Python 3.13, `time.monotonic` has steps of 16 ms there
elif sys.platform == "linux":
    _read_clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
else:  # on macOS, `time.monotonic` stops while the host sleeps, and this clock does not
    _read_clock = partial(time.clock_gettime, time.CLOCK_MONOTONIC)

boot_time: Final[Callable[[], float]] = _read_clock
"""Returns monotonic seconds that include the time while the host is suspended."""


MIN_TIMER_SECONDS = 0.001
"""The resolution of uvloop's timers. A shorter one fires at once, so waiting for a deadline with it would spin."""


class Period:
    """Says at which ticks a duty is due. It goes by the clock, because a busy thread has fewer ticks."""

    def __init__(self, seconds: float, tick_interval: float) -> None:
        self._seconds = seconds - tick_interval / 2  # so that the nearest tick counts
        self._due = boot_time() + self._seconds

    def tick(self) -> bool:
        """Return whether the period has ended, and then begin the next one."""
        now = boot_time()
        if now < self._due:
            return False
        self._due = now + self._seconds
        return True
