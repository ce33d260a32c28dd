"""A model of a cluster as clients see it: nodes that accept, forward, refuse, lose and stop, on an unreliable network.

It has sessions like the replicas, and records what was applied, so that tests can compare the outcomes of a
`ClientProtocol` with it. One seeded random generator decides everything, and time is simulated.
"""

import functools
import heapq
import random
from collections import Counter
from collections.abc import Callable

import msgspec

from octopii.client.core.endpoints import Connect, Disconnect, address_from_name
from octopii.client.core.inflight import SendRequests
from octopii.client.core.limits import ConnectionSettings
from octopii.client.core.protocol import Action, ClientLimits, ClientProtocol, FailedCall, FinishedCalls
from octopii.config import Config
from octopii.errors import RefusedError
from octopii.replica.cluster.peers import shared_settings
from octopii.version import CLUSTER_VERSION
from octopii.wire.entries import CommandBatch, CommandResult
from octopii.wire.handshake import SharedSettings
from octopii.wire.requests import (
    Done,
    Failure,
    FailureKind,
    LeaderHint,
    OpenSessionReply,
    OpenSessionRequest,
    Propose,
    ProposeReply,
    Query,
    QueryReply,
    Reply,
    Request,
)

NODE_CONFIG = Config(bind_addr="127.0.0.1:5001", data_dir="unused")
NODE_SETTINGS = shared_settings(NODE_CONFIG, CLUSTER_VERSION)
"""What a node with the default settings says in its handshake."""


class Faults:
    """The probability of each fault, per event, from 0 to 1."""

    def __init__(self, **chances: float) -> None:
        self.refuse = self.swallow = self.lose = self.break_link = self.no_dial = self.expire = self.slow = 0.0
        for name, chance in chances.items():
            assert hasattr(self, name), name
            setattr(self, name, chance)


