"""Random bytes, incomplete frames and silent connections do not affect a node."""

import asyncio
import contextlib
import logging
import resource
import socket
import struct
from pathlib import Path
from typing import Any

import msgspec
import pytest

from octopii import Client, OctopiiNode
from octopii.node import memory, server
from octopii.replica.apply import queries as query_runner
from octopii.wire.frames import FrameType, Preface, encode_frame, encode_preface
from octopii.wire.handshake import ConnectionKind, Hello, encode_hello
from octopii.wire.requests import Consistency, Query, StatusRequest, encode_request
from tests.node.cluster import TIMEOUT, Cluster
from tests.node.internals import accepted_connections
from tests.support.linux import require_linux
from tests.support.waiting import until

pytestmark = pytest.mark.integration

PREFACE = encode_preface(Preface())
HELLO = encode_frame(FrameType.HELLO, encode_hello(Hello(kind=ConnectionKind.CLIENT)))
STATUS = encode_frame(FrameType.REQUEST, encode_request(StatusRequest(1)))

ATTACKS = {
    "garbage": b"GET / HTTP/1.1\r\nHost: octopii\r\n\r\n",
    "zeros": bytes(4096),
    "half a preface": PREFACE[:5],
    "a frame before the hello": PREFACE + STATUS,
    "two hellos": PREFACE + HELLO + HELLO,
    "an oversized frame": PREFACE + HELLO + struct.pack("<IBQ", 1 << 31, FrameType.REQUEST, 0),
    "a corrupt frame": PREFACE + HELLO + STATUS[:-1] + bytes([STATUS[-1] ^ 1]),
    "an unknown frame": PREFACE + HELLO + encode_frame(99, b""),
    "a node's frame from a client": PREFACE + HELLO + encode_frame(FrameType.RAFT, b"\x90"),
    "garbage in a frame": PREFACE + HELLO + encode_frame(FrameType.REQUEST, b"\xff" * 100),
}


async def _single(directory: Path, **settings: Any) -> tuple[Cluster, OctopiiNode]:
    cluster = Cluster(directory, 1, **settings)
    await cluster.start()
    node = await cluster.leader()
    await node.propose(b"SET alive yes", timeout=TIMEOUT)
    return cluster, node


@pytest.mark.parametrize("name", ATTACKS)
def test_a_broken_peer_is_cut_off_and_harms_nobody(tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture) -> None:
    """Its connection is closed and logged once, and calls continue."""

    async def play() -> None:
        cluster, node = await _single(tmp_path, handshake_timeout=0.3)
        host, port = node.address.split(":")
        for _ in range(3):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(ATTACKS[name])
            with contextlib.suppress(ConnectionError):  # it was closed with some garbage unread
                await asyncio.wait_for(reader.read(), TIMEOUT)  # to its end: the node has closed it
            writer.close()
        assert await node.query(b"GET alive") == b"yes"
        await cluster.stop()

    with caplog.at_level(logging.WARNING, "octopii"):
        asyncio.run(play())
    cut_off = [record for record in caplog.records if "disconnected" in record.getMessage()]
    assert len(cut_off) == 1


REQUESTS = 4000
"""Queries of a client that reads no answers; together half a gigabyte of them."""


def _memory_bytes() -> int:
    """Return the private memory of this process, according to the kernel."""
    require_linux("/proc")
    fields = Path("/proc/self/statm").read_text().split()
    return (int(fields[1]) - int(fields[2])) * resource.getpagesize()


