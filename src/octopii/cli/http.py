"""The HTTP server of `octopii serve --http`."""

import contextlib
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Annotated

import typer

from octopii.base.network import parse_address
from octopii.errors import ConfigError
from octopii.node import BlockingNode

if TYPE_CHECKING:
    from octopii.http import HttpServer

HttpOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="Serve the status page, probes, metrics and calls over HTTP; see docs/http.md."
    ),
]
InsecureViewsOption = Annotated[
    bool,
    typer.Option("--insecure-views", help="Without TLS, let other hosts see and change jobs on the status page."),
]


def http_server(
    node: BlockingNode, address: str | None, *, insecure_views: bool = False
) -> "AbstractContextManager[HttpServer | None]":
    """Return the server for `--http`, not started yet, or nothing without the option. Raises `ConfigError`."""
    if address is None:
        return contextlib.nullcontext()
    try:
        host, port = parse_address(address)
    except ValueError as error:
        raise ConfigError(f"--http: {error}", field="http") from None
    try:
        from octopii.http import HttpServer
    except ModuleNotFoundError as error:
        raise ConfigError(f"--http: {error}", field="http") from None
    return HttpServer(node, host, port, insecure_views=insecure_views)
