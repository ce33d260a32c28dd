"""What clients share with the settings of a node: how addresses are written, and the room in a frame."""

import ipaddress
import re

FRAME_OVERHEAD_BYTES = 64 << 10
"""Bytes of a frame reserved for headers and call numbers, beside the commands."""


def parse_address(text: str) -> tuple[str, int]:
    """Split "host:port" (IPv6 in brackets) into host and port; raises `ValueError`."""
    if "://" in text:
        raise ValueError(f'an address has to be "host:port", without {text.partition("://")[0]}://, not {text!r}')
    if re.search(r":\d+[\s;]+\S", text):
        raise ValueError(f'an address has to be one "host:port", and a list needs commas, not {text!r}')
    host, colon, digits = text.rpartition(":")
    if not colon or not digits.isascii() or not digits.isdigit() or len(digits) > 20 or int(digits) > 65_535:
        raise ValueError(f'an address has to be "host:port" with a port up to 65535, not {text!r}')
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f'an IPv6 address needs brackets, as in "[::1]:5001", not {text!r}')
    if not host or not host.isprintable() or any(character in " []/" for character in host):
        raise ValueError(f'an address has to be "host:port" with a host name or IP address, not {text!r}')
    return host, int(digits)


def split_addresses(text: str) -> list[str]:
    """Split a list at commas and line breaks, without the spaces around its items and without empty ones."""
    items = (item.strip() for line in text.removeprefix("\ufeff").splitlines() for item in line.split(","))
    return [item for item in items if item]


def is_loopback(host: str) -> bool:
    """Whether only this host can reach `host`. A name other than "localhost" counts as reachable from outside."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_wildcard(address: str) -> bool:
    """Whether "host:port" names all interfaces, as 0.0.0.0 and [::] do. Dialling it leads each host to itself."""
    host = address.rpartition(":")[0].strip("[]").lower().removeprefix("::ffff:")
    return bool(host) and not host.strip("0.:")
