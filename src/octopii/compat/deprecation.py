"""Warnings that point at the user's program."""

import warnings

from octopii.interpreter import current_stack, module_name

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
    level = 1
    for frame in current_stack():
        if module_name(frame).partition(".")[0] not in _NOT_THE_PROGRAM:
            break
        level += 1
    warnings.warn(text, category, stacklevel=level)
