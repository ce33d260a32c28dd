"""The warning for something deprecated."""

import inspect
import warnings

_NOT_THE_PROGRAM = frozenset({"octopii", "abc", "importlib", "typing"})
"""Packages whose frames lie between the user's line and the warning."""


def warn(old: str, remedy: str) -> None:
    """Issue a `DeprecationWarning` at the line of the user's program, which is what Python's filters look at."""
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _NOT_THE_PROGRAM:
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{old} is deprecated: {remedy}", DeprecationWarning, stacklevel=level)
