"""Presents a connection of SQLAlchemy as one of the module `sqlite3`, to programs that were written for a file."""

import sqlite3
import warnings
from typing import Any, Final, Self

from octopii.base.units import Duration, to_seconds
from octopii.client.api.calls import blocking
from octopii.sql.client.built_ins import MISSING_IN_SOME_BUILDS, replaced_built_ins, require_on_nodes
from octopii.sql.client.connection_base import ConnectionBase
from octopii.sql.client.transactions import TransactionRunner

_MIN_TIMEOUT_SECONDS: Final = 10.0
"""The shortest timeout of a call for a program that was written for a file. It has to cover an election."""


class StandIn:
    """A proxy that passes `isinstance(connection, sqlite3.Connection)`, and accepts the setup that then follows."""

    proxied: Any
    driver_connection: ConnectionBase

    def __init__(self, proxied: Any, driver: ConnectionBase) -> None:
        """`proxied` is `driver` itself, or its adapter for asyncio."""
        vars(self).update(proxied=proxied, driver_connection=driver)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return sqlite3.Connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self.proxied, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.driver_connection, name, value)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.proxied.__exit__(*error)

    def create_function(self, name: str, narg: int = -1, *_arguments: object, **options: Any) -> None:
        """Accept a function, but never call it: statements run on the nodes."""
        runner, arguments = self.driver_connection._runner, options.get("n_arg", narg)
        if accept_function(runner, name, arguments):
            return
        if self.proxied is self.driver_connection:
            blocking(require_on_nodes)(runner, name.lower(), arguments)
        else:  # SQLAlchemy's asyncio calls this from a greenlet
            self.proxied.run_async(lambda _driver: require_on_nodes(runner, name.lower(), arguments))

    create_aggregate = create_window_function = create_function


def accept_function(runner: TransactionRunner, name: str, arguments: int) -> bool:
    """Note a function of the program. Returns False if only the nodes can say whether it is acceptable."""
    runner.client_functions.add(name.lower())
    if name.lower() not in MISSING_IN_SOME_BUILDS:
        return not replaced_built_ins(name.lower(), arguments)
    warnings.warn(  # noqa: TID251  (no release has accepted such a function without it)
        f"the function {name!r} of this program is not called: statements use the nodes' function of that name; if "
        "yours gives other results, add it to sql_functions (see docs/sql.md)",
        RuntimeWarning,
        stacklevel=3,
    )
    return True


def call_timeout(timeout: Duration | None) -> float | None:
    """Return the timeout of calls for a `timeout` of `sqlite3`, which is only the wait for a lock."""
    return None if timeout is None else max(to_seconds(timeout), _MIN_TIMEOUT_SECONDS)
