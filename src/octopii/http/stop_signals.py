"""Tells the watches of a mounted application that their server has been asked to stop.

ASGI has no message for that. uvicorn ends the lifespan only after all responses, and a watch never ends by itself. So
a handler notes the time of SIGTERM and SIGINT, and then calls the server's own handler. The server removes both when
it restores the handlers that it found at its start.
"""

import contextlib
import math
import signal
import time
from collections.abc import Callable
from types import FrameType

LATE_SECONDS = 5.0
"""Seconds after a signal in which a new watch also ends: a server accepts requests until it has noticed the signal."""


class _NotingHandler:
    """A handler of a signal in front of another one."""

    def __init__(self, following: Callable[[int, FrameType | None], object]) -> None:
        self._following = following
        self.called_at = -math.inf

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.called_at = time.monotonic()
        self._following(number, frame)


def notice_stop() -> Callable[[], bool]:
    """Return a function that tells whether the process has been asked to stop.

    A signal that the program does not handle is left alone. So are all signals if this is not the main thread, because
    a server on another thread is not stopped by them.
    """
    since, handlers = time.monotonic() - LATE_SECONDS, list[_NotingHandler]()
    for number in (signal.SIGTERM, signal.SIGINT):
        handler = signal.getsignal(number)
        if isinstance(handler, _NotingHandler):
            handlers.append(handler)
        elif callable(handler) and handler is not signal.default_int_handler:
            with contextlib.suppress(ValueError):  # not the main thread
                signal.signal(number, noting := _NotingHandler(handler))
                handlers.append(noting)
    return lambda: any(each.called_at > since for each in handlers)
