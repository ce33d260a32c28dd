"""A network whose nodes have names, with a name server that can hang, and ports that can drop large packets."""

import asyncio
import contextlib
import ctypes
import json
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from tests.chaos.namespaces import BRIDGE_HOST, PORT, NamespaceNetwork, must
from tests.chaos.sick.delays import NoEffect

LOOKUP_SECONDS = 20
"""How long the C library waits for the name server."""

MTU_BYTES = 1500
SMALL_MTU_BYTES = 1400

_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000

# From RFC 1035, section 4.1.
_HEADER = struct.Struct("!2sHHH4x")  # id, flags, questions, answers
_RESPONSE_FLAGS = 0x8580
_TYPE_A = b"\0\1"
_ANSWER = struct.pack("!H2sHIH", 0xC000 | _HEADER.size, _TYPE_A, 1, 0, 4)  # the address follows


def isolate() -> None:
    """Give this process its own mounts, and a network without a way out. Call it before any thread starts."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS | _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare")
    must("mount", "--make-rprivate", "/")
    must("ip", "link", "set", "lo", "up")


class NameServer(asyncio.DatagramProtocol):
    """Answers with the addresses in `hosts`, which it finds by the first label of a name."""

    def __init__(self) -> None:
        self.hosts: dict[str, str] = {}
        self._held: dict[str, list[tuple[bytes, tuple[str, int]]]] = {}

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:
        self._transport = transport

    def datagram_received(self, query: bytes, sender: tuple[str, int]) -> None:
        name, _, rest = query[_HEADER.size :].partition(b"\0")
        host = name[1 : 1 + name[0]].decode()
        if host in self._held:
            self._held[host].append((query, sender))
            return
        is_known = host in self.hosts and rest.startswith(_TYPE_A)
        header = _HEADER.pack(query[:2], _RESPONSE_FLAGS, 1, is_known)
        answer = _ANSWER + socket.inet_aton(self.hosts[host]) if is_known else b""
        self._transport.sendto(header + name + b"\0" + rest[:4] + answer, sender)

    @contextlib.contextmanager
    def hanging(self, host: str) -> Iterator[None]:
        """Answer the lookups of a host only after the block. Raises `NoEffect` if there were none."""
        held = self._held[host] = []
        try:
            yield
        finally:
            del self._held[host]
            for query, sender in held:
                self.datagram_received(query, sender)
        if not held:
            raise NoEffect(f"nobody has looked up {host}")


class NamedNetwork(NamespaceNetwork):
    """Nodes and clients find the nodes by name. It needs `isolate`."""

    name = "network namespaces with a name server"

    def __init__(self) -> None:
        assert os.readlink("/proc/self/ns/mnt") != os.readlink(f"/proc/{os.getppid()}/ns/mnt"), "call isolate() first"
        super().__init__()
        self._names = NameServer()
        self._closing = contextlib.ExitStack()
        # A bridge takes the smallest MTU of its ports, unless its own was changed.
        must("ip", "link", "set", self._bridge, "mtu", str(SMALL_MTU_BYTES))
        # Packets that the kernel has yet to split pass any MTU.
        must("ip", "link", "set", self._bridge, "mtu", str(MTU_BYTES), "gso_max_segs", "1")

    async def serve_names(self, directory: Path) -> None:
        """Start the name server, and make it the only one of this process and its children."""
        address = self._ip(BRIDGE_HOST)
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self._names, (address, 53))
        self._closing.callback(transport.close)
        files = {
            "resolv.conf": f"nameserver {address}\noptions timeout:{LOOKUP_SECONDS} attempts:1\n",
            "nsswitch.conf": "hosts: files dns\n",
        }
        for name, text in files.items():
            (directory / name).write_text(text)
            must("mount", "--bind", str(directory / name), f"/etc/{name}")
            self._closing.callback(must, "umount", "--lazy", f"/etc/{name}")

    async def attach(self, node_id: int) -> None:
        await super().attach(node_id)
        must(*self.prefix(node_id), "ip", "link", "set", "eth0", "gso_max_segs", "1")
        # Without a queue, the sender would learn of each drop.
        must(*self.prefix(node_id), "tc", "qdisc", "add", "dev", "eth0", "root", "pfifo", "limit", "1000")
        self._names.hosts[f"node-{node_id}"] = self._ip(node_id)

    def bind_address(self, node_id: int) -> str:
        return super().address(node_id)

    def address(self, node_id: int) -> str:
        return f"node-{node_id}.test:{PORT}"

    def hanging_lookups(self, node_id: int) -> contextlib.AbstractContextManager[None]:
        """Let the lookups of a node's name hang during the block."""
        return self._names.hanging(f"node-{node_id}")

    @contextlib.contextmanager
    def dropping_large_packets(self, node_id: int) -> Iterator[None]:
        """Give the node's port on the bridge too small an MTU. Raises `NoEffect` if the port counts no drop."""
        port = self._port(node_id)
        before = _dropped_packets(port)
        must("ip", "link", "set", port, "mtu", str(SMALL_MTU_BYTES))
        try:
            yield
        finally:
            must("ip", "link", "set", port, "mtu", str(MTU_BYTES))
        if _dropped_packets(port) == before:
            raise NoEffect("no packet was dropped")

    async def close(self) -> None:
        with self._closing:
            await super().close()


def _dropped_packets(port: str) -> int:
    return json.loads(must("ip", "-json", "-statistics", "link", "show", port))[0]["stats64"]["rx"]["dropped"]
