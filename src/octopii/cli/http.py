"""The HTTP server of `octopii serve --http`."""

import contextlib
import functools
import ssl
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from octopii.base.network import is_loopback, parse_address
from octopii.config import Config
from octopii.errors import ConfigError
from octopii.net.tls import TlsContext
from octopii.node import BlockingNode
from octopii.node.certificate import server_context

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
    node: BlockingNode, config: Config, address: str | None, *, insecure_views: bool = False
) -> "AbstractContextManager[HttpServer | None]":
    """Return the server for `--http`, not started yet, or nothing without the option. Raises `ConfigError`."""
    if address is None:
        return contextlib.nullcontext()
    try:
        host, port = parse_address(address)
    except ValueError as error:
        raise ConfigError(f"--http: {error}", field="http") from None
    if not config.uses_tls and not config.insecure and not is_loopback(host):
        raise ConfigError(
            f"--http {address} can be reached from other hosts: set the three TLS files, use a loopback address such "
            "as 127.0.0.1, or set --insecure",
            field="http",
        )
    try:
        from octopii.http import HttpServer
    except ModuleNotFoundError as error:
        raise ConfigError(f"--http: {error}", field="http") from None
    tls = server_context(config, verify_mode=ssl.CERT_OPTIONAL)  # load balancers and Prometheus may have no certificate
    if tls is None:
        return HttpServer(node, host, port, insecure_views=insecure_views)
    role, name = functools.partial(_role_of_client, tls), lambda certificate: tls.identify(certificate).name
    return HttpServer(node, host, port, tls=tls.current, role_of_client=role, name_of_client=name)


def _role_of_client(tls: TlsContext, certificate: Mapping[str, Any]) -> str | None:
    """Return the role in a client's certificate, if it is still valid. Nodes have no business here."""
    tls.current()  # a connection that is kept alive learns of a revocation too
    found = tls.identify(certificate)
    if found.role is None or found.is_node or tls.fault_of(found, time.time()):
        return None
    return found.role.label
