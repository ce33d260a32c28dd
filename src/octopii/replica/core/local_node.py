"""What all parts of a replica share."""

import math
import random
from collections.abc import Callable

import msgspec

from octopii.config import Config
from octopii.errors import OctopiiError
from octopii.raft import RaftConfig, RawNode
from octopii.replica.core.actions import ActionQueue, Origin
from octopii.replica.core.agreement import Agreement
from octopii.replica.core.availability import Availability, Leadership
from octopii.replica.core.node_logger import NodeLogger
from octopii.replica.core.statistics import Statistics
from octopii.replica.disk.data_directory import DataDirectory
from octopii.wire.peer_messages import CodeStatus
from octopii.wire.requests import TimedRequest

REPLY_MARGIN = 0.9
"""Fraction of a caller's timeout after which the node replies that it has expired, while the caller still waits."""

MAX_STALLS = 32
"""Stalls of the process that its clock remembers. Older ones count as time in which it ran."""


class LocalClock(msgspec.Struct):
    """The time on this host, as the driver last reported it.

    `now` is in monotonic seconds. `utc_ahead` is by how many nanoseconds the wall clock (UTC) was ahead of it at the
    last tick.

    A gap of more than `max_tick_gap` seconds between two ticks is a *stall*: the process was stopped or blocked. What
    seems to have taken long across a stall says nothing about network, disk or state machine.
    """

    now: float
    utc_ahead: int
    max_tick_gap: float = math.inf
    _ticked_at: float = math.inf
    _stalls: list[tuple[float, float]] = []  # beginning and end

    def tick(self, now: float, utc: int) -> None:
        """Set both clocks."""
        if now - self._ticked_at > self.max_tick_gap:
            self._stalls = [*self._stalls[1 - MAX_STALLS :], (self._ticked_at, now)]
        self.now = self._ticked_at = now
        self.utc_ahead = utc - int(now * 1e9)

    def stalled_since(self, moment: float) -> float:
        """Seconds of stalls after a monotonic time, including one that no tick has ended yet."""
        stalls = self._stalls
        if self.now - self._ticked_at > self.max_tick_gap:
            stalls = [*stalls, (self._ticked_at, self.now)]
        if not stalls or stalls[-1][1] <= moment:
            return 0.0
        return sum(end - max(began, moment) for began, end in stalls if end > moment)

    def running_since(self, moment: float) -> float:
        """Seconds after a monotonic time, without stalls."""
        return self.now - moment - self.stalled_since(moment)

    @property
    def utc(self) -> int:
        """The wall clock in UTC nanoseconds."""
        return self.utc_ahead + int(self.now * 1e9)

    def set_utc(self, utc: int) -> None:
        """Set the wall clock."""
        self.utc_ahead = utc - int(self.now * 1e9)


class Connections(msgspec.Struct, kw_only=True):
    """What a replica asks its driver, which has the connections."""

    is_full: Callable[[Origin], bool]
    """Whether a client has to read results before it gets more."""
    has_left: Callable[[Origin], bool]
    """Whether the connection of a client has ended."""
    unsent_bytes: Callable[[], dict[int, int]]
    """The bytes that wait for each peer."""
    count: Callable[[], dict[str, int]]
    """The number of connections by kind."""
    certificate_warning: Callable[[], str]
    """What an operator has to do about the node's certificate; empty if nothing."""
    client_certificate_warning: Callable[[], str] = str
    """Which connected clients need a renewed certificate; empty if none."""
    clients: Callable[[], tuple[int, int]] = lambda: (0, 0)
    """The number of connected clients, and how many are admitted."""
    keeps_local_order: Callable[[], bool] = lambda: True
    """Whether the calls of this process may rely on their order."""


class LocalNode(msgspec.Struct, frozen=True):
    """This node, as its parts see it. They read the state here, and write to the outbox, the Raft core and the disk."""

    config: Config
    clock: LocalClock
    outbox: ActionQueue
    leadership: Leadership
    availability: Availability
    raft: RawNode
    directory: DataDirectory
    logger: NodeLogger
    connections: Connections
    connected: set[int] = msgspec.field(default_factory=set)
    """The nodes that this node can send to."""
    incarnations: dict[int, bytes] = msgspec.field(default_factory=dict)
    """By peer, the process whose messages this node accepts."""
    programs: dict[int, CodeStatus] = msgspec.field(default_factory=dict)
    """Which code this node runs, and what the others have last reported."""
    hash_seeds: dict[int, int] = msgspec.field(default_factory=dict)
    """Fingerprints of Python's hash seed, by node; 0 if unknown. The driver enters that of this node."""
    diverged: dict[int, str] = msgspec.field(default_factory=dict)
    """By member, how its state differs from the others. Only the `DivergenceDetector` and `Resync` write this."""
    agreement: Agreement = msgspec.field(default_factory=Agreement)
    statistics: Statistics = msgspec.field(default_factory=Statistics)

    def connected_programs(self) -> dict[int, CodeStatus]:
        """The code of this node and the connected ones, by ascending id. Only members count."""
        present = (self.connected | {self.config.node_id}) & self.directory.membership.members.by_id.keys()
        return {member: self.programs[member] for member in sorted(present & self.programs.keys())}

    def refuse(self, origin: Origin, request_id: int, error: OctopiiError) -> None:
        """Reply to a request with an error, and with the leader's address as a hint."""
        self.outbox.reply(origin, self.leadership.failure(error, request_id))

    def deadline(self, request: TimedRequest) -> float:
        """When to stop working on a request that has just arrived, in monotonic seconds."""
        timeout = request.timeout_ns / 1e9 if request.timeout_ns else self.config.call_timeout
        return self.clock.now + timeout * REPLY_MARGIN


def raft_config(
    config: Config, rng: random.Random, *, applied: int, committed: int = 0, membership_index: int = 0
) -> RaftConfig:
    """The settings of the Raft core. `applied` is the index of the newest snapshot."""
    return RaftConfig(
        id=config.node_id,
        election_ticks=config.election_ticks,
        heartbeat_ticks=config.heartbeat_ticks,
        tick_seconds=config.tick_interval,
        rng=rng,
        applied=applied,
        committed=committed,
        membership_index=membership_index,
        pre_vote=True,
        check_quorum=True,
        defer_empty_appends=True,
        max_message_bytes=config.max_append_bytes,
        max_inflight_messages=config.max_inflight_appends,
        max_inflight_bytes=config.max_inflight_bytes,
        max_uncommitted_bytes=config.max_uncommitted_bytes,
        lease_drift=config.lease_drift_max,
    )