class ModelCluster:
    """Nodes 1 to n at the addresses "n1" to "nn", and the events between them and one client."""

    def __init__(self, *, seed: int, nodes: int = 3) -> None:
        self.rng = random.Random(seed)
        self.faults = Faults()
        self.now = 0.0
        self.addresses = [f"n{number}" for number in range(1, nodes + 1)]
        self.leader = 1
        self.settings = NODE_SETTINGS
        """Settings of all nodes, as they say in their handshakes."""
        self.session_ttl_ns = int(NODE_CONFIG.session_ttl * 1e9)
        """The longest time without a call that the nodes grant a session."""
        self.frozen = ""
        """Address of a node under SIGSTOP: its kernel takes connections and bytes, and nobody reads them."""
        self.hangs = ""
        """Address of a node that takes requests and answers none, but speaks."""
        self.down: set[str] = set()
        """Addresses that refuse connections."""
        self.refusal: RefusedError | None = None
        """What every node says to a client in the handshake."""
        self.refusals: dict[str, RefusedError] = {}
        """What single nodes say."""
        self.applied: list[bytes] = []
        self.sent: list[tuple[str, Request]] = []
        self.outcomes: dict[int, object] = {}
        self.dials: Counter[str] = Counter()
        self.protocol: ClientProtocol
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._links: dict[str, int] = {}  # address -> life of the connection
        self._lives = 0
        self._sessions: dict[int, dict[int, list[CommandResult]]] = {}
        self._acked: dict[int, int] = {}
        self._highest: dict[int, int] = {}
        self._by_nonce: dict[bytes, int] = {}
        self._index = 0

    # --- time ---------------------------------------------------------------------------------------------------

    def at(self, delay: float, event: Callable[[], None]) -> None:
        """Schedule an event after `delay` seconds."""
        self._count += 1
        heapq.heappush(self._events, (self.now + delay, self._count, event))

    def run(self, until: float) -> None:
        """Advance the time, and wake the protocol when it has asked for it."""
        turns = 0
        while True:
            turns += 1
            assert turns < 200_000, "the machine and the cluster keep each other busy for ever"
            self.carry_out(self.protocol.poll(self.now))
            wake = self.protocol.next_wake(self.now)
            assert wake is None or wake > self.now or wake <= self.now < until
            due = min([until, *([self._events[0][0]] if self._events else []), *([wake] if wake is not None else [])])
            if due >= until:
                self.now = until
                return
            self.now = max(self.now, due)
            while self._events and self._events[0][0] <= self.now:
                self.handle_next_event()
            self.protocol.tick(self.now)

    def handle_next_event(self) -> None:
        """Advance the time to the next event, and let it happen."""
        time, _, event = heapq.heappop(self._events)
        self.now = max(self.now, time)
        event()

    def carry_out(self, actions: list[Action]) -> None:
        """Carry out the actions of the protocol."""
        for action in actions:
            if isinstance(action, SendRequests):
                for request in action.requests:
                    self._sent(action.address, request)
            elif isinstance(action, Connect):
                self.dials[action.address] += 1
                self.at(self._delay(), functools.partial(self._dialled, action.address))
            elif isinstance(action, Disconnect):
                self._links.pop(action.address, None)
            elif isinstance(action, FinishedCalls):
                for call_id, result in action.results:
                    assert call_id not in self.outcomes, "a call has one outcome"
                    self.outcomes[call_id] = result
            else:
                assert isinstance(action, FailedCall)
                assert action.call_id not in self.outcomes, "a call has one outcome"
                self.outcomes[action.call_id] = action.error

    def _delay(self) -> float:
        return self.rng.uniform(0.001, 0.02) * (200 if self._chance(self.faults.slow) else 1)

    def _chance(self, chance: float) -> bool:
        return self.rng.random() < chance

    # --- the network --------------------------------------------------------------------------------------------

    def _dialled(self, address: str) -> None:
        if address == self.frozen:
            return
        refusal = self.refusals.get(address, self.refusal)
        if refusal is not None or address in self.down or self._chance(self.faults.no_dial):
            self.protocol.disconnected(address, now=self.now, refusal=refusal)
            return
        self._lives += 1
        self._links[address] = self._lives
        self.protocol.connected(address, node_id=self.node_of(address), now=self.now, settings=self.settings)
        self.reply(address, LeaderHint(self.leader, self.address_of(self.leader)))

    def node_of(self, address: str) -> int:
        """Return the id of the node with this address."""
        return int(address_from_name(address)[1:])

    def address_of(self, node: int) -> str:
        """Return the address of a node. 0 means no node."""
        return f"n{node}" if node else ""

    def break_link(self, address: str, life: int | None = None) -> None:
        """Break the connection, or only that of one `life`. Everything in flight is lost."""
        if address in self._links and life in (None, self._links[address]):
            del self._links[address]
            self.protocol.disconnected(address, now=self.now)

    def reply(self, address: str, reply: Reply) -> None:
        """Send a reply to the client, unless the connection breaks before it arrives."""
        life = self._links.get(address)

        def arrive() -> None:
            if life is not None and self._links.get(address) == life and address != self.frozen:
                self.protocol.receive(address, reply, self.now)

        self.at(self._delay(), arrive)

    def _sent(self, address: str, request: Request) -> None:
        self.sent.append((address, request))
        life = self._links.get(address)
        assert life is not None, f"the machine wrote to {address} without a connection"
        if self._chance(self.faults.break_link):
            self.at(self._delay(), functools.partial(self.break_link, address, life))

        def arrive() -> None:
            if self._links.get(address) == life:
                self.serve(address, request)

        self.at(self._delay(), arrive)

    # --- a node -------------------------------------------------------------------------------------------------

    def serve(self, address: str, request: Request) -> None:
        """Handle a request on a node."""
        if address in (self.frozen, self.hangs):
            return
        if self._chance(self.faults.refuse) or not self.leader:
            kind = FailureKind.NO_LEADER
            if self.leader:
                kinds = [kind, kind, FailureKind.OVERLOADED, FailureKind.SHUTTING_DOWN, FailureKind.DISK_FULL]
                kind = self.rng.choice(kinds)
            hint = self.rng.choice([0, self.leader])
            address_hint = self.address_of(hint)
            self.reply(
                address,
                Failure(request_id=request.request_id, kind=kind, leader=hint, leader_address=address_hint),
            )
            return
        if self._chance(self.faults.swallow):
            return
        if self._chance(self.faults.lose):
            failure = Failure(request_id=request.request_id, kind=FailureKind.CONNECTION_LOST)
            self.reply(address, failure)
            if self._chance(0.5):
                return
        self.at(self._delay(), lambda: self._committed(address, request))

    def _committed(self, address: str, request: Request) -> None:
        self._index += 1
        if self._chance(self.faults.expire):
            self._sessions.clear()
            self._by_nonce.clear()
        if isinstance(request, OpenSessionRequest):
            session = self._by_nonce.setdefault(request.nonce, self._index)
            self._sessions.setdefault(session, {})
            self._acked.setdefault(session, 0)
            self._highest.setdefault(session, 0)
            ttl_ns = min(request.ttl_ns or self.session_ttl_ns, self.session_ttl_ns)
            self.reply(address, OpenSessionReply(request.request_id, session, ttl_ns))
        elif isinstance(request, Propose):
            self.reply(address, self._apply(request.request_id, request.batch))
        elif isinstance(request, Query):
            self.reply(address, QueryReply(request.request_id, [b"answer"] * len(request.commands)))
        else:
            self.reply(address, Done(request.request_id, self._index))

    def _apply(self, request_id: int, group: CommandBatch) -> Reply:
        session = self._sessions.get(group.session)
        if session is None:
            return Failure(request_id=request_id, kind=FailureKind.SESSION_EXPIRED)
        if group.base_sequence in session:
            assert len(session[group.base_sequence]) == len(group.commands), "a retried group keeps its length"
            return ProposeReply(request_id, session[group.base_sequence])
        acked = self._acked[group.session] = max(self._acked[group.session], group.acked)
        for first in [first for first, results in session.items() if first + len(results) <= acked]:
            del session[first]
        if group.base_sequence < acked and group.base_sequence < self._highest[group.session]:
            return Failure(request_id=request_id, kind=FailureKind.OUTCOME_UNKNOWN)
        self._highest[group.session] = max(self._highest[group.session], group.base_sequence + len(group.commands))
        self.applied += group.commands
        results: list[CommandResult] = [b"ok:" + command for command in group.commands]
        session[group.base_sequence] = results
        return ProposeReply(request_id, results)


