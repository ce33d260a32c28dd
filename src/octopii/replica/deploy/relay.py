"""Passes the calls that reach a standby on to an active member, and their replies back.

Each connection of a client gets a *tunnel* to one member, which serves it like a client of its own: with the same
request ids, principal and subscriptions. The standby has checked the role. When that member is lost or no longer
active, the calls in the tunnel fail as after a lost connection, and their clients repeat them.
"""

import math
from collections.abc import Callable, Iterator, Set

import msgspec

from octopii.replica.core.actions import Origin, RelayedOrigin
from octopii.replica.core.local_node import Connections, LocalNode
from octopii.wire import requests
from octopii.wire.peer_messages import RelayedReply, RelayedRequest, TunnelState
from octopii.wire.requests import Failure, FailureKind, Reply, Request, SubscriptionEnded
from octopii.wire.subscriptions import AcknowledgeEvents, Event, Observe, Unsubscribe, Watch

NEEDS_STATE = (
    requests.Propose
    | requests.ProposeMinVersion
    | requests.ProposeConditional
    | requests.OpenSessionRequest
    | requests.CloseSessionRequest
    | requests.Query
    | requests.ReadIndex
    | requests.ForceSnapshot
    | requests.FetchSnapshot
    | Observe
    | Watch
    | Unsubscribe
    | AcknowledgeEvents
)
"""The requests that a standby passes on. It serves the others itself, or forwards them to the leader."""

MAX_TUNNEL_REQUESTS = 100_000
"""Maximum open requests and subscriptions of one tunnel. The member that serves them has lower limits, so only lost
replies add up to this many. The tunnel is then replaced."""

MAX_UNSENT_BYTES = 4 << 20
"""Bytes that wait for a standby from which its clients get no further large results."""


class Tunnel(msgspec.Struct):
    """The way from a client to `member`. `open` tells for each request without a last reply whether it subscribes."""

    number: int
    origin: Origin
    member: int
    open: dict[int, bool] = {}
    is_full: bool = False
    query_ran_at: float = -math.inf
    """When the member has last said that a query of this client is running."""


