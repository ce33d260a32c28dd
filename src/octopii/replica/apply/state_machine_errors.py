"""Logs the exceptions of a state machine that are results.

An exception that is a result leaves no other trace on the node, so it has to be logged here. But a bug may raise at
every command. Exceptions are therefore grouped by method, type and the line that raised them. The first one of a group
is logged with its traceback, and then only the 10th, 100th, 1,000th, ... without it. These counts are not part of the
replicated state.
"""

import traceback
from typing import Final

from octopii.interpreter import error_origin
from octopii.replica.apply.work import StateMachineError
from octopii.wire.entries import truncate_text


def exception_text(error: BaseException) -> str:
    """The exception's text; empty if its `__str__` fails."""
    try:
        return truncate_text(str(error))
    except Exception:  # noqa: BLE001  (a broken __str__ must not stop the replica)
        return ""


MAX_KINDS: Final = 100
"""Maximum groups of exceptions. All further ones share one group, so that memory and log output stay bounded."""

MAX_WARNINGS: Final = 50
"""Maximum distinct warnings of a state machine that are logged, for the same reason."""

MAX_TRACE_CHARACTERS: Final = 8_000
"""Maximum characters of a logged traceback. Of a longer one, the end is kept, where the exception is."""

_Key = tuple[str, str, str, int]
_OTHERS: Final[_Key] = ("", "", "", 0)


class StateMachineErrorLog:
    """Groups and counts the exceptions of one state machine."""

    def __init__(self) -> None:
        self._counts: dict[_Key, int] = {}
        self._due: list[StateMachineError] = []
        self._warned: set[str] = set()

    def warn(self, text: str) -> None:
        """Log a warning of the state machine, unless it was logged before."""
        text = truncate_text(text)
        if text not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add(text)
            self._due.append(StateMachineError("", 0, text, 1, ""))

    def record(self, method: str, index: int, error: BaseException, text: str) -> None:
        """Count an exception that `method` raised."""
        origin = error_origin(error)
        key = (method, type(error).__name__, *((origin.filename, origin.line) if origin else ("", 0)))
        if key not in self._counts and len(self._counts) >= MAX_KINDS:
            key = _OTHERS
        count = self._counts[key] = self._counts.get(key, 0) + 1
        if _is_power_of_ten(count):
            trace = _trace_of(error) if count == 1 else ""
            name = type(error).__name__
            self._due.append(StateMachineError(method, index, f"{name}: {text}" if text else name, count, trace))

    def take_due(self) -> list[StateMachineError]:
        """Remove and return the exceptions that have to be logged now."""
        due, self._due = self._due, []
        return due


def _is_power_of_ten(count: int) -> bool:
    return str(count).strip("0") == "1"


def _trace_of(error: BaseException) -> str:
    try:
        text = "".join(traceback.format_exception(error)).rstrip()
    except Exception:  # noqa: BLE001  (an exception that cannot be formatted must not stop the replica)
        text = type(error).__name__
    return text if len(text) <= MAX_TRACE_CHARACTERS else f"...{text[-MAX_TRACE_CHARACTERS:]}"
