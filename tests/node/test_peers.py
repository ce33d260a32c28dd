"""The connections from a node to others."""

import asyncio
import contextlib
import socket
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from octopii import Config
from octopii.errors import BadCertificate
from octopii.net.connection import Connection
from octopii.node.peers import MAX_STALE_BYTES, PEER_TIMEOUT_ELECTIONS, PeerConnection, PeerConnections
from octopii.node.server import Server
from octopii.node.transport import Transport
from octopii.wire.handshake import ConnectionKind, Hello
from tests.support.linux import require_linux


@pytest.mark.parametrize("kind", [ConnectionKind.NODE, ConnectionKind.DATA])
def test_a_connection_that_acknowledges_nothing_is_closed_soon(kind: ConnectionKind) -> None:
    """A connection between nodes ends after two election timeouts without an acknowledgement by the other host."""
    require_linux("TCP_USER_TIMEOUT")
    assert PEER_TIMEOUT_ELECTIONS == 2

    async def milliseconds() -> int:
        around: Any = SimpleNamespace(
            config=Config(election_timeout=0.7), notify=lambda: None, connected=lambda *_: None
        )
        link = PeerConnection(cast(PeerConnections, around), 2)
        mute: Any = SimpleNamespace(start=lambda: b"", is_dialer=True, error=None)
        connection = Connection(cast(Any, link), lambda _: mute)
        link._connections[kind] = connection
        server = await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: connection, host, port)
        link.on_admitted(
            connection, Hello(kind=ConnectionKind.NODE, node_id=2, storage_id=bytes(16), incarnation=bytes(8))
        )
        used = transport.get_extra_info("socket")
        limit = used.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        link.close()
        transport.abort()
        server.close()
        await server.wait_closed()
        return int(limit)

    assert asyncio.run(milliseconds()) == 1400


def test_a_former_leader_drops_the_appends_that_wait_for_a_slow_link() -> None:
    """Otherwise they would delay the commands that it forwards to the next leader."""
    aborted: list[int] = []

    def connected(peer: int, unsent_bytes: int) -> PeerConnection:
        link = PeerConnection(cast(PeerConnections, None), peer)
        link._is_connected = True
        data: Any = SimpleNamespace(unsent_bytes=unsent_bytes, abort=lambda: aborted.append(peer))
        link._connections = {ConnectionKind.DATA: data}
        return link

    peers: Any = SimpleNamespace(_connections={2: connected(2, MAX_STALE_BYTES), 3: connected(3, MAX_STALE_BYTES + 1)})
    peers.drop_stale_data = lambda: PeerConnections.drop_stale_data(peers)
    leadership = SimpleNamespace(node_id=1, leader=1, leader_address="")
    replica = SimpleNamespace(leadership=leadership)
    transport: Any = SimpleNamespace(
        _replica=replica, peer_connections=peers, announced_leader=(0, ""), _clients=set[Connection]()
    )
    Transport.announce_leader(transport)
    assert aborted == []
    leadership.leader = 0
    Transport.announce_leader(transport)
    assert aborted == [3]
    leadership.leader = 2
    Transport.announce_leader(transport)
    assert aborted == [3]


@pytest.mark.parametrize("iterations", range(4))
def test_a_connection_accepted_during_the_shutdown_is_closed(iterations: int) -> None:
    """However far the event loop has come with a new connection, none stays open after the server was closed."""

    async def connect_late() -> None:
        mute: Any = SimpleNamespace(start=lambda: b"hello", is_dialer=False, error=None)
        server = Server(
            Config(bind_addr="127.0.0.1:0"),
            cast(Any, None),
            tls=None,
            handshake=lambda *_: mute,
            is_member=bool,
            logger=cast(Any, None),
        )
        host, _, port = (await server.listen()).rpartition(":")
        with socket.create_connection((host, int(port)), timeout=5.0) as late:
            for _ in range(iterations):
                await asyncio.sleep(0)
            await server.close()
            await asyncio.sleep(0)  # transports close their socket in the next iteration
            with contextlib.suppress(ConnectionResetError):
                while late.recv(100):
                    pass

    asyncio.run(connect_late())


def test_one_handshake_that_ends_without_a_reason_does_not_blame_the_certificate() -> None:
    """A node with a member list closes its connections when it takes a new id. A wrong certificate fails again."""
    refusals: list[int] = []
    around: Any = SimpleNamespace(
        config=Config(members=["a:1", "b:1"]),
        logger=Mock(),
        notify=lambda: None,
        refused=lambda peer, *_: refusals.append(peer),
    )
    link = PeerConnection(around, 2)
    link.close()  # so that it does not dial
    for expected in ([], [2]):
        connection = link._connections[ConnectionKind.NODE] = Mock(was_refused=False)
        link.on_closed(connection, BadCertificate("the peer closed the connection after receiving our certificate"))
        assert refusals == expected
