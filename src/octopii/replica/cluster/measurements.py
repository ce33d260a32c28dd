"""What a node measures of its peers: round-trip times, queues, syncs, and how long a connection has been missing.

**Round-trip time.** Each `MemberStatus` carries the time of its sender's clock. The receiver returns it in its own next
status, moved on by the time in between, so that only the way there and back counts (as the "ack delay" of QUIC does):

    node 1, at 10.00 s   sent_at = 10.00                    ->
                                                                 node 2, 0.20 s later
    node 1, at 10.25 s                                      <-   echo = 10.20
    The round trip took 10.25 - 10.20 = 0.05 s.

Status messages wait behind what is queued on the way, but not behind data on this host. So the result includes what
heartbeats and votes have to wait for. A status that may have waited for a stalled process counts for neither side.
"""

import math
from typing import Final

import msgspec

from octopii.replica.core.local_node import LocalNode
from octopii.wire.peer_messages import MemberStatus

SMOOTHING = 1 / 8
"""Weight of a new round-trip time in the average, as in TCP (RFC 6298)."""


class PeerMeasurements(msgspec.Struct):
    """The measurements of one peer. Times are in seconds; those of events are of this node's monotonic clock."""

    changed_at: float
    """When the connection to the peer was opened or lost."""
    heard_at: float = -math.inf
    """When the peer's newest status arrived."""
    its_clock: int = 0
    """`sent_at` of that status; 0 if there was none."""
    round_trip_seconds: float | None = None
    sync_seconds: float | None = None
    """The longest recent sync of the peer's log."""
    unsent_bytes: int = 0
    """Bytes for the peer that the operating system has not accepted yet."""
    unsent_since: float = math.inf
    """Since when there have always been some; infinite if there are none."""


class PeerMeasurementTable:
    """The measurements of all peers that were connected, or should be."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._started_at: Final = node.clock.now
        self._peers: dict[int, PeerMeasurements] = {}
        self.longest_round_trip: float = 0.0
        """Since the health monitor has last taken it."""

    def find(self, peer: int) -> PeerMeasurements:
        """Return what is known about a peer. A new one counts as disconnected since the start of this node."""
        return self._peers.get(peer) or PeerMeasurements(changed_at=self._started_at)

    def on_connection_change(self, peer: int) -> None:
        """The connection to a peer was opened or lost. Nothing that was measured before has to be true any longer."""
        self._peers[peer] = PeerMeasurements(changed_at=self._node.clock.now)

    def forget(self, peer: int) -> None:
        """Remove a peer."""
        self._peers.pop(peer, None)

    def on_status(self, peer: int, status: MemberStatus) -> None:
        """A peer's status has arrived."""
        measured, now = self._peers.get(peer), self._node.clock.now
        if measured is None:
            return  # it is connected to this node, but this node not to it, so there will be no reply
        measured.heard_at, measured.its_clock = now, status.sent_at
        timeout = self._node.config.election_timeout
        measured.sync_seconds = status.sync_ns / 1e9
        seconds = now - status.echo / 1e9
        if self._node.clock.stalled_since(status.echo / 1e9 if status.echo else now - timeout):
            measured.its_clock = 0
        elif status.echo and seconds >= 0:  # the clock may be another one after a restart of the host
            last = measured.round_trip_seconds
            measured.round_trip_seconds = seconds if last is None else last + SMOOTHING * (seconds - last)
            self.longest_round_trip = max(self.longest_round_trip, seconds)

    def address_status(self, peer: int, status: MemberStatus) -> MemberStatus:
        """Return a status with the times that the peer needs to measure its round trip."""
        measured, now = self.find(peer), self._node.clock.now
        echo = measured.its_clock + int((now - measured.heard_at) * 1e9) if measured.its_clock else 0
        return msgspec.structs.replace(status, sent_at=int(now * 1e9), echo=echo % (1 << 63))  # a peer may lie

    def read_queues(self) -> None:
        """Note what waits for each peer."""
        now = self._node.clock.now
        for peer, size in self._node.connections.unsent_bytes().items():
            measured = self._peers.get(peer)
            if measured is not None:
                measured.unsent_bytes = size
                measured.unsent_since = min(measured.unsent_since, now) if size else math.inf
