"""Connections to the other nodes: this node dials each peer, and sends all its messages there.

Messages from a peer arrive over the connections that the peer dials. So two nodes need not agree on who dials.

Each peer gets two connections: one for data, which is appends, forwarded commands and snapshots, and one for
everything else. So heartbeats and votes never wait behind data, however slow the network is. Messages keep their order
within each of the two. Both are opened and closed together, because Raft has to know when data may be lost. An
unreachable peer is redialled with a doubling, jittered delay.
"""

import asyncio
import logging
import random
from collections.abc import Callable

from octopii.config import Config
from octopii.errors import BadCertificate, OctopiiError, RefusedError, RemovedNode, WipedNode
from octopii.net.connection import (
    Connection,
    Frames,
    convert_tls_error,
    dial,
    disconnect_reason,
    unexpected_frame_error,
)
from octopii.net.tls import TlsContext
from octopii.replica.core.node_logger import NodeLogger
from octopii.wire.access import PeerCertificate
from octopii.wire.frames import FrameType
from octopii.wire.handshake import ConnectionKind, Handshake, Hello, OtherProcessConnected
from octopii.wire.peers import NodeMessage, encode_peer_frames, is_data

PEER_TIMEOUT_ELECTIONS = 2
"""Redial a peer that is silent for this many election timeouts, because an election may depend on it."""

MAX_STALE_BYTES = 256 << 10
"""Unsent bytes of a former leader above which it connects again: a handshake is faster than sending them."""


