"""Lets `octopii check` go on after an invalid declaration, so that it can report all of them at once."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_FOUND: ContextVar[dict[str, str]] = ContextVar("octopii_problems")


@contextmanager
def collect_problems() -> Iterator[dict[str, str]]:
    """Yield the first problem of each declaration, by its subject. A class that has had one is not usable."""
    found: dict[str, str] = {}
    token = _FOUND.set(found)
    try:
        yield found
    finally:
        _FOUND.reset(token)


@contextmanager
def declaration(subject: str) -> Iterator[None]:
    """Enclose the check of one declaration. While problems are collected, its `TypeError` ends only this block."""
    try:
        yield
    except TypeError as error:
        if (found := _FOUND.get(None)) is None:
            raise
        found.setdefault(subject, str(error))
