"""The jobs that the running command has enqueued. They exist once the command has succeeded.

The code that applies commands makes its outbox the `ACTIVE` one of its thread. That is how `task.enqueue` finds it.
"""

import threading
from collections.abc import Callable
from typing import Any, Final, TypeVar

T = TypeVar("T")


class Outbox:
    """Collects the jobs of one command. `check` gets all of them so far, and raises if the last one has no room."""

    def __init__(self, check: Callable[[list[Any]], None] | None = None) -> None:
        self.calls: Final[list[Any]] = []
        """The `TaskCall`s, until the owner has taken or dropped them."""
        self._check = check

    def add(self, call: object) -> None:
        """Add a job."""
        self.calls.append(call)
        try:
            if self._check is not None:
                self._check(self.calls)
        except BaseException:
            self.calls.pop()
            raise


class _Active(threading.local):
    outbox: Outbox | None = None


ACTIVE: Final = _Active()


def run_with_outbox(kept: list[Any], function: Callable[..., T], *arguments: Any) -> T:
    """Run a command outside a cluster, and add its jobs to `kept` if it succeeds."""
    if ACTIVE.outbox is not None:  # another command has called this one
        return function(*arguments)
    ACTIVE.outbox = outbox = Outbox()
    try:
        result = function(*arguments)
    finally:
        ACTIVE.outbox = None
    kept += outbox.calls
    return result
