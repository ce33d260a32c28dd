"""Presents a connection as one of the module `sqlite3`, to programs that were written for a file."""

import sqlite3
import warnings
from typing import Any, Self

from octopii.sql.client.connection_base import ConnectionBase


class StandIn:
    """A proxy that passes `isinstance(connection, sqlite3.Connection)`, and accepts the setup that then follows."""

    proxied: Any
    driver_connection: ConnectionBase

    def __init__(self, proxied: Any, driver: ConnectionBase) -> None:
        """`proxied` is `driver` itself, or its adapter for asyncio."""
        vars(self).update(proxied=proxied, driver_connection=driver)
        driver._runner.is_stand_in = True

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

    def create_function(self, name: str, *_arguments: object, **_options: object) -> None:
        """Accept a function, but never call it: statements run on the nodes."""
        self.driver_connection._runner.client_functions.add(name.lower())
        warnings.warn(  # noqa: TID251  (no release has accepted a function without it)
            f"the function {name!r} of this program is not called: statements use the nodes' function of that name; if "
            "they have none, or a different one, add yours to sql_functions (see docs/sql.md)",
            RuntimeWarning,
            stacklevel=2,
        )

    create_aggregate = create_window_function = create_function
