"""The options that name the cluster of a command, and the clients that they lead to."""

import functools
import inspect
import json
import math
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import typer

from octopii.base.network import parse_address, split_addresses
from octopii.base.paths import resolve_path
from octopii.cli.common import DEFAULT_CLUSTER, duration_option, one_line_errors
from octopii.client.client import WORKER_CLUSTER, BlockingClient, Client
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.errors import (
    ConfigError,
)

DEFAULT_TIMEOUT = 10.0
"""Default of --timeout, in seconds."""


def _warn_of_empty_variable(context: typer.Context, cluster: str) -> str:
    """The parser takes an empty OCTOPII_CLUSTER for a missing one, but the default may be another cluster."""
    source = context.get_parameter_source("cluster")
    if source is not None and source.name == "DEFAULT" and "OCTOPII_CLUSTER" in os.environ:
        print(f"warning: OCTOPII_CLUSTER is empty, so {cluster} is used; set or unset the variable", file=sys.stderr)
    return cluster


class Cluster:
    """The cluster that the options of a command name."""

    def __init__(
        self,
        cluster: Annotated[
            str,
            typer.Option(
                metavar="HOST:PORT,...",
                help="Addresses of one or more nodes; one reachable node is enough.",
                envvar="OCTOPII_CLUSTER",
                callback=_warn_of_empty_variable,
            ),
        ] = DEFAULT_CLUSTER,
        timeout: Annotated[float, duration_option("Timeout of the call, such as 15s or 2m.")] = DEFAULT_TIMEOUT,
        tls_ca: Annotated[
            str | None, typer.Option(metavar="FILE", help="The cluster's CA (PEM).", envvar="OCTOPII_TLS_CA")
        ] = None,
        tls_cert: Annotated[
            str | None, typer.Option(metavar="FILE", help="Certificate (PEM).", envvar="OCTOPII_TLS_CERT")
        ] = None,
        tls_key: Annotated[
            str | None, typer.Option(metavar="FILE", help="The certificate's key (PEM).", envvar="OCTOPII_TLS_KEY")
        ] = None,
        tls_node_names: Annotated[
            str | None,
            typer.Option(
                metavar="NAME,...",
                help="Names in the nodes' certificates of another CA.",
                envvar="OCTOPII_TLS_NODE_NAMES",
            ),
        ] = None,
    ) -> None:
        self._cluster = cluster
        self.timeout = timeout
        self._tls: dict[str, Any] = {"tls_ca_file": tls_ca, "tls_certificate_file": tls_cert, "tls_key_file": tls_key}
        self._tls["tls_node_names"] = tls_node_names or ()

    @functools.cached_property
    def addresses(self) -> list[str]:
        """The addresses of its nodes; raises `ConfigError`."""
        addresses = split_addresses(self._cluster)
        if not addresses:
            text = "--cluster or OCTOPII_CLUSTER is empty: is a variable not set? Name a node as HOST:PORT"
            raise ConfigError(text, field="cluster")
        for address in addresses:
            try:
                parse_address(address)
            except ValueError as error:
                raise ConfigError(f"--cluster: {error}", field="cluster") from None
        return addresses

    @contextmanager
    def as_fallback(self) -> Iterator[None]:
        """During a block, lead clients without addresses here unless OCTOPII_CLUSTER is set, also in new processes.

        That variable is left alone, because a module may set it unless it is set, as python-dotenv does.
        """
        *files, names = self._tls.values()
        variables = {"OCTOPII_CLUSTER": ",".join(self.addresses), "OCTOPII_TLS_NODE_NAMES": names or ""}
        for name, file in zip(("OCTOPII_TLS_CA", "OCTOPII_TLS_CERT", "OCTOPII_TLS_KEY"), files, strict=True):
            variables[name] = str(Path(resolve_path(file)).absolute()) if file else ""  # a task may change directory
        os.environ[WORKER_CLUSTER] = json.dumps(variables)
        try:
            yield
        finally:
            os.environ.pop(WORKER_CLUSTER, None)

    def connect(self, *, longest_call: float = math.inf) -> BlockingClient:
        """Create a client of the cluster, whose calls take up to `longest_call` seconds; raises `ConfigError`."""
        return BlockingClient(self.addresses, timeout=min(self.timeout, longest_call), **self._tls)

    def connect_async(self) -> Client:
        """Create a client for asyncio; raises `ConfigError`."""
        return Client(self.addresses, timeout=self.timeout, **self._tls)

    def connect_to(self, address: str, *, timeout: float | None = None) -> BlockingClient:
        """Create a client that stays with one node, even if another one leads; raises `ConfigError`."""
        limits = ClientLimits(connection=ConnectionSettings(follow_leader=False, retry_unreachable=False))
        return BlockingClient([address], timeout=timeout or self.timeout, limits=limits, **self._tls)


def _check_integers(values: Iterable[object]) -> None:
    """Refuse an id, revision or index that no message can hold; raises `ConfigError`."""
    for value in values:
        if isinstance(value, list | tuple):
            _check_integers(value)
        elif isinstance(value, int) and abs(value) >= 1 << 63:
            raise ConfigError(f"the number {value!s:.100} is too large; the maximum is {(1 << 63) - 1}")


def cluster_command(*, timeout: float = DEFAULT_TIMEOUT) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a command the options of `Cluster`, which it gets as its first argument, and print errors in one line."""

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        options = inspect.signature(Cluster).parameters
        own = list(inspect.signature(command).parameters.values())[1:]

        @functools.wraps(command)
        def run(**arguments: Any) -> None:
            cluster = Cluster(**{name: arguments.pop(name) for name in options})
            with one_line_errors():
                _check_integers(arguments.values())
                command(cluster, **arguments)

        # Typer reads the options from the signature, and their types from the annotations.
        first, seconds, *tls = options.values()
        parameters = [
            one.replace(kind=inspect.Parameter.KEYWORD_ONLY)
            for one in (first, *own, seconds.replace(default=timeout), *tls)
        ]
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {one.name: one.annotation for one in parameters}
        return run

    return decorate
