"""`owner: str = None`: a parameter or the field of a record takes None if that is its default.

Its type stays as it is written, in shapes and digests too. Release 1.1 refuses None there, so the commands of earlier
cluster versions still do.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Literal, Union, get_args, get_origin

from octopii.typed.encoding.hints import split_hint

REFUSES_NONE: Final = ContextVar("octopii_refuses_none", default=False)
"""Whether a command of an earlier cluster version is running."""


def run_refusing_none(function: Callable[..., Any], *arguments: Any) -> Any:
    """Run a command of an earlier cluster version."""
    token = REFUSES_NONE.set(True)
    try:
        return function(*arguments)
    finally:
        REFUSES_NONE.reset(token)


def includes_none(hint: Any) -> bool:
    """Whether None is a value of a type as it is written."""
    origin, arguments, _ = split_hint(hint)
    if origin is Union:
        return any(map(includes_none, arguments))
    return None in arguments if origin is Literal else origin in (Any, type(None))


def or_none(hint: Any) -> Any:
    """Return the type with None among its values."""
    if includes_none(hint):
        return hint
    if get_origin(hint) is Final:  # a union cannot contain it
        [hint] = get_args(hint)
    return Union[hint, None]  # noqa: UP007
