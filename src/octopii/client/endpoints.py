"""Chooses the node that a client talks to, and tracks the requests that are in flight.

`EndpointSelector` decides which address the client dials, uses and leaves, and how long it waits in between. A client
uses one node at a time. Every node accepts every call, but the leader is best, because it need not forward them:

    no connection   Dial the known addresses in turn, starting at a random one. The delay doubles after each round of
                    failures and has jitter, so that a recovering cluster is not hit by all clients at once.
    leader hint     Dial the leader, and keep using the current node until the leader has accepted the connection. So a
                    leader address that this client cannot reach costs only one dial now and then.
    refusals        Wait. After some refusals in a row try the next address: the node may be partitioned.
    no reply        The node is alive but one request has no reply, for example because `apply` hangs. Dial the other
                    nodes in turn, and switch to the first that accepts the connection.
    after a switch  Close the old connection once nothing is in flight on it.

After a failure or a switch, an address is avoided for a while: the client ignores hints to it, and dials it only if all
other addresses are avoided as well.

`InflightRequests` sends requests to the node in use, and detects when no reply will arrive. It knows requests only by
number. If the connection breaks, stays silent, or one reply is overdue, it returns the lost requests to
`ClientProtocol`, which decides what to do with them.

Neither class does I/O or reads a clock. The caller executes `actions`, reports the outcome, and passes the time in.
"""

import enum
import math
import random
from collections.abc import Collection, Sequence
from itertools import starmap
from typing import Final, TypeAlias

import msgspec

from octopii.client.limits import ConnectionSettings
from octopii.client.session import PendingSend, too_large
from octopii.client.subscriptions import ACKNOWLEDGE_BYTES, PendingSubscription, PendingWatch
from octopii.errors import ConfigError, RefusedError, WrongCluster
from octopii.wire.handshake import SharedSettings
from octopii.wire.requests import Failure, LeaderHint, ProposeReply, QueryReply, Reply, Request, SubscriptionEnded
from octopii.wire.subscriptions import AcknowledgeEvents, Event, MemberAddresses, SubscriptionsAlive, Unsubscribe

MAX_DISCOVERED_ADDRESSES = 16
"""Maximum number of discovered leader addresses, beside the configured ones."""

REFUSALS_BEFORE_MOVING = 3
"""Refusals in a row, without a leader hint, after which the client tries another node."""

REFUSALS_BEFORE_GIVING_UP = 3
"""Refused handshakes in a row, from each configured address, after which calls fail.

One is not enough, because a node that is shutting down may refuse a connection in the same way.
"""

MAX_DOUBLINGS = 16

_Pushed: TypeAlias = LeaderHint | Event | SubscriptionEnded | MemberAddresses | SubscriptionsAlive
_Results: TypeAlias = ProposeReply | QueryReply

HEARTBEATS_OF_SILENCE = 4
"""Heartbeat intervals that a node may at least be silent. With long intervals, it seldom sends signs of life."""


class Connect(msgspec.Struct, frozen=True, gc=False):
    """Dial this address and do the handshake; then call `connected` or `disconnected`."""

    address: str


class Disconnect(msgspec.Struct, frozen=True, gc=False):
    """Close the connection to this address, or stop dialling it. No further report is needed."""

    address: str


ConnectionAction: TypeAlias = Connect | Disconnect


class _State(enum.Enum):
    DIALLING = "dialling"
    UP = "up"
    DRAINING = "draining"


class _Endpoint(msgspec.Struct, eq=False):
    address: str
    state: _State
    since: float
    node_id: int = 0
    connect_seconds: float = 0.0


