"""The clock of nodes and clients."""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

if sys.platform == "win32":
    _read_clock = time.perf_counter  # before Python 3.13, `time.monotonic` has steps of 16 ms there
else:  # on macOS, `time.monotonic` stops while the host sleeps, and this clock does not
    _read_clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC)

boot_time: Final[Callable[[], float]] = _read_clock
"""Returns monotonic seconds that include the time while the host is suspended."""


MIN_TIMER_SECONDS = 0.001
"""The resolution of uvloop's timers. A shorter one fires at once, so waiting for a deadline with it would spin."""
