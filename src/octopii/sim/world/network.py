"""The network of a simulated cluster. Nodes connect with the real handshake, and exchange encoded messages.

Each node connects to every other one, and sends its messages on its own connection, as in `node/peers.py`. So each pair
of nodes has two independent connections, one per direction. A connection is a stream like TCP: data arrives in order,
or the connection breaks and the rest is lost. Raft must tolerate more than that, so its messages and member statuses
are also lost, repeated and reordered on a live connection.

A connection belongs to two processes, not to two nodes:

    the sender ends      messages in flight still arrive, on a slow link even after the sender's next incarnation has
                         connected
    the receiver ends    messages in flight are lost; the sender notices, and connects to the next incarnation

So a reply to a dead process may reach its successor, unless the nodes prevent it. Cuts and delays apply to one
direction of a link.

Links have no bandwidth limit unless `NetworkConditions.link` is set. Then all messages to a node share a link, as
`links.py` describes.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

from octopii.errors import RemovedNode, WipedNode
from octopii.raft import Message
from octopii.replica.replica import Replica
from octopii.sim.world.links import Link, LinkConditions, TrafficMeter
from octopii.sim.world.timeline import Timeline
from octopii.wire.frames import FrameDecoder
from octopii.wire.handshake import (
    ConnectionKind,
    Handshake,
    Hello,
    OtherProcessConnected,
    Refusal,
    check_hello,
    decode_hello,
    encode_hello,
    error_from_refusal,
)
from octopii.wire.peer_messages import MemberStatus, SnapshotChunk, SnapshotOffer
from octopii.wire.peers import NodeMessage, decode_peer_frame, encode_peer_frames, is_data

MAX_FRAME_BYTES = 1 << 26
"""Larger than any message of a simulated cluster."""

DETECTION_DELAY = (0.05, 0.5)
"""Seconds (minimum, maximum) until a sender notices that a connection is broken."""

CLOSE_DELAY = (0.001, 0.01)
"""Seconds (minimum, maximum) until the peers of a process notice that it has ended."""

PACKET_BYTES = 1400
"""A longer message fills a packet."""

UNACKNOWLEDGED_SECONDS = 2.0
"""Time after which a node with the default settings closes a connection whose data does not arrive."""


class Endpoint(Protocol):
    """What the network needs of a `SimulatedNode`."""

    id: int
    address: str
    incarnation: int
    up: bool
    paused: bool
    replica: Replica

    def enter(self, action: Callable[[], None]) -> None:
        """Run `action`, which gives the replica some input."""

    def receive(self, peer: int, message: NodeMessage) -> None:
        """Handle a message from another node."""

    def keep_connections(self) -> None:
        """Connect to the peers that the replica wants."""


class _Dial(NamedTuple):
    """A handshake in progress between two processes. The incarnations are those at its beginning."""

    key: tuple[int, int, int]
    """Its entry in `Network._dialling`."""
    dialer: Endpoint
    dialer_incarnation: int
    hello: Hello
    target: int
    """The id that the dialer expects at `address`. The acceptor may have another id."""
    address: str
    acceptor: Endpoint
    acceptor_incarnation: int


class Network:
    """The simulated links between the nodes, which you can cut or slow down. You get it as `world.network`."""

    def __init__(self, timeline: Timeline, nodes: Mapping[int, Endpoint]) -> None:
        self._timeline = timeline
        self._nodes = nodes
        self._cut: set[tuple[int, int]] = set()
        self._slow: dict[tuple[int, int], float] = {}
        self._connections: dict[tuple[int, int], SimulatedConnection] = {}  # by (source, target)
        self._arriving: list[SimulatedConnection] = []  # still open at the target; the source may have ended
        self._dialling: set[tuple[int, int, int]] = set()  # (source, its incarnation, target)
        self._queued: dict[tuple[int, int], list[NodeMessage]] = {}  # snapshot chunks that wait for a connection
        self.large_packets_lost: dict[int, int] = {}  # for each node whose path to the others drops them
        self.meters: list[TrafficMeter] = []  # of all connections so far, if links have a bandwidth
        self.injected: dict[str, int] = {
            "message lost": 0,
            "message repeated": 0,
            "message late": 0,
            "message outlived its sender": 0,
            "connection broken": 0,
        }

    # --- faults -------------------------------------------------------------------------------------------------

    def cut(self, one: int, other: int) -> None:
        """Cut the link between two nodes. Both notice after some time."""
        self._cut |= {(one, other), (other, one)}
        for connection in (self.connection(one, other), self.connection(other, one)):
            if connection is not None:
                self._timeline.at(self._timeline.between(DETECTION_DELAY), connection.close)

    def cut_one_way(self, source: int, target: int) -> None:
        """Drop everything that one node sends to another. The other direction keeps working."""
        self._cut.add((source, target))

    def isolate(self, *group: int) -> None:
        """Cut all links between a group and the other nodes."""
        for one in group:
            for other in self._nodes:
                if other not in group:
                    self.cut(one, other)

    def restore_link(self, one: int, other: int) -> None:
        """Restore one link in both directions."""
        self._cut -= {(one, other), (other, one)}
        self._slow.pop((one, other), None)
        self._slow.pop((other, one), None)

    def slow_down(self, source: int, target: int, seconds: float) -> None:
        """Add a delay to everything that one node sends to another."""
        self._slow[source, target] = seconds

    def stall(self, source: int, target: int, seconds: float) -> None:
        """Delay the messages of one process to another. Its successor has its own connection, which is not delayed."""
        connection = self.connection(source, target)
        if connection is not None:
            connection.stall(seconds)

    def restore_all_links(self) -> None:
        """Restore all links."""
        self._cut.clear()
        self._slow.clear()
        self.large_packets_lost.clear()

    def drop_if_large(self, source: int, target: int, data: bytes) -> bool:
        """Return whether the path between two nodes drops this data for its size, and count that."""
        nodes = self.large_packets_lost.keys() & {source, target} if len(data) > PACKET_BYTES else ()
        for node in nodes:
            self.large_packets_lost[node] += 1
        return bool(nodes)

    def is_cut(self, source: int, target: int) -> bool:
        """Whether messages from one node to another are dropped."""
        return (source, target) in self._cut

    def delay(self, source: int, target: int) -> float:
        """Return the delay of the next message, in seconds."""
        conditions = self._timeline.conditions
        span = conditions.link.delay if conditions.link is not None else conditions.delay
        return self._timeline.between(span) + self._slow.get((source, target), 0.0)

    # --- connections --------------------------------------------------------------------------------------------

    def update_connections(self, node: Endpoint, addresses: dict[int, str]) -> None:
        """Open the missing connections from a node to `addresses`, and close all others."""
        for connection in self.connections_from(node.id):
            if connection.target not in addresses:
                connection.close_after_delivery()
        for target, address in addresses.items():
            if (node.id, target) not in self._connections:
                self._dial(node, target, address)

    def _dial(self, node: Endpoint, target: int, address: str) -> None:
        """Begin a handshake with whichever node has the address. It goes on in `_on_hello` and `_on_hello_reply`.

        A handshake that ends without a connection is not repeated here. The next `update_connections` dials again.
        """
        key = (node.id, node.incarnation, target)
        if key in self._dialling:
            return
        acceptor = next((each for each in self._nodes.values() if each.address == address), None)
        if acceptor is None or not acceptor.up or acceptor is node:
            return
        self._dialling.add(key)
        dial = _Dial(
            key=key,
            dialer=node,
            dialer_incarnation=node.incarnation,
            hello=node.replica.cluster.peers.hello(target=target),
            target=target,
            address=address,
            acceptor=acceptor,
            acceptor_incarnation=acceptor.incarnation,
        )
        self._timeline.at(self.delay(node.id, target), lambda: self._on_hello(dial))

    def _on_hello(self, dial: _Dial) -> None:
        """The dialer's hello reaches the acceptor, which checks it and replies."""
        dialer = dial.dialer
        acceptor = dial.acceptor
        has_acceptor_ended = not acceptor.up or acceptor.incarnation != dial.acceptor_incarnation
        if has_acceptor_ended or acceptor.paused or self._is_severed(dialer.id, acceptor.id):
            self._dialling.discard(dial.key)
            return
        refusal = check_hello(dial.hello, acceptor.replica.cluster.peers.local_identity())
        reply = acceptor.replica.cluster.peers.hello()
        if refusal is None:
            acceptor.enter(lambda: acceptor.replica.on_inbound_connected(dial.hello))
            acceptor.keep_connections()
        self._timeline.at(self.delay(acceptor.id, dialer.id), lambda: self._on_hello_reply(dial, reply, refusal))

    def _on_hello_reply(self, dial: _Dial, reply: Hello, acceptor_refusal: Refusal | None) -> None:
        """The acceptor's reply reaches the dialer, which checks it. The connection opens if neither side refuses."""
        dialer = dial.dialer
        target = dial.target
        self._dialling.discard(dial.key)
        has_dialer_ended = not dialer.up or dialer.incarnation != dial.dialer_incarnation
        if has_dialer_ended or self._is_severed(dialer.id, dial.acceptor.id):
            return
        if self.large_packets_lost:
            # A real node also opens a connection for data, whose hello is padded to fill a packet. So no handshake
            # succeeds on a path that drops full packets, and the nodes treat that path like a partition.
            data_hello = dialer.replica.cluster.peers.hello(ConnectionKind.DATA, target=target)
            if self.drop_if_large(dialer.id, target, Handshake(data_hello, lambda _: None, dialer=True).start()):
                return

        local = dialer.replica.cluster.peers.local_identity()
        refusal = acceptor_refusal or check_hello(reply, local, expected=target, dialed=dial.address)
        if refusal is None:
            self._open_connection(dial, reply)
            return
        error = error_from_refusal(refusal)
        if isinstance(error, OtherProcessConnected):
            return  # temporary; the next attempt may succeed
        # A replica that is told of `WipedNode` or `RemovedNode` takes itself for the wiped or removed node. So, as in
        # `node/peers.py`, the dialer's replica is not told if the dialer has found that fault in the acceptor.
        if acceptor_refusal is not None or not isinstance(error, WipedNode | RemovedNode):
            dialer.enter(lambda: dialer.replica.on_outbound_refused(target, error, dial.address))

    def _open_connection(self, dial: _Dial, reply: Hello) -> None:
        """Finish a handshake, and send the snapshot chunks that have waited for the connection."""
        dialer = dial.dialer
        connection = SimulatedConnection(
            self._timeline, self, dialer, dial.acceptor, dial.acceptor_incarnation, hello=dial.hello, reply=reply
        )
        self._connections[dialer.id, dial.target] = connection
        self._arriving.append(connection)
        dialer.enter(lambda: dialer.replica.on_outbound_connected(reply))
        connection.send(self._queued.pop((dialer.id, dial.target), []))

    def ask(self, node: Endpoint, address: str) -> None:
        """Deliver the question of a node that is looking for its cluster, and bring back the answer."""
        timeline, joining, incarnation = self._timeline, node.replica.cluster.joining, node.incarnation
        other = next((each for each in self._nodes.values() if each.address == address), None)
        question = joining.question()

        def finish(answer: Hello | None) -> None:
            if node.incarnation != incarnation:
                return
            if answer is None or other is None or self._is_severed(node.id, other.id):
                node.enter(lambda: joining.on_no_answer(address, "connection timed out"))
            else:
                node.enter(lambda: joining.on_answer(address, answer))

        def arrive() -> None:
            if other is None or not other.up or other.paused or self._is_severed(node.id, other.id):
                timeline.at(timeline.between(DETECTION_DELAY), lambda: finish(None))
                return
            answer = decode_hello(encode_hello(other.replica.cluster.joining.answer(question)))
            other.enter(lambda: other.replica.cluster.joining.on_question(question))
            timeline.at(self.delay(other.id, node.id), lambda: finish(answer))

        timeline.at(self.delay(node.id, other.id if other is not None else 0), arrive)

    def _is_severed(self, one: int, other: int) -> bool:
        return self.is_cut(one, other) or self.is_cut(other, one)

    def send(self, source: int, target: int, outputs: list[NodeMessage]) -> None:
        """Send messages from one node to another. Without a connection, only snapshot chunks are kept for later."""
        connection = self._connections.get((source, target))
        if connection is not None:
            connection.send(outputs)
            return
        chunks = [output for output in outputs if isinstance(output, SnapshotOffer | SnapshotChunk)]
        if chunks:
            self._queued.setdefault((source, target), []).extend(chunks)

    def connection(self, source: int, target: int) -> "SimulatedConnection | None":
        """Return the connection that one node uses to send to another, or None."""
        return self._connections.get((source, target))

    def connections_from(self, source: int) -> list["SimulatedConnection"]:
        """Return all connections that a node uses for sending."""
        return [connection for (one, _), connection in self._connections.items() if one == source]

    def forget(self, connection: "SimulatedConnection") -> None:
        """Remove a connection that is no longer used for sending."""
        self._connections.pop((connection.source, connection.target), None)

    def close_where(self, node: Endpoint, condition: Callable[[Hello], bool]) -> None:
        """Close a node's connections to and from nodes for which the condition is true."""
        for connection in list(self._arriving):
            if connection.target == node.id and condition(connection.hello):
                connection.close()
        for connection in self.connections_from(node.id):
            if condition(connection.welcome):
                connection.close()

    def on_connection_end(self, connection: "SimulatedConnection") -> None:
        """Remove a connection on which nothing more arrives."""
        self._arriving.remove(connection)

    def on_process_end(self, node: Endpoint, *, silent: bool) -> None:
        """Handle the end of a process. Its messages in flight still arrive, and its peers notice after some time."""
        for (source, target), connection in list(self._connections.items()):
            if source == node.id:
                self.forget(connection)
                if not silent:
                    connection.end()
            elif target == node.id:
                delay = self._timeline.between(CLOSE_DELAY) + self._slow.get((target, source), 0.0)
                self._timeline.at(delay, connection.close)
        for source, target in list(self._queued):
            if source == node.id:
                del self._queued[source, target]


