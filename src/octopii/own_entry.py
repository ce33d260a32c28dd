"""Finds a node's own entry in its member list."""

import socket
from pathlib import Path
from typing import TypeAlias

from octopii.base.network import is_loopback, parse_address
from octopii.config import Config
from octopii.errors import ConfigError

_ANY_HOST = ("0.0.0.0", "::", "*")

_Address: TypeAlias = tuple[str, int]
"""A host and a port."""


def with_own_entry(config: Config, *, may_choose_bind: bool = False) -> Config:
    """Return the settings with what follows from the node's entry in `members`. Raises `ConfigError`.

    The entry becomes `advertise_addr`. Its position is the id until the disk or the cluster has another, and names the
    default data directory. With `may_choose_bind`, the node listens where its entry says.
    """
    if not config.members:
        return config
    name = find_entry(config, socket.gethostname(), ignores_bind=may_choose_bind)
    position = config.members.index(name) + 1
    host, port = parse_address(name)
    bind = config.bind_addr
    if config.advertise_addr is None:
        anywhere = f"[::]:{port}" if ":" in host else f"0.0.0.0:{port}"
        if may_choose_bind:
            bind = name if is_loopback(host) else anywhere
        elif name != bind and is_loopback(parse_address(bind)[0]) and not is_loopback(host):
            raise ConfigError(
                f"this node is {name}, but others cannot reach it at {bind}: set bind_addr (--bind) to {anywhere}",
                field="bind_addr",
            )
    data_dir = config.data_dir if config.data_dir is not None else _default_directory(config, position)
    return config.replace(node_id=position, advertise_addr=name, bind_addr=bind, data_dir=data_dir)


def find_entry(config: Config, hostname: str, *, ignores_bind: bool = False) -> str:
    """Return the entry that is `advertise_addr`, or else `bind_addr`, or else has this host's name.

    `ignores_bind` says that the user has not set `bind_addr`. The host's name then comes first.
    Raises `ConfigError` unless exactly one entry fits.
    """
    listed = ", ".join(config.members)
    if config.advertise_addr is not None:
        if config.advertise_addr not in config.members:
            text = f"advertise_addr (--advertise) {config.advertise_addr} is none of the members: {listed}"
            raise ConfigError(text, field="advertise_addr")
        return config.advertise_addr

    entries = {name: parse_address(name) for name in config.members}
    bind = parse_address(config.bind_addr)
    match = _match_with_default_bind if ignores_bind else _match_with_given_bind
    found = match(entries, bind, hostname)
    if len(found) == 1:
        return found[0]
    problem = f"fits several members: {', '.join(found)}" if found else f"is none of the members: {listed}"
    raise ConfigError(
        f"this node, on host {hostname!r} with the address {config.bind_addr}, {problem}; name its entry with "
        "--advertise or --bind (advertise_addr, bind_addr)",
        field="members",
    )


def _match_with_default_bind(entries: dict[str, _Address], bind: _Address, hostname: str) -> list[str]:
    """Return the entries that may mean a node which is going to listen wherever its entry says."""
    # A list that is one loopback address can only mean this node. If the only entry names another host, it is more
    # likely a member that this node was meant to join.
    if len(entries) == 1 and all(is_loopback(host) for host, _ in entries.values()):
        return list(entries)
    return _entries_on_host(entries, hostname) or _entries_at(entries, bind)


def _match_with_given_bind(entries: dict[str, _Address], bind: _Address, hostname: str) -> list[str]:
    """Return the entries that may mean a node which listens at `bind`."""
    bind_host, bind_port = bind
    found = _entries_at(entries, bind) or _entries_on_host(entries, hostname)
    listens_on_loopback = is_loopback(bind_host) or bind_host in _ANY_HOST
    if not found and listens_on_loopback:
        # For example, "localhost:7002" reaches a node that listens at 127.0.0.1:7002 or at 0.0.0.0:7002.
        return [name for name, (host, port) in entries.items() if is_loopback(host) and port == bind_port]
    # If several members share this host, the port tells them apart.
    on_bind_port = [name for name in found if entries[name][1] == bind_port]
    return on_bind_port or found


def _entries_at(entries: dict[str, _Address], address: _Address) -> list[str]:
    return [name for name in entries if entries[name] == address]


def _entries_on_host(entries: dict[str, _Address], hostname: str) -> list[str]:
    return [name for name, (host, _) in entries.items() if _is_same_host(host.lower(), hostname.lower())]


def _is_same_host(host: str, hostname: str) -> bool:
    """Whether two names are equal, or one is the first label of the other."""
    return hostname in (host, host.partition(".")[0]) or host == hostname.partition(".")[0]


def _default_directory(config: Config, position: int) -> str:
    """Return "octopii-<position>", unless the node would overlook its data under another number."""
    directory = f"octopii-{position}"
    hosts = [parse_address(name)[0] for name in config.members]
    own = hosts[position - 1]
    may_share_host = is_loopback(own) or hosts.count(own) > 1  # other directories are then those of other members
    if Path(directory).exists() or may_share_host:
        return directory
    # If the node has had another position in the list, it would start empty, and replace itself as a member.
    others = sorted(path.name for path in Path().glob("octopii-*") if path.name.removeprefix("octopii-").isdigit())
    if others:
        text = f"this node would use {directory}, but {others[0]} exists: choose one with data_dir (--data-dir)"
        raise ConfigError(text, field="data_dir")
    return directory
