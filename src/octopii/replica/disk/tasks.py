"""How a replica has slow work on files done without waiting for it."""

from collections.abc import Callable
from typing import Any, TypeAlias

RunTask: TypeAlias = Callable[[Callable[[], Any], Callable[[Any], None]], None]
"""Calls the first function on another thread, then the second on the replica's, with the result or the exception."""


def run_at_once(task: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
    """The `RunTask` for callers that can wait."""
    try:
        result = task()
    except OSError as error:
        result = error
    on_done(result)
