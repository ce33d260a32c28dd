"""Lets `octopii check` go on after an invalid declaration, so that it can report all of them at once."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_FOUND: ContextVar[dict[str, str]] = ContextVar("octopii_problems")


@contextmanager
def collect_problems() -> Iterator[dict[str, str]]:
    """Yield the first error of each declaration, by its subject. A class that has had one is not usable."""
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
        if subject not in found:
            found[subject] = str(error)
            found.update({f"{subject}: {note}": note for note in getattr(error, "__notes__", ())})


def type_error(problems: list[str]) -> TypeError:
    """Return the error for the first problem. The others are its notes, and are collected too."""
    first, *others = dict.fromkeys(problems)
    error = TypeError(first)
    for other in others:
        error.add_note(other)
    return error


def problems_of(error: TypeError, place: str) -> list[str]:
    """Return all problems of an error, each with `place` in front."""
    return [f"{place}: {text}" for text in (str(error), *getattr(error, "__notes__", ()))]
