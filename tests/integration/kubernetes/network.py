"""Stands in for the network of a Kubernetes cluster: addresses of pods, DNS, and the addresses of Services.

All of it is in network namespaces without a route to the host.
"""

import contextlib
import ctypes
import itertools
import os
import random
import socket
import socketserver
import struct
import subprocess
import threading
from collections.abc import Iterator
from typing import Any

from tests.integration.kubernetes.control_plane import NAMESPACE, POLL_SECONDS
from tests.integration.software import require
from tests.support.waiting import wait_for_input

GATEWAY = "10.244.0.1"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
RESOLV_CONF = f"nameserver {GATEWAY}\nsearch {DOMAIN} svc.cluster.local cluster.local\noptions ndots:5\n"

_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _ip(*commands: str) -> None:
    subprocess.run([require("ip"), "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _open_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextlib.contextmanager
def new_namespace() -> Iterator[str]:
    """Move this thread, and what it starts, to a new network namespace. Yields the path of the one that it has left."""
    previous = _open_namespace()
    try:
        _check(_libc.unshare(_CLONE_NEWNET))
        try:
            _ip("link set lo up")
            yield f"/proc/{os.getpid()}/fd/{previous}"
        finally:
            _check(_libc.setns(previous, _CLONE_NEWNET))
    finally:
        os.close(previous)


class _DnsHandler(socketserver.BaseRequestHandler):
    """Answers one query; see RFC 1035, section 4.1."""

    server: Any

    def handle(self) -> None:
        query, sender = self.request
        labels, offset = [], 12
        while size := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + size].decode())
            offset += 1 + size
        question = query[12 : offset + 5]
        address = self.server.network.names.get(".".join(labels))
        has_answer = address is not None and question.endswith(b"\0\1\0\1")  # type A
        reply = query[:2] + struct.pack("!5H", 0x8580 if address else 0x8583, 1, has_answer, 0, 0) + question
        if has_answer:
            reply += struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address)
        sender.sendto(reply, self.client_address)


class _ServiceHandler(socketserver.BaseRequestHandler):
    """Forwards one connection to a ready pod of a Service."""

    server: Any

    def handle(self) -> None:
        backends = self.server.network.backends.get(self.server.server_address)
        if not backends:
            return
        with contextlib.suppress(OSError), socket.create_connection(random.choice(backends), timeout=5) as backend:
            other = {self.request: backend, backend: self.request}
            while not self.server.network.is_closed:
                for ready in wait_for_input(other, POLL_SECONDS):
                    if not (data := ready.recv(65536)):
                        return
                    other[ready].sendall(data)


class Network:
    """A bridge in this thread's namespace, with a DNS server and a proxy for each Service."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.backends: dict[tuple[str, int], list[tuple[str, int]]] = {}
        self.is_closed = False
        self._numbers = itertools.count(2)
        self._servers: dict[tuple[str, int], socketserver.BaseServer] = {}
        _ip(
            "link add name pods address 02:00:00:00:00:01 type bridge",
            f"address add {GATEWAY}/24 dev pods",
            "link set pods up",
        )
        self._serve((GATEWAY, 53), socketserver.UDPServer((GATEWAY, 53), _DnsHandler))

    def _serve(self, address: tuple[str, int], server: Any) -> None:
        server.network = self
        self._servers[address] = server
        threading.Thread(target=server.serve_forever, args=(POLL_SECONDS,), daemon=True).start()

    @contextlib.contextmanager
    def attach(self) -> Iterator[tuple[str, str]]:
        """Yield the address of a new pod, which no pod has had before, and the path of its namespace."""
        number = next(self._numbers)
        address = f"10.244.0.{number}"
        with new_namespace() as bridge_namespace:
            _ip(
                f"link add name eth0 type veth peer name pod{number} netns {bridge_namespace}",
                f"address add {address}/24 dev eth0",
                "link set eth0 up",
                f"route add default via {GATEWAY}",
            )
            namespace = _open_namespace()
        try:
            _ip(f"link set pod{number} master pods up")
            yield address, f"/proc/{os.getpid()}/fd/{namespace}"
        finally:
            os.close(namespace)

    def update(self, services: list[Any], slices: list[Any]) -> None:
        """Follow the Services, and the endpoints that their controller has published."""
        names, backends = {}, {}
        for service in services:
            name, address = service["metadata"]["name"], service["spec"]["clusterIP"]
            own = [each for each in slices if each["metadata"]["labels"]["kubernetes.io/service-name"] == name]
            ready = [(each, end) for each in own for end in each["endpoints"] or () if end["conditions"]["ready"]]
            if address == "None":
                names |= {f"{end['hostname']}.{name}.{DOMAIN}": end["addresses"][0] for _, end in ready}
                continue
            names[f"{name}.{DOMAIN}"] = address
            for port in service["spec"]["ports"]:
                front = (address, port["port"])
                backends[front] = [
                    (end["addresses"][0], target["port"])
                    for each, end in ready
                    for target in each["ports"]
                    if target["name"] == port["name"]
                ]
                if front not in self._servers:
                    _ip(f"address replace {address}/32 dev lo")
                    self._serve(front, socketserver.ThreadingTCPServer(front, _ServiceHandler))
        self.names, self.backends = names, backends

    def close(self) -> None:
        """Stop the servers."""
        self.is_closed = True
        for server in self._servers.values():
            server.shutdown()
            server.server_close()
