"""Connections on which a test writes the bytes of HTTP itself."""

import socket
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

from octopii.http import admission
from tests.http.requests import TIMEOUT_SECONDS

LARGE = admission.SMALL_BODY_BYTES + 1


class Clients:
    """Raw connections to a server."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._address = (parts.hostname or "", parts.port or 0)
        self._opened = ExitStack()

    def connect(self, data: bytes = b"", buffer: int = 0) -> socket.socket:
        """Open a connection and send something. `buffer` limits the bytes in the client's operating system."""
        one = self._opened.enter_context(socket.socket())
        one.settimeout(TIMEOUT_SECONDS)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF) if buffer else ():
            one.setsockopt(socket.SOL_SOCKET, option, buffer)
        one.connect(self._address)
        one.sendall(data)
        return one

    def __enter__(self) -> "Clients":
        return self

    def __exit__(self, *error: Any) -> None:
        self._opened.close()


def read_all(client: socket.socket) -> bytes:
    """Read until the server closes the connection."""
    received = b""
    while part := client.recv(1 << 16):
        received += part
    return received


def put_head(path: str, length: int, *headers: str) -> bytes:
    """Return the head of a put."""
    lines = [f"PUT /v1/kv/{path} HTTP/1.1", "Host: localhost", f"Content-Length: {length}", *headers]
    return "\r\n".join([*lines, "", ""]).encode()
