"""A proxy whose connections can be slow, or stay open and forward nothing, and a cluster behind such proxies."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from octopii import Config
from tests.node.cluster import TIMEOUT, Cluster

CHUNK_BYTES = 4096

QUEUE_SECONDS = 0.05
"""How much data waits in front of the bottleneck, as in a router. The rest waits at its sender."""

MBIT = 1_000_000 / 8
"""Bytes per second of 1 Mbit/s."""


class Direction:
    """One direction of a link, which all connections share."""

    def __init__(self) -> None:
        self.carried_bytes = 0
        self.max_packet_bytes = CHUNK_BYTES
        """A larger piece is lost. TCP would repeat it for ever, so nothing after it arrives either."""
        self.free_at = 0.0


class SlowLink:
    """Forwards connections to `target`. Set `bytes_per_second` and `round_trip` (seconds) at any time."""

    def __init__(self, target: str) -> None:
        self._host, port = target.rsplit(":", 1)
        self._port = int(port)
        self.bytes_per_second: float = 0.0  # no limit
        self.round_trip: float = 0.0
        self.there, self.back = Direction(), Direction()
        self._flows = asyncio.Event()
        self._flows.set()
        self.accepted = 0
        self.address = ""

    def stall(self) -> None:
        """From now on, accept all data, forward nothing, and keep connections open whose other side is closed."""
        self._flows.clear()

    def resume(self) -> None:
        """Forward data again."""
        self._flows.set()

    async def _forward(self, source: socket.socket, target: socket.socket, direction: Direction) -> None:
        """Forward until `source` has ended and its data has arrived, or until `target` has ended."""
        loop = asyncio.get_running_loop()
        in_flight = asyncio.Queue[tuple[float, bytes] | None]()

        async def receive() -> None:
            is_blocked = False
            with contextlib.suppress(OSError):
                while data := await loop.sock_recv(source, CHUNK_BYTES):
                    is_blocked |= len(data) > direction.max_packet_bytes
                    if self._flows.is_set() and not is_blocked:
                        seconds = len(data) / self.bytes_per_second if self.bytes_per_second else 0.0
                        direction.free_at = max(direction.free_at, loop.time()) + seconds
                        direction.carried_bytes += len(data)
                        in_flight.put_nowait((direction.free_at + self.round_trip / 2, data))
                        await _sleep_until(direction.free_at - QUEUE_SECONDS)
            in_flight.put_nowait(None)

        async with asyncio.TaskGroup() as tasks:
            receiving = tasks.create_task(receive())
            with contextlib.suppress(OSError):
                while chunk := await in_flight.get():
                    arrival, data = chunk
                    await _sleep_until(arrival)
                    await loop.sock_sendall(target, data)
            receiving.cancel()

    async def _serve(self, client: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with client, socket.socket() as server, contextlib.suppress(OSError):
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)
            server.setblocking(False)
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(server, (self._host, self._port))
            async with asyncio.TaskGroup() as both:
                there = both.create_task(self._forward(client, server, self.there))
                back = both.create_task(self._forward(server, client, self.back))
                await asyncio.wait([there, back], return_when=asyncio.FIRST_COMPLETED)
                await self._flows.wait()
                there.cancel()
                back.cancel()

    async def _accept(self, listening: socket.socket) -> None:
        async with asyncio.TaskGroup() as connections:
            while True:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
                client.setblocking(False)
                self.accepted += 1
                connections.create_task(self._serve(client))

    @contextlib.asynccontextmanager
    async def running(self) -> "AsyncIterator[SlowLink]":
        """Accept connections at `address`."""
        with socket.socket() as listening:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK_BYTES)  # inherited by what it accepts
            listening.bind(("127.0.0.1", 0))
            listening.listen()
            listening.setblocking(False)
            self.address = f"127.0.0.1:{listening.getsockname()[1]}"
            task = asyncio.create_task(self._accept(listening))
            try:
                yield self
            finally:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task


async def _sleep_until(moment: float) -> None:
    if (seconds := moment - asyncio.get_running_loop().time()) > 0:
        await asyncio.sleep(seconds)


class SlowCluster(Cluster):
    """Three nodes. Everything that the others send to one of them goes through its link."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        super().__init__(directory, **settings)
        self.links = {node_id: SlowLink(address) for node_id, address in self.addresses.items()}

    def config(self, node_id: int, **changes: Any) -> Config:
        """Return the settings of one node, with the addresses of the links."""
        peers = {peer: link.address for peer, link in self.links.items()}
        return super().config(node_id, advertise_addr=peers.pop(node_id), peers=peers, **changes)

    def set_links(self, *, bytes_per_second: float = 0.0, round_trip: float = 0.0) -> None:
        """Set the speed of all links, and count their bytes from now on."""
        for link in self.links.values():
            link.bytes_per_second, link.round_trip, link.there.carried_bytes = bytes_per_second, round_trip, 0


@contextlib.asynccontextmanager
async def behind_links(directory: Path, **settings: Any) -> AsyncIterator[SlowCluster]:
    """Run a cluster whose links are fast at first."""
    cluster = SlowCluster(directory, **settings)
    async with contextlib.AsyncExitStack() as links:
        for link in cluster.links.values():
            await links.enter_async_context(link.running())
        try:
            await cluster.start()
            await (await cluster.leader()).propose(b"SET ready yes", timeout=TIMEOUT)
            await cluster.agree()
            yield cluster
        finally:
            cluster.set_links()
            await cluster.stop()