def test_silent_connections_are_closed_and_bounded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Of 1,000 silent connections at a time, all are closed, and memory does not grow.

    Meanwhile, the calls of a client succeed.
    """

    async def play() -> None:
        cluster, node = await _single(tmp_path, handshake_timeout=0.5, max_handshakes=64)
        host, port = node.address.split(":")

        async def wave() -> None:
            connections = [await asyncio.open_connection(host, int(port)) for _ in range(500)]
            assert await node.propose(b"SET still yes", timeout=TIMEOUT) == b"OK"
            async with Client(node.address) as client:
                assert await client.query(b"GET still", timeout=TIMEOUT) == b"yes"
            ends = await asyncio.wait_for(
                asyncio.gather(*(reader.read() for reader, _ in connections), return_exceptions=True), TIMEOUT
            )
            assert all(end == b"" or isinstance(end, ConnectionError) for end in ends)
            for _, writer in connections:
                writer.close()
            await asyncio.gather(*(writer.wait_closed() for _, writer in connections), return_exceptions=True)

        await wave()
        before = _memory_bytes()
        await wave()
        await wave()
        assert _memory_bytes() - before < 8 << 20
        assert [node.status["connections"][kind] for kind in ("handshakes", "clients", "nodes")] == [0, 0, 0]
        await cluster.stop()

    with caplog.at_level(logging.WARNING, "octopii"):
        asyncio.run(play())
    assert len([record for record in caplog.records if "disconnected" in record.getMessage()]) <= 1


def test_clients_beyond_the_limit_are_refused(tmp_path: Path) -> None:
    """If clients keep `max_connections` open, further ones are told to try another node. The open ones continue."""

    async def play() -> None:
        cluster, node = await _single(tmp_path, max_connections=10)
        host, port = node.address.split(":")
        held = []
        for _ in range(10):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(PREFACE + HELLO)
            assert await asyncio.wait_for(reader.read(1), TIMEOUT)
            held.append((reader, writer))
        await until(lambda: node.status["connections"]["clients"] == 10, "ten are let in")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(PREFACE + HELLO)
        assert b"has 10 clients, its maximum; try another node" in await asyncio.wait_for(reader.read(), TIMEOUT)
        writer.close()
        assert node.status["connections"]["refused"] == 1
        held[0][1].close()
        await until(lambda: node.status["connections"]["clients"] == 9, "one has left")
        async with Client(node.address) as client:
            assert await client.query(b"GET alive", timeout=TIMEOUT) == b"yes"
        for _, writer in held:
            writer.close()
        await asyncio.gather(*(writer.wait_closed() for _, writer in held), return_exceptions=True)
        await cluster.stop()

    asyncio.run(play())


async def _connect(node: OctopiiNode, *sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect as a client, send something, and wait for the welcome."""
    host, port = node.address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"".join([PREFACE, HELLO, *sent]))
    assert await asyncio.wait_for(reader.read(1), TIMEOUT)
    return reader, writer


async def _is_closed(reader: asyncio.StreamReader) -> bool:
    with contextlib.suppress(ConnectionError):
        await asyncio.wait_for(reader.read(), TIMEOUT)
    return True


def test_clients_share_a_limit_for_incomplete_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those with the most bytes are disconnected. Other clients are served."""
    monkeypatch.setattr(memory, "MAX_BUFFERED_BYTES", 1 << 20)

    async def play() -> None:
        cluster, node = await _single(tmp_path, max_batch_bytes=1 << 18, max_command_bytes=1 << 18)
        header = struct.pack("<IBQ", 4 << 20, FrameType.REQUEST, 0)
        large, first = await _connect(node, header, bytes(700_000))

        def buffered() -> int:
            return sum(each.partial_bytes for each in accepted_connections(node))

        await until(lambda: buffered() > 700_000, "the first part has arrived")
        writers = [first, *[(await _connect(node, header, bytes(300_000)))[1] for _ in range(2)]]
        assert await _is_closed(large)
        await until(lambda: buffered() == 2 * (len(header) + 300_000), "two remain")
        async with Client(node.address) as client:
            assert await client.query(b"GET alive", timeout=TIMEOUT) == b"yes"
        for writer in writers:
            writer.close()
        await cluster.stop()

    asyncio.run(play())


def test_a_client_has_to_finish_its_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One that sends only a part is disconnected; one that is slow, or silent between requests, is not."""
    monkeypatch.setattr(server, "PARTIAL_FRAME_SECONDS", 0.3)

    async def play() -> None:
        cluster, node = await _single(tmp_path)
        stuck, first = await _connect(node, STATUS[:-1])
        silent, second = await _connect(node)
        slow, third = await _connect(node)
        for byte in STATUS:
            third.write(bytes([byte]))
            await asyncio.sleep(0.02)
        assert await _is_closed(stuck)
        for reader, writer in ((slow, third), (silent, second)):
            if reader is silent:
                writer.write(STATUS)
            reply = b""
            while b"applied_index" not in reply:
                reply += await asyncio.wait_for(reader.read(1 << 16), TIMEOUT)
        for writer in (first, second, third):
            writer.close()
        await cluster.stop()

    asyncio.run(play())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this option")
