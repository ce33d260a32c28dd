"""Tells a second request to stop from a copy of the first one.

systemd and a terminal signal every process, and a launcher such as `uv run` also passes the signal on, sometimes as
another signal. So a command that is stopped once may get several signals.
"""

import math
import time

SAME_REQUEST_SECONDS = 1.0
"""Seconds after a request to stop in which further signals count as its copies."""

WAKE_SECONDS = 0.2
"""Longest sleep of a main thread that handles signals.

Signals that come together may all be delivered to another thread, and Python runs their handlers only when the main
thread wakes up.
"""


class StopRequests:
    """Remembers when a command was last asked to stop."""

    def __init__(self) -> None:
        self._requested_at = -math.inf

    def add_signal(self) -> bool:
        """Note a signal, and return whether it is a new request. A signal handler may call this."""
        now = time.monotonic()
        if now - self._requested_at < SAME_REQUEST_SECONDS:
            return False
        self._requested_at = now
        return True
