"""Turns the options of `octopii serve` into a `Config`. `early_seed.py` needs that too, so this imports little."""

from pathlib import Path
from typing import Any

from octopii.base.network import split_addresses
from octopii.config import Config
from octopii.errors import ConfigError
from octopii.own_entry import with_own_entry


def read_settings(file: Path | None, options: dict[str, Any]) -> Config:
    """Combine the settings file with the options, and find the node's entry in the member list."""
    config = Config.from_toml(file, **options) if file is not None else Config(**options)
    if config.members and "node_id" in options:
        raise ConfigError("with --members, the cluster assigns the ids: remove --node-id", field="node_id")
    return with_own_entry(config, may_choose_bind=file is None and "bind_addr" not in options)


def parse_peers(peers: list[str]) -> dict[int, str]:
    """Parse "2=HOST:PORT" options; raises `ConfigError`."""
    found: dict[int, str] = {}
    for text in peers:
        node_id, equals, address = text.partition("=")
        if not equals or not node_id.isascii() or not node_id.isdigit():
            raise ConfigError(f'--peer has to be "ID=HOST:PORT", not {text!r}', field="peers")
        if int(node_id) in found:
            raise ConfigError(f"--peer names node {node_id} twice", field="peers")
        found[int(node_id)] = address
    return found


def parse_tls_clients(options: list[str]) -> dict[str, str]:
    """Parse "NAME=ROLE,..." options; raises `ConfigError`."""
    found: dict[str, str] = {}
    for text in split_addresses(",".join(options)):
        name, equals, role = map(str.strip, text.rpartition("="))
        if not equals:
            raise ConfigError(f'--tls-clients has to be "NAME=ROLE,...", not {text!r}', field="tls_clients")
        if found.setdefault(name, role) != role:
            raise ConfigError(f"--tls-clients gives {name!r} two roles; keep one", field="tls_clients")
    return found