class EndpointSelector:
    """The connections of a client; see the module's docstring. At most three: in use, being dialled, and draining."""

    def __init__(self, addresses: Sequence[str], *, rng: random.Random, settings: ConnectionSettings) -> None:
        """Start without a connection; raises `ConfigError` if there is no address."""
        self._configured = list(dict.fromkeys(addresses))
        if not self._configured:
            raise ConfigError("a client needs the address of at least one node", field="addresses")
        self._rng = rng
        self._settings = settings
        self._discovered: dict[str, None] = {}
        self._next_endpoint = rng.randrange(len(self._configured))
        self._endpoints: dict[str, _Endpoint] = {}
        self._connecting: _Endpoint | None = None
        self._avoided: dict[str, float] = {}
        self._failures = 0
        self._refusals = 0
        self._refused: dict[str, tuple[RefusedError, int]] = {}  # configured address -> last refusal, count in a row
        self._next_move = 0.0
        self._untried_count = 0  # addresses left to try while the node in use does not reply
        self._dialled_in_vain: set[str] = set()  # configured addresses that failed since the last connection
        self.members: list[str] = []
        """The addresses of all members, as far as a node has sent them."""
        self.unreachable: dict[str, str] = {}
        self.current: str | None = None
        self.backoff_until: float = 0.0
        self.actions: list[ConnectionAction] = []

    # --- queries and commands of the protocol -------------------------------------------------------------------

    @property
    def refusal(self) -> RefusedError | None:
        """The refusal to report, if every configured address refused the client's last connection."""
        if not self._refused.keys() >= set(self._configured):
            return None
        error, _ = next(reversed(self._refused.values()))
        return type(error)(str(error))

    @property
    def replaced(self) -> WrongCluster | None:
        """The refusal of a new cluster at one of the addresses, if no other address has a node of the old one."""
        found = [error for error, times in self._refused.values() if times >= REFUSALS_BEFORE_GIVING_UP]
        replaced = [error for error in found if isinstance(error, WrongCluster)]
        return WrongCluster(str(replaced[-1])) if replaced and self.tried_all else None

    @property
    def is_exhausted(self) -> bool:
        """Whether there is no connection, and no reason to wait for one."""
        refused = [self._refused.get(address, (None, 0))[1] for address in self._configured]
        turned_away = min(refused) >= REFUSALS_BEFORE_GIVING_UP
        all_failed = self.unreachable.keys() >= set(self._configured)
        return self.current is None and (turned_away or (not self._settings.retry_unreachable and all_failed))

    @property
    def dialled(self) -> list[str]:
        """The address that is being dialled, as a list of at most one."""
        return [] if self._connecting is None else [self._connecting.address]

    @property
    def tried_all(self) -> bool:
        """Whether there is no connection, and every configured address has failed since the last one."""
        return self.current is None and self._dialled_in_vain >= set(self._configured)

    def connect_seconds(self, address: str) -> float:
        """How long it took to connect to an address: at least two round trips."""
        endpoint = self._endpoints.get(address)
        return 0.0 if endpoint is None else endpoint.connect_seconds

    def ready(self, now: float) -> bool:
        """Whether the client may send requests to `current` now."""
        return self.current is not None and now >= self.backoff_until

    def maybe_connect(self, now: float) -> None:
        """Dial the next address, unless a connection exists, is being dialled, or has to wait."""
        if self.current is None and self._connecting is None and now >= self.backoff_until:
            self._connect(self._next_address(), now)

    @property
    def is_trying_others(self) -> bool:
        """Whether the client is dialling other nodes because the node in use has not replied to a request."""
        return self._untried_count > 0 and self.current is not None

    def try_other_nodes(self, now: float) -> None:
        """Dial the other nodes until one accepts: the node in use has not replied to a request."""
        if self.current is None or self.is_trying_others or not self._settings.follow_leader:
            return
        self._avoided[self.current] = now + self._settings.avoid_seconds  # it may still lead, so hints will point to it
        self._untried_count = len(self._known) - 1
        if self.is_trying_others and self._connecting is None:
            self._connect(self._next_address(), now)

    def on_success(self) -> None:
        """Reset the failure counters: a request got its reply."""
        self._failures = 0
        self._refusals = 0

    def on_refusal(self, now: float, *, try_other_node: bool) -> None:
        """Handle a temporary refusal of a request: wait before the next one.

        Also dial another node if `try_other_node` is true, or after several refusals in a row.
        """
        self._refusals += 1
        self._back_off(self._refusals - 1, now)
        if (try_other_node or self._refusals % REFUSALS_BEFORE_MOVING == 0) and self._connecting is None:
            self._connect(self._next_address(), now)

    def on_leader_hint(self, leader: int, address: str, now: float) -> None:
        """Handle a leader hint: stay if this node leads, otherwise dial the leader. Stop waiting if the node leads."""
        if not leader:
            return
        endpoint = self._endpoints.get(self.current) if self.current is not None else None
        if endpoint is not None and (
            endpoint.node_id == leader or endpoint.address == address or not self._settings.follow_leader
        ):
            self.backoff_until = now
            return
        if not address or self._avoided.get(address, 0.0) > now or self._connecting is not None:
            return
        if now < self._next_move:
            return
        self._next_move = now + self._settings.reconnect_delay_min  # two nodes may each take the other for the leader
        self._add_discovered(address)
        self._connect(address, now)

    def abandon(self, address: str, now: float) -> None:
        """Close a silent connection, and ignore hints to its address for a while."""
        if address in self._endpoints:
            self.actions.append(Disconnect(address))
            self.on_disconnected(address, now, reason="no reply")
            self._avoided[address] = now + self._settings.avoid_seconds

    @property
    def draining(self) -> bool:
        """Whether there are connections that the client has switched away from."""
        return len(self._endpoints) > 1 and any(
            endpoint.state is _State.DRAINING for endpoint in self._endpoints.values()
        )

    def close_drained(self, busy: Collection[str]) -> list[str]:
        """Close the draining connections that have nothing in flight; return their addresses."""
        drained = [endpoint.address for endpoint in self._endpoints.values() if endpoint.state is _State.DRAINING]
        idle = [address for address in drained if address not in busy]
        for address in idle:
            del self._endpoints[address]
            self.actions.append(Disconnect(address))
        return idle

    def close(self) -> None:
        """Close all connections."""
        self.actions += [Disconnect(address) for address in self._endpoints]
        self._endpoints.clear()
        self._connecting = None
        self.current = None

    def next_wake(self, now: float, *, wanted: bool) -> float:
        """Return the next time at which there is work, or infinity. `wanted`: whether there is anything to send."""
        wake = math.inf
        if self._connecting is not None:
            wake = self._connecting.since + self._settings.connect_timeout
        if wanted and self.backoff_until > now and (self.current is not None or self._connecting is None):
            wake = min(wake, self.backoff_until)
        return wake

    # --- events -------------------------------------------------------------------------------------------------

    def on_connected(self, address: str, node_id: int, now: float) -> None:
        """Handle a finished handshake with node `node_id`: use this connection from now on."""
        endpoint = self._endpoints.get(address)
        if endpoint is None or endpoint is not self._connecting:
            return
        self._connecting = None
        self._avoided.pop(address, None)
        self.unreachable.pop(address, None)
        self._refused.clear()
        self._dialled_in_vain.clear()
        endpoint.node_id = node_id
        endpoint.connect_seconds = now - endpoint.since
        self._use(endpoint, now)

    def on_disconnected(
        self, address: str, now: float, *, reason: str = "the connection broke", refusal: RefusedError | None = None
    ) -> None:
        """Handle a connection that broke, could not be opened, or was refused by the node."""
        endpoint = self._endpoints.pop(address, None)
        if endpoint is None:
            return
        self.unreachable[address] = reason
        if len(self.unreachable) > len(self._configured) + MAX_DISCOVERED_ADDRESSES:
            del self.unreachable[next(iter(self.unreachable))]
        _, times = self._refused.pop(address, (None, 0))
        if refusal is not None and address in self._configured:
            self._refused[address] = refusal, times + 1
        if endpoint is self._connecting:
            self._connecting = None
            self._avoided[address] = now + self._settings.avoid_seconds
            if address in self._configured:
                self._dialled_in_vain.add(address)
        if self.current == address:
            self._dialled_in_vain.clear()  # those may have failed long ago
            self.current = None
            self._untried_count = 0
        if self.is_trying_others and self._connecting is None:
            self._untried_count -= 1
            if self.is_trying_others:
                self._connect(self._next_address(), now)
        if self.current is None and self._connecting is None:
            self._failures += 1
            self._back_off((self._failures - 1) // len(self._configured), now)

    def tick(self, now: float) -> None:
        """Give up an address that takes too long to connect, and stop avoiding addresses whose time is over."""
        if self._connecting is not None and now >= self._connecting.since + self._settings.connect_timeout:
            self.abandon(self._connecting.address, now)
        for address in [address for address, until in self._avoided.items() if until <= now]:
            del self._avoided[address]

    # --- internals ----------------------------------------------------------------------------------------------

    def _back_off(self, doublings: int, now: float) -> None:
        settings = self._settings
        delay = min(settings.reconnect_delay_max, settings.reconnect_delay_min * 2.0 ** min(doublings, MAX_DOUBLINGS))
        self.backoff_until = now + delay * (0.5 + self._rng.random() / 2)

    def _next_address(self) -> str:
        """Return the next address in turn, if possible neither the one in use nor an avoided one."""
        addresses = self._known
        in_turn = [(self._next_endpoint + step) % len(addresses) for step in range(len(addresses))]
        others = [at for at in in_turn if addresses[at] != self.current] or in_turn
        chosen = next((at for at in others if addresses[at] not in self._avoided), others[0])
        self._next_endpoint = (chosen + 1) % len(addresses)
        return addresses[chosen]

    @property
    def _known(self) -> list[str]:
        """The addresses to try.

        The members' own addresses may not be reachable from here, so they count only if no other one helps.
        """
        known = self._configured + list(self._discovered)
        if self._dialled_in_vain >= set(self._configured) or known == [self.current]:
            known += [address for address in self.members if address not in known]
        return known

    def _add_discovered(self, address: str) -> None:
        if address in self._configured:
            return
        self._discovered.pop(address, None)
        self._discovered[address] = None
        if len(self._discovered) > MAX_DISCOVERED_ADDRESSES:
            del self._discovered[next(iter(self._discovered))]

    def _connect(self, address: str, now: float) -> None:
        endpoint = self._endpoints.get(address)
        if endpoint is not None:
            if endpoint.state is _State.DRAINING:
                self._use(endpoint, now)
            return
        self._connecting = self._endpoints[address] = _Endpoint(address, _State.DIALLING, now)
        self.actions.append(Connect(address))

    def _use(self, endpoint: _Endpoint, now: float) -> None:
        if self.current is not None:
            self._endpoints[self.current].state = _State.DRAINING
        endpoint.state = _State.UP
        endpoint.since = now
        self.current = endpoint.address
        self._untried_count = 0
        if self._refusals <= 1:
            self.backoff_until = now


# --- requests in flight -----------------------------------------------------------------------------------------


class SendRequests(msgspec.Struct, frozen=True, gc=False):
    """Send these requests to this address, in order."""

    address: str
    requests: list[Request]


class InflightRequests:
    """The requests in flight on a client's connections, by request id."""

    def __init__(
        self, addresses: Sequence[str], *, rng: random.Random, settings: ConnectionSettings, try_timeout: float
    ) -> None:
        """`try_timeout` is the number of seconds after which a missing reply counts as lost."""
        self.endpoints: Final = EndpointSelector(addresses, rng=rng, settings=settings)
        self._try_timeout = try_timeout
        self._silence_timeout = settings.silence_timeout
        self.unsent: dict[PendingSend, None] = {}
        """The requests that wait for a connection, in order."""
        self._outstanding: dict[int, PendingSend] = {}  # by request id, oldest first
        self.subscriptions: Final[dict[int, PendingSubscription]] = {}
        """By request id, the subscriptions that a node serves."""
        self._next_request = 1
        self._silent_since: dict[str, float] = {}
        """By address: when the first request was sent since the last reply, even if its call has ended."""
        self._progress_at: dict[str, float] = {}
        """By address: when a part of a request or of a reply, or the results of the oldest batch, have last arrived."""
        self._sends: dict[str, list[Request]] = {}
        self._settings: dict[str, SharedSettings] = {}  # by address, of the nodes that have announced them

    def submit(self, pending: PendingSend) -> None:
        """Queue a request, which may have been sent before, until there is a connection."""
        self.unsent[pending] = None

    def flush(self, now: float) -> list[tuple[PendingSend, Failure]]:
        """Send the queued requests to the node in use, which has to exist. Returns those that are too large for it.

        While the client searches for another node because this one does not reply, requests that this node already got
        stay queued for the next one.
        """
        current = self.endpoints.current
        assert current is not None
        settings = self._settings.get(current)
        refused: list[tuple[PendingSend, Failure]] = []
        unsent, self.unsent = self.unsent, {}
        for pending in unsent:
            if settings is not None and (failure := too_large(pending, settings)) is not None:
                refused.append((pending, failure))
            elif pending.address == current and self.endpoints.is_trying_others:
                self.unsent[pending] = None
            else:
                self._sends.setdefault(current, []).append(self.begin_try(pending, now))
        return refused

    def cancel(self, pending: PendingSend) -> None:
        """Drop a request whose callers have stopped waiting; a late reply is ignored."""
        self.unsent.pop(pending, None)
        if pending.request_id:
            del self._outstanding[pending.request_id]
            pending.request_id = 0

    def unsubscribe(self, pending: PendingSubscription) -> None:
        """End a subscription."""
        self.unsent.pop(pending, None)
        if pending.request_id:
            self._outstanding.pop(pending.request_id, None)
            self.subscriptions.pop(pending.request_id, None)
            self._sends.setdefault(pending.address, []).append(Unsubscribe(pending.request_id))
            pending.request_id = 0

    def acknowledge(self, pending: PendingSubscription) -> None:
        """Tell the node that results were used, if there are enough of them."""
        if pending.request_id and pending.unacknowledged >= ACKNOWLEDGE_BYTES:
            acknowledgement = AcknowledgeEvents(pending.request_id, pending.unacknowledged)
            self._sends.setdefault(pending.address, []).append(acknowledgement)
            pending.unacknowledged = 0

    def move_subscriptions(self) -> None:
        """Subscribe again at the node in use, if the client has switched to another one."""
        for pending in [each for each in self.subscriptions.values() if each.address != self.endpoints.current]:
            self.unsubscribe(pending)
            self.submit(pending)

    def begin_try(self, pending: PendingSend, now: float) -> Request:
        """Count a request as sent to the node in use, and return it."""
        address = self.endpoints.current
        assert address is not None
        pending.request_id = self.new_request_id()
        pending.address = address
        pending.sent_at = now
        self._outstanding[pending.request_id] = pending
        if self._silence_timeout != math.inf and pending.is_idempotent:  # others, such as a snapshot, may take any time
            self._silent_since.setdefault(address, now)
        return pending.request()

    def send_without_reply(self, request: Request) -> None:
        """Send a request to the node in use, and ignore the reply."""
        assert self.endpoints.current is not None
        self._sends.setdefault(self.endpoints.current, []).append(request)

    def new_request_id(self) -> int:
        """Return an unused request id."""
        number = self._next_request
        self._next_request += 1
        return number

    # --- events; the methods return the lost requests -----------------------------------------------------------

    def connected(self, address: str, node_id: int, now: float, *, settings: SharedSettings | None) -> None:
        """Handle a finished handshake."""
        if settings is not None:
            self._settings[address] = settings
        self.endpoints.on_connected(address, node_id, now)

    def disconnected(self, address: str, now: float, *, reason: str, refusal: RefusedError | None) -> list[PendingSend]:
        """Handle a connection that broke or could not be opened."""
        self.endpoints.on_disconnected(address, now, reason=reason, refusal=refusal)
        return self._mark_lost(address)

    def abandon_connection(self, address: str, now: float) -> list[PendingSend]:
        """Close a connection that is silent or sends wrong replies."""
        self.endpoints.abandon(address, now)
        return self._mark_lost(address)

    def on_alive(self, address: str, now: float, *, is_progress: bool) -> None:
        """Handle a sign of life of the node, or of a transfer that takes its time."""
        if address in self._silent_since:
            self._silent_since[address] = now
        if is_progress:
            self._progress_at[address] = now

    def receive(self, address: str, reply: Reply, now: float) -> PendingSend | None:
        """Handle a reply. Returns the request that it completes, or None if more parts follow or none matches."""
        if self.subscriptions and address == self.endpoints.current:
            self._silent_since[address] = now  # the node sends signs of life as long as it serves subscriptions
        else:
            self._silent_since.pop(address, None)
        if not isinstance(reply, _Results) and isinstance(reply, _Pushed):  # the first test is the fast one
            return self._receive_pushed(address, reply, now)
        pending = self._outstanding.get(reply.request_id)
        if pending is None or pending.address != address:
            return None
        if type(reply) is ProposeReply and next(iter(self._outstanding)) == reply.request_id:
            self._progress_at[address] = now  # the later requests are not lost: they have waited behind this one
        del self._outstanding[reply.request_id]
        if isinstance(reply, _Results) and reply.more and pending.add_partial_results(reply.results):
            pending.sent_at = now  # the next part gets the full timeout; adding it again keeps the dict in time order
            self._outstanding[reply.request_id] = pending
            return None
        pending.request_id = 0
        return pending

    def _receive_pushed(self, address: str, reply: _Pushed, now: float) -> PendingSend | None:
        """Handle what a node sends on its own."""
        if isinstance(reply, LeaderHint):
            self.endpoints.on_leader_hint(reply.leader, reply.address, now)
        elif isinstance(reply, MemberAddresses):
            self.endpoints.members = reply.addresses[:MAX_DISCOVERED_ADDRESSES]
        elif isinstance(reply, SubscriptionsAlive):
            for subscription in self.subscriptions.values() if reply.revision else ():
                if isinstance(subscription, PendingWatch) and subscription.address == address:
                    subscription.on_progress(reply.revision)
        else:
            return self._receive_event(address, reply)
        return None

    def _receive_event(self, address: str, reply: Event | SubscriptionEnded) -> PendingSend | None:
        request_id = reply.request_id
        pending = self._outstanding.get(request_id) or self.subscriptions.get(request_id)
        if not isinstance(pending, PendingSubscription) or pending.address != address:
            if isinstance(reply, Event):  # the client has subscribed again in the meantime
                self._sends.setdefault(address, []).append(Unsubscribe(request_id))
            return None
        self._outstanding.pop(request_id, None)
        if isinstance(reply, Event):
            self.subscriptions[request_id] = pending
        else:
            self.subscriptions.pop(request_id, None)
            pending.request_id = 0
        return pending

    def tick(self, now: float) -> list[PendingSend]:
        """Close silent connections, and return the requests whose replies are overdue, so that another node gets them.

        A connection is silent if nothing arrives for a while after a request, even if the call has ended since.
        Otherwise a client whose calls have short timeouts would stay connected to a frozen node forever.
        """
        self.endpoints.tick(now)
        lost: list[PendingSend] = []
        for address in [address for address in self._silent_since if now >= self._silence_ends(address)]:
            lost += self.abandon_connection(address, now)
        for pending in list(self._outstanding.values()):
            if now < pending.sent_at + self._try_timeout:
                break
            if not pending.is_idempotent or now < self._progress_at.get(pending.address, 0.0) + self._try_timeout:
                continue  # keep waiting: a snapshot may take minutes, and so may a slow connection
            del self._outstanding[pending.request_id]
            pending.mark_lost()
            lost.append(pending)
            if pending.address == self.endpoints.current:
                self.endpoints.try_other_nodes(now)
        return lost

    def next_wake(self, now: float, *, wanted: bool) -> float:
        """Return the latest time at which to call `tick` or `flush`, or infinity."""
        wake = self.endpoints.next_wake(now, wanted=wanted)
        if self._silent_since:
            wake = min(wake, *map(self._silence_ends, self._silent_since))
        for pending in self._outstanding.values():  # the oldest that can time out
            if pending.is_idempotent:
                progress_at = self._progress_at.get(pending.address, 0.0)
                return min(wake, max(pending.sent_at, progress_at) + self._try_timeout)
        return wake

    def _silence_ends(self, address: str) -> float:
        """Return when the connection to a node that stays silent counts as broken; infinity if it never does."""
        if self._silence_timeout == math.inf:
            return math.inf
        settings = self._settings.get(address)
        signs = 0.0 if settings is None else HEARTBEATS_OF_SILENCE * settings.heartbeat_interval
        silence = max(self._silence_timeout, signs) + self.endpoints.connect_seconds(address)
        return self._silent_since[address] + min(silence, self._try_timeout)

    def _mark_lost(self, address: str) -> list[PendingSend]:
        self._silent_since.pop(address, None)
        self._progress_at.pop(address, None)
        self._sends.pop(address, None)
        in_flight = [*self._outstanding.values(), *self.subscriptions.values()]
        lost = [pending for pending in in_flight if pending.address == address]
        for pending in lost:
            self._outstanding.pop(pending.request_id, None)
            self.subscriptions.pop(pending.request_id, None)
            pending.mark_lost()
        return lost

    def take_actions(self) -> list[SendRequests | ConnectionAction]:
        """Return the actions to execute, in this order: send, dial, close."""
        endpoints = self.endpoints
        if endpoints.draining:
            for address in endpoints.close_drained({pending.address for pending in self._outstanding.values()}):
                self._silent_since.pop(address, None)
        actions: list[SendRequests | ConnectionAction] = []
        if self._sends:
            actions += starmap(SendRequests, self._sends.items())
            self._sends = {}
        if endpoints.actions:
            actions += endpoints.actions
            endpoints.actions = []
        return actions
