"""What one principal uses up of a node is not missing for members and other principals."""

import asyncio
import contextlib
import socket
import struct
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from octopii import Client, Config
from octopii.base.network import parse_address
from octopii.node import server
from octopii.node.memory import MAX_BUFFERED_BYTES, BufferLimit
from octopii.wire.frames import FrameType, Preface, encode_frame, encode_preface
from octopii.wire.handshake import encode_hello
from tests.attacks.attacker import STRANGER
from tests.node.certificates import Certificates
from tests.node.cluster import TIMEOUT, running
from tests.support.linux import require_linux

PREFACE = encode_preface(Preface())


def test_a_principal_with_all_connections_makes_room(tmp_path: Path) -> None:
    """A client with another certificate gets in, and the limit still holds."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        greedy = certificates.client("client-greedy")
        async with (
            running(tmp_path, 1, max_connections=3, **certificates.node(1)) as cluster,
            contextlib.AsyncExitStack() as stack,
        ):
            for settings in (greedy, greedy, greedy, certificates.client()):
                client = await stack.enter_async_context(Client(cluster.addresses[1], **settings))
                assert await client.query(b"GET ready", timeout=TIMEOUT) == b"yes"
            assert cluster.nodes[1].status["connections"]["clients"] == 3

    asyncio.run(play())


@pytest.mark.slow
def test_a_member_gets_in_when_clients_have_all_connections(tmp_path: Path) -> None:
    """Only one of three nodes runs, and it is full. A second one starts again, and they elect a leader."""

    async def play() -> None:
        async with running(tmp_path, max_connections=1) as cluster:
            await cluster.stop(1, 2)
            async with Client(cluster.addresses[3], timeout=TIMEOUT) as client:
                assert (await client.node_status())["connections"]["clients"] == 1
                await cluster.start(2)
                assert await cluster.nodes[2].propose(b"SET a 1", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


def test_hosts_are_served_round_robin_at_tls_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member does not wait behind all the clients of another host. No handshake is forgotten."""
    require_linux("further loopback addresses")
    crowd, member = "127.0.0.2", "127.0.0.1"
    hosts = [*[crowd] * 10, member]

    async def play() -> list[str]:
        begun: asyncio.Queue[str] = asyncio.Queue()

        async def begin(_protocol: object, accepted: socket.socket, **_options: object) -> None:
            begun.put_nowait(accepted.getpeername()[0])
            raise ConnectionResetError

        monkeypatch.setattr(asyncio.get_running_loop(), "connect_accepted_socket", begin)
        config = Config(node_id=1, bind_addr="127.0.0.1:0")
        port = server.Server(config, Mock(), tls=Mock(), handshake=Mock(), is_member=bool, logger=Mock())
        address = parse_address(await port.listen())
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(port.close)
            for host in hosts:
                stack.enter_context(socket.create_connection(address, source_address=(host, 0))).sendall(b"\x16")
            return [await asyncio.wait_for(begun.get(), TIMEOUT) for _ in hosts]

    assert asyncio.run(play()).index(member) <= 1


def test_a_node_has_to_finish_its_frame(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection for data may be silent, but not in the middle of a frame."""
    monkeypatch.setattr(server, "PARTIAL_FRAME_SECONDS", 0.1)

    async def play() -> None:
        async with running(tmp_path, 1) as cluster:
            reader, writer = await asyncio.open_connection(*cluster.addresses[1].split(":"))
            writer.write(PREFACE + encode_frame(FrameType.HELLO, encode_hello(STRANGER)))
            assert await reader.read(1)
            writer.write(struct.pack("<IBQ", 100, FrameType.RAFT, 0))
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), TIMEOUT)

    asyncio.run(play())


@pytest.mark.slow
def test_clients_that_read_get_more_results_than_a_node_may_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Over TLS, all arrive intact, and nobody is disconnected."""
    monkeypatch.setattr("octopii.node.memory.MAX_BUFFERED_BYTES", 12 << 20)
    value = b"".join(b"%08d" % number for number in range(100_000))

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        settings = certificates.client()
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:

            async def read() -> set[bytes]:
                async with Client(cluster.addresses[1], timeout=TIMEOUT, **settings) as client:
                    return set(await asyncio.gather(*(client.query(b"GET large") for _ in range(30))))

            await cluster.nodes[1].propose(b"SET large " + value, timeout=TIMEOUT)
            assert list(await asyncio.gather(read(), read())) == [{value}, {value}]

    asyncio.run(play())
    assert "disconnected" not in caplog.text


def test_the_principal_with_the_most_bytes_is_disconnected_and_throttled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another one keeps its larger connection. A member may have one frame of any size, but not two."""
    monkeypatch.setattr("octopii.node.memory.ROUND_ROBIN_BYTES", 1 << 40)
    lost: list[object] = []
    limit = BufferLimit(
        1, size_of=lambda each: each.partial_bytes, is_member=bool, disconnect=lambda each, _: lost.append(each)
    )

    def receive(principal: str, share: float, node_id: int = 0) -> Any:
        size = int(share * MAX_BUFFERED_BYTES)
        connection = Mock(principal=principal, partial_bytes=size, peer=Mock(node_id=node_id))
        limit.on_partial_frame(connection)
        return connection

    receive("node-2", 3, node_id=2)
    receive("honest", 0.4)
    greedy = [receive("greedy", share) for share in (0.35, 0.3)]
    second = receive("node-2", 2, node_id=2)
    assert lost == [greedy[0], second]
    later = [receive("honest", 0.1), receive("node-2", 0.05, node_id=2), receive("greedy", 0.1)]
    assert [each.pause_reading.called for each in later] == [False, False, True]
    limit.resume_throttled()
    assert later[2].resume_reading.called


def test_large_frames_that_are_read_round_robin_all_arrive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No connection is forgotten while the node does not read from it."""
    monkeypatch.setattr("octopii.node.memory.ROUND_ROBIN_BYTES", 0)

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        settings = certificates.client()
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:

            async def write() -> bytes:
                async with Client(cluster.addresses[1], timeout=TIMEOUT, **settings) as client:
                    return await client.propose(b"SET large " + b"x" * 1_000_000)

            assert await asyncio.gather(*(write() for _ in range(8))) == [b"OK"] * 8

    asyncio.run(play())