class Silent(ModelCluster):
    """A cluster whose nodes send only the replies of the test."""

    silent = True
    refuse_sessions: FailureKind | None = None

    def serve(self, address: str, request: Request) -> None:
        if isinstance(request, OpenSessionRequest) and self.refuse_sessions is not None:
            self.reply(address, Failure(request_id=request.request_id, kind=self.refuse_sessions, text="no session"))
            return
        if not self.silent or isinstance(request, OpenSessionRequest):
            super().serve(address, request)

    def fail(self, kind: FailureKind, *, leader: int = 0, **info: str) -> None:
        """Reply to the last request with a failure."""
        address, request = self.sent[-1]
        hint = self.address_of(leader)
        self.reply(
            address,
            Failure(request_id=request.request_id, kind=kind, leader=leader, leader_address=hint, **info),  # type: ignore[arg-type]
        )

    def last(self) -> Propose:
        """Return the last request, which must be a proposal."""
        request = self.sent[-1][1]
        assert isinstance(request, Propose)
        return request


LIMITS = ClientLimits(request_timeout=1.0, session_ttl=100.0, connection=ConnectionSettings(connect_timeout=0.5))


def cluster(
    *, limits: ClientLimits = LIMITS, seed: int = 1, nodes: int = 3, addresses: list[str] | None = None
) -> ModelCluster:
    model = ModelCluster(seed=seed, nodes=nodes)
    model.protocol = ClientProtocol(addresses or model.addresses, rng=random.Random(seed), limits=limits)
    return model


def silent(*, limits: ClientLimits = LIMITS, nodes: int = 3) -> Silent:
    model = Silent(seed=1, nodes=nodes)
    model.protocol = ClientProtocol(model.addresses, rng=random.Random(1), limits=limits)
    return model


def proposals(model: ModelCluster) -> list[Propose]:
    return [request for _, request in model.sent if isinstance(request, Propose)]


def node_settings(**changes: float) -> SharedSettings:
    """Return the default settings of nodes, with these changes."""
    return msgspec.structs.replace(NODE_SETTINGS, **changes)
