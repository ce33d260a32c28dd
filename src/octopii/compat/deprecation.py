"""Warnings that point at the user's program."""

import inspect
import warnings

_NOT_THE_PROGRAM = frozenset({"octopii", "abc", "click", "importlib", "typer", "typing"})
"""Packages whose frames lie between the user's line and the warning."""


def is_ours(cls: type) -> bool:
    """Whether Octopii defines the class."""
    return cls.__module__.startswith("octopii.")


def warn(old: str, remedy: str) -> None:
    """Issue a `DeprecationWarning`."""
    warn_program(f"{old} is deprecated: {remedy}", DeprecationWarning)


def warn_program(text: str, category: type[Warning]) -> None:
    """Issue a warning at the line of the user's program, which is what Python's filters look at."""
    frame, level = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _NOT_THE_PROGRAM:
        frame, level = frame.f_back, level + 1
    warnings.warn(text, category, stacklevel=level)