class SimulatedConnection:
    """A connection on which one process sends to another."""

    def __init__(
        self,
        timeline: Timeline,
        network: Network,
        source: Endpoint,
        target: Endpoint,
        incarnation: int,
        *,
        hello: Hello,
        reply: Hello,
    ) -> None:
        self.source: int = source.id
        self.target: int = target.id
        self.hello = hello
        self.welcome = reply
        self._timeline = timeline
        self._network = network
        self._source, self._source_incarnation = source, source.incarnation
        self._target, self._target_incarnation = target, incarnation
        self._open = True
        self._closing = False
        self._last = 0.0  # arrival time of the latest message
        self._last_chunk = 0.0  # the same for snapshot chunks, which have their own connection
        self._blocked: set[bool] = set()  # the streams that wait behind a lost packet, by `is_data`
        self._link = Link()
        self._meter: TrafficMeter | None = None

    @property
    def unsent_bytes(self) -> int:
        """The bytes that do not fit the queue of a link with a bandwidth."""
        link = self._timeline.conditions.link
        return 0 if link is None else self._link.unsent_bytes(link, self._timeline.now)

    def send(self, outputs: list[NodeMessage]) -> None:
        """Send messages to the target."""
        if not outputs:
            return
        timeline = self._timeline
        conditions, network, rng = timeline.conditions, self._network, timeline.rng
        if conditions.breaks and rng.random() < conditions.breaks:
            self._break_soon()
            return
        source, target = self.source, self.target
        for output in outputs:
            tolerates_loss = isinstance(output, (Message, MemberStatus))
            if network.is_cut(source, target):
                if not tolerates_loss:
                    self._break_soon()
                continue
            copies = 1
            if tolerates_loss and rng.random() < conditions.loss:
                network.injected["message lost"] += 1
                continue
            if tolerates_loss and rng.random() < conditions.duplicate:
                network.injected["message repeated"] += 1
                copies = 2
            data = b"".join(encode_peer_frames([output]))
            if network.drop_if_large(source, target, data):
                self._blocked.add(is_data(output))
                timeline.at(UNACKNOWLEDGED_SECONDS, self.close)
            if self._blocked and is_data(output) in self._blocked:
                continue
            deliver = self._delivery(data, not isinstance(output, MemberStatus))
            for _ in range(copies):
                delay = network.delay(source, target)
                if conditions.link is not None:
                    self._carry(output, len(data), conditions.link, delay, deliver)
                elif tolerates_loss and rng.random() < conditions.reorder:
                    network.injected["message late"] += 1
                    timeline.at(delay * rng.randint(1, 20), deliver)
                elif isinstance(output, (SnapshotOffer, SnapshotChunk)):
                    self._last_chunk = max(self._last_chunk, timeline.now + delay)
                    timeline.at(self._last_chunk - timeline.now, deliver)
                else:
                    self._last = max(self._last, timeline.now + delay)
                    timeline.at(self._last - timeline.now, deliver)

    def _carry(
        self, output: NodeMessage, size: int, conditions: LinkConditions, delay: float, deliver: Callable[[], None]
    ) -> None:
        """Send a message over a link with a bandwidth."""
        timeline = self._timeline
        arrives_at = self._link.carry(size, conditions, now=timeline.now, delay=delay, is_data=is_data(output))
        self._last = max(self._last, arrives_at)
        if self._meter is None:
            self._meter = TrafficMeter()
            self._network.meters.append(self._meter)
        self._meter.count(output)
        timeline.at(arrives_at - timeline.now, deliver)

    def stall(self, seconds: float) -> None:
        """Delay everything sent from now on. With TCP, later data waits while a lost packet is sent again."""
        self._last = max(self._last, self._timeline.now + seconds)
        self._link.stall(self._timeline.now + seconds)

    def _delivery(self, data: bytes, is_traced: bool) -> Callable[[], None]:
        def deliver() -> None:
            node, timeline, source = self._target, self._timeline, self.source
            if not self._open or self._network.is_cut(source, node.id):
                return
            if node.incarnation != self._target_incarnation:
                if node.up:
                    self.close()  # the next incarnation does not know this connection
                return
            if self._source.incarnation != self._source_incarnation:
                self._network.injected["message outlived its sender"] += 1
            timeline.trace.note(timeline.now, node.id, f"from {source}", data, quiet=not is_traced)
            for frame_type, payload in FrameDecoder(MAX_FRAME_BYTES).feed(data):
                for message in decode_peer_frame(frame_type, memoryview(payload), sender=source, to=node.id):
                    node.receive(source, message)

        return deliver

    def _break_soon(self) -> None:
        if not self._closing:
            self._closing = True
            self._network.injected["connection broken"] += 1
            self._timeline.at(self._timeline.between(DETECTION_DELAY), self.close)

    def close(self) -> None:
        """Break the connection. Messages in flight are lost, and the source notices."""
        if not self._open:
            return
        self._stop_arriving()
        node = self._source
        if (
            node.up
            and node.incarnation == self._source_incarnation
            and self._network.connection(node.id, self.target) is self
        ):
            self._network.forget(self)
            node.enter(lambda: node.replica.on_outbound_disconnected(self.target))
            node.keep_connections()

    def _stop_arriving(self) -> None:
        self._open = False
        self._network.on_connection_end(self)
        node, peer, incarnation = self._target, self.source, self.hello.incarnation
        if node.up and node.incarnation == self._target_incarnation:
            node.enter(lambda: node.replica.on_inbound_disconnected(peer, incarnation))

    def end(self) -> None:
        """Close the connection at the source. The target notices after the last message has arrived."""
        timeline = self._timeline
        delay = timeline.between(CLOSE_DELAY) + self._network.delay(self.source, self.target)
        timeline.at(max(self._last, self._last_chunk, timeline.now) - timeline.now + delay, self._finish_delivery)

    def _finish_delivery(self) -> None:
        if self._open:
            self._stop_arriving()

    def close_after_delivery(self) -> None:
        """Stop sending and close the connection. Messages in flight still arrive."""
        self._network.forget(self)
        self.end()