class PeerConnection:
    """The two connections to one peer. They are redialled when one breaks."""

    def __init__(self, peer_connections: "PeerConnections", peer: int) -> None:
        self._peer_connections = peer_connections
        self.peer = peer
        self._connections: dict[ConnectionKind, Connection] = {}
        self._is_connected = False
        self._attempts = 0
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._logged = ""
        self._has_failed_tls = False  # since the last connection
        self._address = ""  # the address dialled last
        self._dialling: tuple[asyncio.Timeout, float] | None = None  # what `hurry` can end, and from when on

    def open(self) -> None:
        """Start dialling, unless the connections exist or are being dialled."""
        if self._task is None and not self._closed and not self._connections:
            self._task = asyncio.get_running_loop().create_task(self._dial())

    def send(self, kind: ConnectionKind, messages: list[NodeMessage]) -> None:
        """Send messages, or drop them if the peer is not connected. Close the connections if the queue is full."""
        if not self._is_connected:
            return
        connection = self._connections[kind]
        if connection.unsent_bytes > self._peer_connections.config.peer_queue_bytes:
            self._log_problem(f"the queue for node {self.peer} is full; connecting again", None)
            connection.abort()
        else:
            connection.write_parts(encode_peer_frames(messages))

    async def _dial(self) -> None:
        try:
            if self._attempts:
                await asyncio.sleep(self._delay())
            self._attempts += 1
            self._address = self._peer_connections.peer_address(self.peer, self._attempts)
            for kind in (ConnectionKind.NODE, ConnectionKind.DATA):
                if self._address and not self._closed:
                    await self._connect(kind)
        except (OSError, ValueError) as raised:  # includes timeouts, `ssl.SSLError` and invalid host names
            error = convert_tls_error(raised)
            self._log_problem(f"cannot reach node {self.peer} at {self._address}: {disconnect_reason(error)}", error)
            self._abort()
        finally:
            self._task = None
        self.open()

    async def _connect(self, kind: ConnectionKind) -> None:
        """Dial one connection, and wait until the peer has admitted it, or has closed it."""
        peer_connections, timeout = self._peer_connections, self._peer_connections.config.handshake_timeout
        if kind is ConnectionKind.DATA and ConnectionKind.NODE not in self._connections:
            return  # the peer has refused this node
        connection = Connection(self, lambda found: peer_connections.handshake(found, kind, self.peer, self._address))
        self._connections[kind] = connection
        try:
            async with asyncio.timeout(None) as limit:
                self._dialling = limit, asyncio.get_running_loop().time() + peer_connections.config.election_timeout
                await dial(self._address, connection, tls=peer_connections.tls, timeout=timeout)
        finally:
            self._dialling = None
        async with asyncio.timeout(timeout):
            await peer_connections.until(lambda: connection.peer is not None or kind not in self._connections)

    def hurry(self) -> None:
        """The peer is up, so give the dial in progress one election timeout: its name may have another address now."""
        if self._dialling is not None and not self._dialling[0].expired():
            self._dialling[0].reschedule(self._dialling[1])

    def _abort(self) -> None:
        """Close both connections, without a further event."""
        connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.abort()

    def _delay(self) -> float:
        config = self._peer_connections.config
        longest: float = min(config.reconnect_delay_min * 2 ** min(self._attempts - 1, 16), config.reconnect_delay_max)
        return longest * (0.5 + self._peer_connections.rng.random() / 2)

    def _log_problem(self, text: str, error: BaseException | None) -> None:
        """Log a problem once, until it changes."""
        if text != self._logged and not self._closed:
            self._logged = text
            level = logging.WARNING if isinstance(error, RefusedError) else logging.INFO
            self._peer_connections.logger.change("%s", text, kind=f"problem of node {self.peer}", level=level)

    # --- events of the connection -------------------------------------------------------------------------------

    def on_opened(self, connection: Connection) -> None:
        """Do nothing: messages wait for the end of the handshake."""

    def on_admitted(self, connection: Connection, peer: Hello) -> None:
        """Handle a finished handshake."""
        if connection not in self._connections.values():
            connection.abort()
            return
        connection.set_user_timeout(PEER_TIMEOUT_ELECTIONS * self._peer_connections.config.election_timeout)
        self._peer_connections.notify()
        if connection is self._connections.get(ConnectionKind.DATA):
            self._is_connected = True
            self._attempts = 0
            self._has_failed_tls = False
            self._logged = ""
            self._peer_connections.connected(self, peer)

    def on_frames(self, connection: Connection, frames: Frames) -> None:
        """Refuse all frames but signs of life: the peer sends its messages over its own connection."""
        for frame_type, _ in frames:
            if frame_type != FrameType.ALIVE:
                raise unexpected_frame_error(frame_type, f"the connection that this node dialled to node {self.peer}")

    def on_partial_frame(self, connection: Connection) -> None:
        """Do nothing: the rest follows."""

    @property
    def connections(self) -> list[Connection]:
        """The connections to this peer that exist now."""
        return list(self._connections.values())

    @property
    def unsent_bytes(self) -> int:
        """Bytes of data that the operating system has not accepted yet."""
        connection = self._connections.get(ConnectionKind.DATA)
        return connection.unsent_bytes if connection is not None else 0

    def tick(self, silent_ticks: int) -> None:
        """Close the connections if the peer has sent no sign of life for this many ticks. They are redialled."""
        if self._is_connected and max([connection.tick() for connection in self._connections.values()]) > silent_ticks:
            self._log_problem(f"node {self.peer} has sent no sign of life; connecting again", None)
            self._connections[ConnectionKind.NODE].abort()

    def on_closed(self, connection: Connection, error: BaseException | None) -> None:
        """Redial after a connection has ended."""
        if connection not in self._connections.values():
            return
        self._abort()
        was_connected, self._is_connected = self._is_connected, False
        if isinstance(error, OtherProcessConnected):  # temporary, so it is no refusal to report
            self._peer_connections.logger.info("reconnects to node %d: %s", self.peer, error)
        elif isinstance(error, OctopiiError):
            self._report(connection, error)
        self._peer_connections.notify()
        if was_connected:
            self._peer_connections.disconnected(self)
        self.open()

    def _report(self, connection: Connection, error: OctopiiError) -> None:
        """Report why a connection ended. Refusing a wiped or removed peer is no fault of this node, so it is logged."""
        if isinstance(error, BadCertificate) and self._peer_connections.config.members and not self._has_failed_tls:
            self._has_failed_tls = True  # it looks the same if the peer has closed its port to take a new id
            return
        if isinstance(error, RefusedError):
            self._attempts = max(self._attempts, 8)  # a refusal rarely ends soon: continue with a long delay
            if connection.was_refused or not isinstance(error, WipedNode | RemovedNode):
                self._peer_connections.refused(self.peer, error, self._address)  # the replica reports it
                return
        self._log_problem(f"the connection to node {self.peer} ended: {error}", error)

    def drop_stale_data(self) -> None:
        """Drop unsent appends, if they would delay other data for long. The peer is then redialled."""
        connection = self._connections.get(ConnectionKind.DATA)
        if self._is_connected and connection is not None and connection.unsent_bytes > MAX_STALE_BYTES:
            connection.abort()

    def close_where(self, condition: Callable[[Hello], bool]) -> None:
        """Close the connections if the condition is true for the peer's hello; the peer is then redialled."""
        connection = self._connections.get(ConnectionKind.NODE)
        if connection is not None and connection.peer is not None and condition(connection.peer):
            connection.close()

    def close(self) -> None:
        """Close the connections permanently."""
        self._closed = True
        if self._task is not None:
            self._task.cancel()
        for connection in self._connections.values():
            connection.close()