class CallRelay:
    """The standby's side of the tunnels."""

    def __init__(self, node: LocalNode, numbers: Iterator[int]) -> None:
        self._node = node
        self._numbers = numbers
        self._by_origin: dict[Origin, Tunnel] = {}
        self._by_number: dict[int, Tunnel] = {}
        self._members: Set[int] = frozenset()
        self._preferred: Set[int] = frozenset()

    def use(self, members: Set[int], *, sick: Set[int] = frozenset()) -> None:
        """These members answer now. Close the tunnels to others. The `sick` ones are used only if no other answers."""
        self._preferred = members - sick or members
        if members != self._members:
            self._members = members
            for tunnel in [each for each in self._by_origin.values() if each.member not in members]:
                self._close(tunnel)

    def has_tunnel(self, number: int) -> bool:
        """Whether this tunnel is open."""
        return number in self._by_number

    def is_open(self, origin: Origin, request_id: int) -> bool:
        """Whether another member serves this request."""
        return origin in self._by_origin and request_id in self._by_origin[origin].open

    def pass_on(self, origin: Origin, request: Request, principal: str) -> bool:
        """Send a request to an active member; False if there is none."""
        tunnel = self._by_origin.get(origin)
        if tunnel is not None and len(tunnel.open) >= MAX_TUNNEL_REQUESTS:
            self._close(tunnel)
            tunnel = None
        if tunnel is None:
            if not self._members:
                return False
            leader = self._node.leadership.leader
            tunnel = Tunnel(next(self._numbers), origin, leader if leader in self._preferred else min(self._preferred))
            self._by_origin[origin] = self._by_number[tunnel.number] = tunnel
        if isinstance(request, Unsubscribe):
            tunnel.open.pop(request.request_id, None)
        elif not isinstance(request, AcknowledgeEvents):
            tunnel.open[request.request_id] = isinstance(request, Observe | Watch)
        self._node.outbox.send(tunnel.member, RelayedRequest(tunnel.number, principal, request))
        return True

    def handle_reply(self, peer: int, message: RelayedReply) -> None:
        """Pass a reply on to its client."""
        tunnel, reply = self._by_number.get(message.tunnel), message.reply
        if tunnel is None or tunnel.member != peer:
            self._node.outbox.send(peer, TunnelState(message.tunnel, is_closed=True))
            return
        if not isinstance(reply, requests.Unrequested) and _is_last(reply):
            tunnel.open.pop(reply.request_id, None)
        elif isinstance(reply, requests.QueryReply):
            tunnel.query_ran_at = self._node.clock.now
        self._node.outbox.reply(tunnel.origin, reply)
        self._report_room(tunnel)

    def tick(self) -> None:
        """Tell the members which clients have read their results, and which have left. Leave sick members."""
        recently = self._node.clock.now - self._node.config.election_timeout
        for tunnel in list(self._by_origin.values()):
            # A long query would begin again, and make the next member look sick.
            moves = tunnel.member not in self._preferred and tunnel.query_ran_at < recently
            if moves or self._node.connections.has_left(tunnel.origin):
                self._close(tunnel)
            elif tunnel.is_full:
                self._report_room(tunnel)

    def _report_room(self, tunnel: Tunnel) -> None:
        is_full = self._node.connections.is_full(tunnel.origin)
        if is_full != tunnel.is_full:
            tunnel.is_full = is_full
            self._node.outbox.send(tunnel.member, TunnelState(tunnel.number, is_full=is_full))

    def _close(self, tunnel: Tunnel) -> None:
        node = self._node
        del self._by_origin[tunnel.origin], self._by_number[tunnel.number]
        node.outbox.send(tunnel.member, TunnelState(tunnel.number, is_closed=True))
        text = f"node {node.config.node_id} no longer passes calls on to node {tunnel.member}"
        for request_id, subscribes in tunnel.open.items():
            lost = Failure(request_id=request_id, kind=FailureKind.CONNECTION_LOST, text=text)
            node.outbox.reply(tunnel.origin, SubscriptionEnded(request_id, lost) if subscribes else lost)


def _is_last(reply: Reply) -> bool:
    if isinstance(reply, requests.ProposeReply | requests.QueryReply):
        return not reply.more
    return not isinstance(reply, Event | requests.Throttled)


class RelayedClients:
    """The other side: the clients that reach this node through standbys."""

    def __init__(self, connections: Connections, on_left: Callable[[Origin], None]) -> None:
        self._direct = connections
        self._on_left = on_left
        self._is_full: dict[RelayedOrigin, bool] = {}  # of the open tunnels

    @property
    def connections(self) -> Connections:
        """The connections of the driver, together with the tunnels."""
        return msgspec.structs.replace(self._direct, is_full=self._has_no_room, has_left=self._has_left)

    def _has_no_room(self, origin: Origin) -> bool:
        if not isinstance(origin, RelayedOrigin):
            return self._direct.is_full(origin)
        return self._is_full.get(origin, True) or self._direct.unsent_bytes().get(origin.peer, 0) > MAX_UNSENT_BYTES

    def _has_left(self, origin: Origin) -> bool:
        return origin not in self._is_full if isinstance(origin, RelayedOrigin) else self._direct.has_left(origin)

    def origin_of(self, peer: int, message: RelayedRequest) -> RelayedOrigin:
        """Return the client of a request. Its first one opens the tunnel."""
        origin = RelayedOrigin(peer, message.tunnel)
        self._is_full.setdefault(origin, False)
        return origin

    def handle_state(self, peer: int, message: TunnelState) -> None:
        """A standby says whether its client reads, or has left."""
        origin = RelayedOrigin(peer, message.tunnel)
        if origin in self._is_full and message.is_closed:
            self._remove(origin)
        elif origin in self._is_full:
            self._is_full[origin] = message.is_full

    def on_peer_disconnected(self, peer: int) -> None:
        """Close the tunnels of a standby."""
        for origin in [each for each in self._is_full if each.peer == peer]:
            self._remove(origin)

    def _remove(self, origin: RelayedOrigin) -> None:
        del self._is_full[origin]
        self._on_left(origin)