def test_a_client_that_never_reads_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel closes a connection whose data nobody takes."""
    monkeypatch.setattr(server, "UNREAD_REPLY_SECONDS", 0.3)

    async def play() -> None:
        cluster, node = await _single(tmp_path)
        await node.propose(b"SET large " + bytes(900 << 10), timeout=TIMEOUT)
        ask = Query(request_id=1, consistency=Consistency.STALE, commands=[b"GET large"] * 20, timeout_ns=10**9)
        _, writer = await _connect(node, encode_frame(FrameType.REQUEST, encode_request(ask)))
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        await until(lambda: any(each.unsent_bytes for each in accepted_connections(node)), "results wait")
        await until(lambda: not accepted_connections(node), "the client is disconnected")
        writer.close()
        await cluster.stop()

    asyncio.run(play())


def test_many_large_results_arrive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Queries run a few at a time if their results together are larger than a node wants to hold."""
    monkeypatch.setattr(query_runner, "MAX_QUERY_BYTES", 300_000)

    async def play() -> None:
        cluster, node = await _single(tmp_path)
        await node.propose(b"SET large " + b"x" * 200_000, timeout=TIMEOUT)
        async with Client(node.address, timeout=TIMEOUT) as client:
            results = await asyncio.gather(*(client.query(b"GET large") for _ in range(20)))
        assert results == [b"x" * 200_000] * 20
        await cluster.stop()

    asyncio.run(play())


def test_many_clients_connect_at_once(tmp_path: Path) -> None:
    """After a failure, all clients of a host connect again at the same time. Each gets in."""

    async def play() -> None:
        cluster, node = await _single(tmp_path)
        clients = [Client(node.address, timeout=TIMEOUT) for _ in range(200)]
        assert await asyncio.gather(*(client.query(b"GET alive") for client in clients)) == [b"yes"] * len(clients)
        assert node.status["connections"]["refused"] == 0
        await asyncio.gather(*(client.close() for client in clients))
        await cluster.stop()

    asyncio.run(play())


def test_a_client_that_takes_no_results_is_not_read_from(tmp_path: Path) -> None:
    """If a client does not read its large results, the queue for it is limited, and other clients continue."""

    async def play() -> None:
        cluster, node = await _single(
            tmp_path,
            client_queue_bytes=2 << 20,
            max_frame_bytes=2 << 20,
            max_batch_bytes=1 << 18,
            max_command_bytes=1 << 18,
        )
        await node.propose(b"SET large " + bytes(128 << 10), timeout=TIMEOUT)
        host, port = node.address.split(":")
        _, writer = await asyncio.open_connection(host, int(port))
        writer.write(PREFACE + HELLO)
        ask = Query(request_id=1, consistency=Consistency.STALE, commands=[b"GET large"], timeout_ns=10**9)
        for number in range(REQUESTS):
            writer.write(
                encode_frame(FrameType.REQUEST, encode_request(msgspec.structs.replace(ask, request_id=number)))
            )
        await until(lambda: any(one.unsent_bytes for one in accepted_connections(node)), "answers wait")
        await node.query(b"GET alive")
        [connection] = accepted_connections(node)
        assert connection.unsent_bytes < 64 << 20
        assert await node.query(b"GET alive", timeout=TIMEOUT) == b"yes"
        writer.transport.abort()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        await until(lambda: not accepted_connections(node), "the connection is gone")
        await cluster.stop()

    asyncio.run(play())


def test_a_client_of_another_protocol_version_is_refused_in_words(tmp_path: Path) -> None:
    """The preface names the versions of the node."""

    async def play() -> bytes:
        cluster, node = await _single(tmp_path)
        host, port = node.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(encode_preface(Preface(oldest=900, newest=901)))
        result = await asyncio.wait_for(reader.read(), TIMEOUT)
        writer.close()
        await cluster.stop()
        return result

    assert b"supports protocol versions 900 to 901" in asyncio.run(play())