class PeerConnections:
    """All connections that a node dials to its peers."""

    def __init__(
        self,
        config: Config,
        *,
        tls: TlsContext | None,
        rng: random.Random,
        handshake: Callable[[PeerCertificate | None, ConnectionKind, int, str], Handshake],
        address_of: Callable[[int, int], str],
        on_connected: Callable[[int, Hello], None],
        on_disconnected: Callable[[int], None],
        refused: Callable[[int, RefusedError, str], None],
        logger: NodeLogger,
    ) -> None:
        self.config = config
        self.tls = tls
        self.rng = rng
        self.handshake = handshake
        self.peer_address = address_of
        self._on_connected = on_connected
        self._on_disconnected = on_disconnected
        self.refused = refused
        self.logger = logger
        self._connections: dict[int, PeerConnection] = {}
        self._changed = asyncio.Event()

    def update_peers(self, peers: set[int]) -> None:
        """Connect to exactly these peers: dial new ones and close the others."""
        for peer in peers - self._connections.keys():
            self._connections[peer] = PeerConnection(self, peer)
            self._connections[peer].open()
        for peer in self._connections.keys() - peers:
            self._connections.pop(peer).close()

    def send(self, peer: int, messages: list[NodeMessage]) -> None:
        """Send messages to a peer, or drop them if it is not connected."""
        connection = self._connections.get(peer)
        if connection is None:
            return
        if len(messages) == 1:  # usually, and then there is nothing to split
            connection.send(ConnectionKind.DATA if is_data(messages[0]) else ConnectionKind.NODE, messages)
            return
        for kind in (ConnectionKind.DATA, ConnectionKind.NODE):
            chosen = [message for message in messages if is_data(message) is (kind is ConnectionKind.DATA)]
            if chosen:
                connection.send(kind, chosen)

    def on_inbound_connected(self, peer: int) -> None:
        """A peer has connected to this node."""
        if peer in self._connections:
            self._connections[peer].hurry()

    def drop_stale_data(self) -> None:
        """Drop the unsent appends of this node, which has stopped leading: the next leader sends its own."""
        for connection in list(self._connections.values()):
            connection.drop_stale_data()

    def close_where(self, condition: Callable[[Hello], bool]) -> None:
        """Close and redial the connections for which the condition is true."""
        for connection in self._connections.values():
            connection.close_where(condition)

    def tick(self) -> None:
        """Close dead connections."""
        silent_ticks = PEER_TIMEOUT_ELECTIONS * self.config.election_ticks
        for connection in list(self._connections.values()):
            connection.tick(silent_ticks)

    @property
    def connections(self) -> list[Connection]:
        """All open connections to peers."""
        return [connection for peer in self._connections.values() for connection in peer.connections]

    def unsent_bytes(self) -> dict[int, int]:
        """Return the bytes that wait for each connected peer in this process."""
        return {peer: connection.unsent_bytes for peer, connection in self._connections.items()}

    def connected(self, connection: PeerConnection, hello: Hello) -> None:
        """Handle a connection that is up."""
        if self._connections.get(connection.peer) is connection:
            self._on_connected(connection.peer, hello)

    def disconnected(self, connection: PeerConnection) -> None:
        """Handle a connection that has ended."""
        if self._connections.get(connection.peer) is connection:
            self._on_disconnected(connection.peer)

    def notify(self) -> None:
        """Wake the coroutines that wait in `until`."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition that depends on the connections."""
        while not condition():
            await self._changed.wait()

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()
