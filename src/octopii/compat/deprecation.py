"""Warnings that point at the user's program, and that do not fail a program which ran on an earlier release."""

import warnings

from octopii.interpreter import current_stack, module_name

_NOT_THE_PROGRAM = frozenset({"octopii", "abc", "click", "contextlib", "importlib", "typer", "typing"})
"""Packages whose frames lie between the user's line and the warning."""


def is_ours(cls: type) -> bool:
    """Whether Octopii defines the class."""
    return cls.__module__.startswith("octopii.")


def warn_or_log(text: str, category: type[Warning] = RuntimeWarning, *, stacklevel: int = 1) -> None:
    """Warn of something that an earlier release accepted. If a filter such as `-W error` raises, log it instead."""
    try:
        warnings.warn(text, category, stacklevel=stacklevel + 1)  # noqa: TID251
    except category as warning:
        _log(warning, stacklevel + 1)


def _log(warning: Warning, stacklevel: int) -> None:
    import logging  # it loads `threading`, which gevent may still have to patch

    logger = logging.getLogger("octopii.client")  # `get_logger` is in a higher layer
    logger.warning("%s: %s", type(warning).__name__, str(warning), stacklevel=stacklevel + 1)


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
    warn_or_log(text, category, stacklevel=level)
