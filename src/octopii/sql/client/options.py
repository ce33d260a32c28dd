"""Checks the further options of `connect`. One that was ignored could let a program rely on what it does not get."""

import inspect
import sqlite3
from collections.abc import Callable, Mapping
from typing import Any, Final

from octopii import Client

_CLIENT_SETTINGS: Final = frozenset(inspect.signature(Client).parameters) - {"addresses"}

_FILE_OPTIONS: Final = frozenset({"factory", "uri"})
"""The arguments of `sqlite3.connect` that say how to open a file. That function also passes them to its `factory`."""


def client_settings_in(options: Mapping[str, Any], connect: Callable[..., object]) -> dict[str, Any]:
    """Return the options that are settings of a client. Raises `TypeError` for one that `connect` does not know."""
    if unknown := options.keys() - _CLIENT_SETTINGS - _FILE_OPTIONS:
        own = [name for name, each in inspect.signature(connect).parameters.items() if each.kind is each.KEYWORD_ONLY]
        known = ", ".join(sorted({*own, *_CLIENT_SETTINGS}))
        raise TypeError(
            f"a connection has no option {min(unknown)!r}; it has {known}. For a connection that only reads, run "
            "PRAGMA query_only=ON on it"
        )

    factory = options.get("factory")
    if isinstance(factory, type) and factory is not sqlite3.Connection:
        raise TypeError(f"{factory.__name__} can only open a file: leave factory out, and wrap the connection instead")
    return {name: value for name, value in options.items() if name in _CLIENT_SETTINGS}
