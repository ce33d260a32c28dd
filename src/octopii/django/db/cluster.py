"""The cluster that an entry of `DATABASES` names: its client, and its options for the command line."""

import os
import re
import sys
from collections.abc import Mapping
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from octopii import BlockingClient, ConfigError
from octopii.base.advice import TEST_CLUSTER
from octopii.django.db.part_client import PartClient

TLS_OPTIONS: Final = {
    "tls_ca_file": "--tls-ca",
    "tls_certificate_file": "--tls-cert",
    "tls_key_file": "--tls-key",
    "tls_node_names": "--tls-node-names",
}
"""The `OPTIONS` that belong to the client, with their names on the command line."""

_clients: Final[dict[str, BlockingClient]] = {}


def find_client(settings: Mapping[str, Any]) -> BlockingClient:
    """Return the client that all threads share, so that Django's connection for each request costs no handshake."""
    if not settings["NAME"] and (settings.get("HOST") or settings.get("PORT")):
        raise ImproperlyConfigured(  # the environment may name another cluster
            "a database in DATABASES has HOST or PORT, which the backend does not use, but no NAME: remove them, and "
            'put "host:port" in NAME, or leave NAME empty to use OCTOPII_CLUSTER'
        )
    key = _key(settings)
    if key not in _clients:
        try:  # if two threads come here, one client is dropped before it has connected
            _clients.setdefault(key, _create_client(settings))
        except ConfigError as error:
            raise ImproperlyConfigured(f"NAME or OPTIONS of a database in DATABASES is wrong: {error}") from None
    return _clients[key]


def close_client(settings: Mapping[str, Any]) -> None:
    """Close the client of a cluster that is going away."""
    if (client := _clients.pop(_key(settings), None)) is not None:
        client.close()


def is_same_cluster(*settings: Mapping[str, Any]) -> bool:
    """Return whether entries of `DATABASES` have an address in common."""
    names = (str(each["NAME"] or os.environ.get("OCTOPII_CLUSTER")) for each in settings)
    return bool(set.intersection(*(set(re.findall(r"[^\s,']+:\d+", name)) for name in names)))


def command_options(settings: Mapping[str, Any]) -> list[str]:
    """Return the options that lead the command `octopii` to the cluster. Raises `ImproperlyConfigured`."""
    find_client(settings)  # without an address, the command would try its default one
    options = {"--cluster": settings["NAME"]} | {TLS_OPTIONS[name]: value for name, value in _tls(settings).items()}
    return [
        f"{name}={','.join(value) if isinstance(value, list | tuple) else value}"
        for name, value in options.items()
        if value
    ]


def shell_command(settings: Mapping[str, Any]) -> list[str]:
    """Return the command that runs `octopii sql` on the database."""
    part = settings["OPTIONS"].get("part")
    return [sys.executable, "-m", "octopii", "sql", *command_options(settings), *([f"--part={part}"] if part else [])]


def _create_client(settings: Mapping[str, Any]) -> BlockingClient:
    name = settings["NAME"]
    for suffix, address in settings["TEST"].get("NODES", {}).items():
        shared = settings["TEST"]["KEY_NODES"][suffix]
        if name == address and name != shared:
            return PartClient(name, find_client({"NAME": shared, "TEST": {}, "OPTIONS": {}}))
    return BlockingClient(name or None, **_tls(settings))


def _key(settings: Mapping[str, Any]) -> str:
    # Each cluster of the fixture `octopii_cluster` needs its own client.
    return repr((settings["NAME"] or os.environ.get(TEST_CLUSTER), _tls(settings)))


def _tls(settings: Mapping[str, Any]) -> dict[str, Any]:
    if settings["NAME"] in settings["TEST"].get("NODES", {}).values():  # those of tests have no certificates
        return {}
    return {name: settings["OPTIONS"][name] for name in TLS_OPTIONS if name in settings["OPTIONS"]}
