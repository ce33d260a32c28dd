"""Lets a reader of an archive wait for the end of an outage. A node has retries of its own, and a warning."""

import sys
import time
from collections.abc import Callable
from typing import TypeVar

from octopii.base.log_text import escape_controls
from octopii.errors import OctopiiError
from octopii.replica.archiving.layout import Store

T = TypeVar("T")

OUTAGE_SECONDS = 900.0
"""Seconds for which one request is repeated. That outlasts the restart of a server, a failover, or throttling."""

FIRST_PAUSE_SECONDS = 1.0
MAX_PAUSE_SECONDS = 15.0
"""The pauses double between these, so that they neither add to an overload nor hide its end for long."""


class Outage(OSError):
    """A request has failed for a reason that usually passes."""


def patiently(store: Store, request: Callable[[], T]) -> T:
    """Repeat a request during an outage, and say so. Raises `OctopiiError` for the errors of the store.

    Call it on the main thread. Ctrl-C would not end the wait of another thread.
    """
    deadline, pause = None, FIRST_PAUSE_SECONDS
    while True:
        try:
            return request()
        except OSError as error:
            text, deadline = f"the archive {store.location}: {error}", deadline or time.monotonic() + OUTAGE_SECONDS
            if not isinstance(error, Outage) or time.monotonic() >= deadline:
                raise OctopiiError(f"cannot read {text}") from error
        text = escape_controls(f"waiting for {text}; trying again in {pause:g} s")
        print(text, file=sys.stderr)  # noqa: T201  (only commands read an archive)
        time.sleep(pause)
        pause = min(2 * pause, MAX_PAUSE_SECONDS)
