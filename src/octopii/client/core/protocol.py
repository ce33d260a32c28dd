"""`ClientProtocol`, a client without sockets: finds the leader, keeps a session, retries safely, reports outcomes.

Programs' clients, a node's own calls and the simulator all use it. The driver's loop:

    id = protocol.propose([command], deadline=now + 5)                 (or `query`, `request`)
    for action in protocol.poll(now):                                  after each call of a method
        Connect, Disconnect            dial and do the handshake, or close; then call `connected` or `disconnected`
        SendRequests(address, ...)     encode and send, in order
        FinishedCalls([(id, result)])  a list of results for `propose` and `query`, a reply for `request`
        FailedCall(id, error)          the exception to raise
    protocol.receive(address, reply, now)                              for each reply
    protocol.tick(now)                                                 at `protocol.next_wake(now)`

Calls made between two `poll`s are sent together, as one batch with consecutive sequence numbers in the client's
session. A batch that is resent keeps its numbers and commands, so the cluster applies it once and returns the same
results to each try (Raft thesis, section 6.3).

Every call ends with a result or with one of these errors:

    NotApplied       the call was never sent, or every try was refused with the guarantee that it was not applied
    OutcomeUnknown   a try was lost, and no result arrived before the deadline or before the session ended
    Rejected         the state machine returned an error; see `unwrap_result`

If the first try of a batch finds its session expired, the client opens a new session and sends the batch again: nothing
was applied. After a lost try it cannot do so, because that try may have been applied before the session expired. The
call then fails with `SessionExpired`.
"""

import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec

from octopii.client.core.endpoints import Connect, Disconnect
from octopii.client.core.failures import are_too_large_together, format_reasons, lost_before, unwrap_result
from octopii.client.core.inflight import InflightRequests, SendRequests
from octopii.client.core.lease_keeper import HeldLease, LeaseKeeper
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.client.core.pins import Pin, PinnedQuery
from octopii.client.core.session import (
    ClientSession,
    PausedCommands,
    PendingBatch,
    PendingCall,
    PendingRequest,
    PendingSend,
    PendingSessionOpen,
    Waiter,
    is_cancelled,
)
from octopii.client.core.subscriptions import PendingSubscription
from octopii.errors import (
    CallTimeout,
    ConnectionLost,
    NoLeader,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    Overloaded,
    RefusedError,
    Rejected,
    ShuttingDown,
    TooLarge,
    WrongCluster,
)
from octopii.store.messages import WatchedChanges
from octopii.wire.conditions import Conditions
from octopii.wire.entries import CommandResult
from octopii.wire.failures import NOT_APPLIED_KINDS, error_from_failure
from octopii.wire.handshake import SharedSettings
from octopii.wire.requests import (
    CACHED_RESULTS,
    PAUSED,
    CloseSessionRequest,
    Consistency,
    Done,
    Failure,
    FailureKind,
    OpenSessionReply,
    ProposeReply,
    Query,
    QueryReply,
    Reply,
    Request,
    SnapshotPart,
    StatusReply,
    StoreQuery,
)
from octopii.wire.subscriptions import Event

__all__ = [
    "Action",
    "CallResult",
    "ClientLimits",
    "ClientProtocol",
    "Connect",
    "ConnectionSettings",
    "Disconnect",
    "FailedCall",
    "FinishedCalls",
    "SendRequests",
    "unwrap_result",
]

NONCE_BYTES = 16

PAUSE_RETRY_SECONDS = 0.2
"""Seconds after which commands are sent again while the cluster has paused them."""


# --- actions of the driver --------------------------------------------------------------------------------------


CallResult: TypeAlias = list[CommandResult] | WatchedChanges | Done | StatusReply | SnapshotPart
"""Result of a call: the results of `propose` or `query`, or the reply to `request`."""


class FinishedCalls(msgspec.Struct, frozen=True, gc=False):
    """These calls have finished, as pairs of call id and result."""

    results: list[tuple[int, CallResult]]


class FailedCall(msgspec.Struct, frozen=True, gc=False):
    """This call has failed. The exception belongs to this call only and may be raised."""

    call_id: int
    error: OctopiiError


Action: TypeAlias = Connect | Disconnect | SendRequests | FinishedCalls | FailedCall


_REFUSED_KINDS = frozenset(
    {
        FailureKind.NO_CLUSTER,
        FailureKind.REFUSED,
        FailureKind.REMOVED_NODE,
        FailureKind.WIPED_NODE,
        FailureKind.WRONG_CLUSTER,
        FailureKind.BAD_CERTIFICATE,
    }
)
"""The node is not part of the cluster. A client tries another node; a node's own calls fail."""

_TRANSIENT_KINDS = _REFUSED_KINDS | {FailureKind.NO_LEADER, FailureKind.SHUTTING_DOWN}
"""Refusals caused by the node or by the moment, not by the call: the call is retried, perhaps on another node."""

_FINAL_KINDS = frozenset({FailureKind.NOT_APPLIED, FailureKind.PERMISSION_DENIED})
"""Refusals that no other node and no later try would change."""

_LOST_KINDS = frozenset({FailureKind.CONNECTION_LOST, FailureKind.CALL_TIMEOUT})
"""Failures that leave the outcome open. Resending under the same sequence numbers can settle it."""


class ClientProtocol:
    """The calls of one client; see the module's docstring. Times are in seconds, of a clock that the driver chooses."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        rng: random.Random,
        limits: ClientLimits | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        """Start idle: the first call opens a connection. Raises `ConfigError` if there is no address.

        `warn` gets a line for the log output when subscriptions have become stale.
        """
        self._limits = limits or ClientLimits()
        self._rng = rng
        self._inflight = InflightRequests(
            addresses, rng=rng, settings=self._limits.connection, try_timeout=self._limits.request_timeout, warn=warn
        )
        self._calls: dict[int, PendingCall] = {}
        self.pending_bytes: int = 0
        self._next_call = 1
        self._first_deadline = math.inf
        self._waiting: deque[PendingCall] = deque()  # proposals without sequence numbers
        self._has_retries = False  # whether a batch may be waiting for another try
        self._paused = PausedCommands()
        self._session: ClientSession | None = None
        self._pending_session: PendingSessionOpen | None = None
        self._last_refusal: Failure | None = None
        self._results: list[tuple[int, CallResult]] = []
        self._failed: list[FailedCall] = []
        self._leases = LeaseKeeper()
        self._closed = ""  # the reason, once closed

    # --- calls --------------------------------------------------------------------------------------------------

    def propose(
        self,
        commands: list[bytes],
        *,
        deadline: float,
        min_version: int = 1,
        for_store: bool = False,
        conditions: Conditions | None = None,
        waiters: list[Waiter] | None = None,
    ) -> int:
        """Replicate commands in one log entry, all or none; returns the call's id.

        They are for the user's state machine, or for the built-in store. `min_version` is the version of it that they
        need; the call fails with `VersionNotActive` until that version is active. Raises `Overloaded` if too many calls
        are in progress, `TooLarge` for a batch that exceeds the session's window, and `ShuttingDown` after `close`.

        `waiters` has the future of each command, if they have callers of their own. A command whose future is cancelled
        before it is sent is removed from both lists, and has no result.
        """
        limits = self._limits
        if len(commands) > limits.session_window_calls:
            text = f"a batch of {len(commands)} commands exceeds session_window_calls = {limits.session_window_calls}"
            raise TooLarge(text, size=len(commands), limit=limits.session_window_calls)
        call = self._new_call(commands, sum(map(len, commands)), deadline)
        call.min_version, call.for_store, call.waiters = min_version, for_store, waiters
        if conditions is not None:
            call.conditions, call.needs_own_batch = conditions, True
        if commands and self._paused.calls and not for_store:
            self._paused.add(call)  # behind the earlier ones
        elif commands:
            self._waiting.append(call)
        else:
            self._resolve(call, [])
        return call.id

    def query(
        self,
        commands: list[bytes],
        *,
        consistency: Consistency,
        deadline: float,
        for_store: bool = False,
        pin: Pin | None = None,
    ) -> int:
        """Query the state machine, or the built-in store, all commands on the same state; returns the call's id.

        Queries with the same `pin` go to one node. Raises as `propose` does.
        """
        kind = StoreQuery if for_store else Query
        request = kind(request_id=0, consistency=consistency, commands=commands)
        return self.request(request, deadline=deadline, size=sum(map(len, commands)), pin=pin)

    def request(
        self, request: Request, *, deadline: float, size: int = 0, is_limited: bool = True, pin: Pin | None = None
    ) -> int:
        """Send any other request, with a new request id; returns the call's id. Raises as `query` does.

        A request that is not limited is sent even if too many calls are in progress.
        """
        call = self._new_call([], size, deadline, is_limited)
        if pin is None:
            call.pending_send = PendingRequest(call=call, template=request)
        else:
            call.pending_send = PinnedQuery(call=call, template=request, pin=pin)
        self._inflight.submit(call.pending_send)
        return call.id

    def next_result(self, subscription: PendingSubscription, *, deadline: float) -> int:
        """Get the next result of a subscription, which the first such call begins; returns the call's id.

        Raises as `query` does.
        """
        call = self._new_call([], 0, deadline)
        call.pending_send, subscription.waiter = subscription, call
        if not subscription.is_open:
            subscription.is_open = True
            self._inflight.submit(subscription)
        self._wake_subscriber(subscription)
        return call.id

    def unsubscribe(self, subscription: PendingSubscription) -> int:
        """End a subscription, and the call that waits for it; returns the id of a call that ends at once."""
        self._inflight.unsubscribe(subscription)
        subscription.is_open = False
        if subscription.waiter is not None:
            self._fail(subscription.waiter, ShuttingDown("the subscription has ended"))
        call = self._new_call([], 0, math.inf)
        self._resolve(call, Done(0))
        return call.id

    def _wake_subscriber(self, subscription: PendingSubscription) -> None:
        """Give the call that waits what has arrived, or the failure, and acknowledge what was used."""
        call = subscription.waiter
        result = None if call is None else subscription.take()
        self._inflight.acknowledge(subscription)
        if call is None:
            return
        if result is not None:
            subscription.waiter = None
            self._resolve(call, result)
        elif subscription.failure is not None:
            self._fail(call, error_from_failure(subscription.failure))

    def hold_lease(self, held: HeldLease, *, now: float) -> int:
        """Keep a lease alive until `cancel`; returns the call's id. Raises as `query` does.

        The call never succeeds. It fails with `LeaseEnded` as soon as the client can no longer rely on the lease.
        """
        if self._closed:
            raise ShuttingDown(self._closed)
        call_id, self._next_call = self._next_call, self._next_call + 1
        self._leases.hold(call_id, held, now)
        return call_id

    def cancel(self, call_id: int) -> None:
        """Drop a call whose caller has stopped waiting. Unless it was never sent, it may still be applied."""
        call = self._calls.get(call_id)
        if call is not None:
            self._forget(call)
        else:
            self._leases.release(call_id)

    def _new_call(self, commands: list[bytes], size: int, deadline: float, is_limited: bool = True) -> PendingCall:
        limits = self._limits
        if self._closed:
            raise ShuttingDown(self._closed)
        if is_limited and len(self._calls) >= limits.max_pending_calls:
            raise Overloaded(f"{len(self._calls)} calls are in progress", limit="max_pending_calls")
        if self._calls and self.pending_bytes + size > limits.max_pending_bytes:
            raise Overloaded(f"calls with {self.pending_bytes} bytes are in progress", limit="max_pending_bytes")
        call = PendingCall(self._next_call, deadline, commands, size)
        self._next_call += 1
        self._calls[call.id] = call
        self.pending_bytes += size
        if deadline < self._first_deadline:
            self._first_deadline = deadline
        return call

    # --- events -------------------------------------------------------------------------------------------------

    def connected(self, address: str, *, node_id: int, now: float, settings: SharedSettings | None = None) -> None:
        """Handle a finished handshake. What is too large for the node's `settings` is not sent."""
        self._inflight.connected(address, node_id, now, settings=settings)

    def disconnected(
        self, address: str, *, now: float, reason: str = "the connection broke", refusal: RefusedError | None = None
    ) -> None:
        """Handle a connection that broke or could not be opened. Requests sent over it may have been applied.

        `reason` is for error messages. `refusal` is set if the node refused this client. If every node refuses it, all
        calls fail at once.
        """
        self._retry(self._inflight.disconnected(address, now, reason=reason, refusal=refusal))
        endpoints = self._inflight.endpoints
        if endpoints.current is None:
            self._leases.renew_now(now)  # so that a holder finds out at once if the cluster was replaced
        if endpoints.is_exhausted or endpoints.replaced is not None:
            self._lose_leases(endpoints.replaced or endpoints.refusal)
        if endpoints.is_exhausted:
            for call in list(self._calls.values()):
                certain = call.certainly_not_applied
                refusal = endpoints.refusal
                self._fail(call, (refusal or self._timeout_error(call)) if certain else lost_before(refusal))
        elif endpoints.replaced is not None:
            for call in [call for call in self._calls.values() if call.deadline == math.inf]:
                self._fail(call, endpoints.replaced)  # it would wait for ever for the nodes that are down

    def receive(self, address: str, reply: Reply, now: float) -> None:
        """Handle a reply. A reply to an unknown request is dropped: its call has ended already."""
        if now >= self._leases.next_wake:
            self._keep_leases(now)  # first: after a pause of this process, a late answer must not revive a lost lease
        pending = self._inflight.receive(address, reply, now)
        if pending is None:
            return
        reply = pending.complete_reply(reply)
        if isinstance(reply, Failure):
            self._handle_failure(pending, reply, now)
        elif self._handle_reply(pending, reply, now):
            self._inflight.endpoints.on_success()
            self._last_refusal = None
        else:
            pending.mark_lost()  # the reply does not match the request, so nothing else from this node can be trusted
            self._retry([pending, *self._inflight.abandon_connection(address, now)])

    def on_alive(self, address: str, now: float, *, is_progress: bool) -> None:
        """Handle a sign of life. `is_progress`: a part of a request has reached the node, or a part of a reply arrived.

        A connection that makes progress may be slow, but a request on it is not lost: sending it again would only take
        longer.
        """
        self._inflight.on_alive(address, now, is_progress=is_progress)

    def tick(self, now: float) -> None:
        """Handle timeouts: calls past their deadline, silent connections, and delays that are over."""
        if now >= self._first_deadline:
            for call in [call for call in self._calls.values() if call.deadline <= now]:
                self._fail(call, self._timeout_error(call))
            self._first_deadline = min((call.deadline for call in self._calls.values()), default=math.inf)
        if now >= self._leases.next_wake:
            self._keep_leases(now)
        if now >= self._paused.until:
            paused, self._paused = self._paused, PausedCommands()
            self._waiting.extendleft(sorted(paused.calls, key=lambda call: -call.id))
            self._retry([batch for batch in paused.batches if batch.waiting])
        self._retry(self._inflight.tick(now))

    def _keep_leases(self, now: float) -> None:
        """Give up the leases that were not confirmed in time, and send the keep-alive that is due."""
        self._failed += [FailedCall(call_id, error) for call_id, error in self._leases.take_lost(now)]
        due = self._leases.begin_round(now)
        if due is not None:
            request, deadline = due
            self._leases.sent(self.request(request, deadline=deadline, is_limited=False), now)

    def _lose_leases(self, error: OctopiiError | None) -> None:
        """After `WrongCluster`, give up all leases. The new cluster may not know them, and grant their locks."""
        if isinstance(error, WrongCluster):
            self._failed += [FailedCall(call_id, WrongCluster(str(error))) for call_id in self._leases.take_all()]

    def close(self, reason: str = "the client was closed") -> None:
        """End all calls, the session and the connections. Call `poll` once more afterwards."""
        for call in list(self._calls.values()):
            if call.certainly_not_applied:
                self._fail(call, ShuttingDown(f"{reason}; the call was not sent"))
            else:
                self._fail(call, ConnectionLost(f"{reason}; the call may have been applied, or may still be"))
        self._failed += [FailedCall(call_id, ShuttingDown(reason)) for call_id in self._leases.take_all()]
        if self._session is not None and self._inflight.endpoints.current is not None:
            self._inflight.send_without_reply(CloseSessionRequest(self._inflight.new_request_id(), self._session.id))
        self._session = None
        self._closed = reason

    @property
    def pending(self) -> int:
        """Number of calls in progress."""
        return len(self._calls)

    @property
    def connected_to(self) -> str | None:
        """Address of the node in use, or None."""
        return self._inflight.endpoints.address_in_use

    @property
    def session_id(self) -> int | None:
        """Id of the open session, or None."""
        return None if self._session is None else self._session.id

    @property
    def unreachable(self) -> dict[str, str]:
        """Why each address failed, once every configured address has; empty before that."""
        endpoints = self._inflight.endpoints
        return dict(endpoints.unreachable) if endpoints.tried_all else {}

    # --- actions ------------------------------------------------------------------------------------------------

    def next_wake(self, now: float) -> float | None:
        """Return the latest time at which to call `tick` and `poll`; None if only an event can cause work."""
        requests = self._inflight.next_wake(now, wanted=bool(self._waiting or self._inflight.unsent))
        wake = min(requests, self._first_deadline, self._leases.next_wake, self._paused.until)
        return None if wake == math.inf else wake

    def poll(self, now: float) -> list[Action]:
        """Send what can be sent, and return the actions for the driver."""
        endpoints = self._inflight.endpoints
        if self._inflight.subscriptions and endpoints.draining:
            self._inflight.move_subscriptions()
        if self._inflight.overdue:
            self._inflight.move_overdue()
        if self._closed:
            endpoints.close()
        elif self._waiting or self._inflight.unsent:
            endpoints.maybe_connect(now)
            while endpoints.ready(now):
                if self._has_retries:
                    self._drop_cancelled_retries()
                self._batch_waiting(now)
                refused = self._inflight.flush(now)
                for pending, failure in refused:
                    self._handle_failure(pending, failure, now)
                if not refused:
                    break
        actions: list[Action] = [*self._inflight.take_actions()]
        if self._results:
            actions.append(FinishedCalls(self._results))
            self._results = []
        actions += self._failed
        self._failed = []
        return actions

    def _batch_waiting(self, now: float) -> None:
        """Group waiting calls into batches as far as the window allows, or open a session first."""
        if not self._waiting:
            return
        session = self._session
        if session is not None and not session.open_batches and now - session.last_used > session.ttl / 2:
            self._session = session = None  # idle for long: it may have expired by the time the call arrives
        if session is None:
            if self._pending_session is None:
                ttl_ns = int(self._limits.session_ttl * 1e9)
                self._pending_session = PendingSessionOpen(nonce=self._rng.randbytes(NONCE_BYTES), ttl_ns=ttl_ns)
            if not self._pending_session.request_id:
                self._inflight.submit(self._pending_session)
            return
        while self._waiting and (calls := self._take_calls(session)):
            self._inflight.submit(session.create_batch(calls))

    def _take_calls(self, session: ClientSession) -> list[PendingCall]:
        """Take the calls of the next batch from the queue; returns none while the window is full."""
        limits, waiting = self._limits, self._waiting
        calls: list[PendingCall] = []
        count = size = 0
        while waiting:
            call = waiting[0]
            if call.waiters and any(map(is_cancelled, call.waiters)) and not self._drop_cancelled(call):
                self._resolve(waiting.popleft(), [])
                continue
            count += len(call.commands)
            size += call.size
            if calls and (
                call.needs_own_batch
                or calls[0].needs_own_batch
                or call.min_version != calls[0].min_version
                or call.for_store is not calls[0].for_store
            ):
                break
            if calls and (count > limits.max_batch_commands or size > limits.max_batch_bytes):
                break
            if (calls or session.open_batches) and not session.has_room(count, size):
                break  # an empty window accepts one call of any size, which could otherwise never be sent
            calls.append(waiting.popleft())
        return calls

    def _drop_cancelled(self, call: PendingCall) -> bool:
        """Remove the cancelled commands of a call without sequence numbers; returns whether any are left."""
        assert call.waiters is not None
        kept = [pair for pair in zip(call.commands, call.waiters, strict=True) if not is_cancelled(pair[1])]
        call.commands[:], call.waiters[:] = [command for command, _ in kept], [waiter for _, waiter in kept]
        size = sum(map(len, call.commands))
        self.pending_bytes, call.size = self.pending_bytes - call.size + size, size
        return bool(kept)

    def _drop_cancelled_retries(self) -> None:
        """End the cancelled calls that wait for another try. Their batch is not sent again if no other is left."""
        batches = [pending for pending in self._inflight.unsent if isinstance(pending, PendingBatch)]
        self._has_retries = bool(batches)
        for call in [call for batch in batches for call in batch.calls if call.id in self._calls]:
            if call.waiters and all(map(is_cancelled, call.waiters)):
                self._fail(call, ConnectionLost("the call was cancelled after a try that may have been applied"))

    # --- results ------------------------------------------------------------------------------------------------

    def _handle_reply(self, pending: PendingSend, reply: Reply, now: float) -> bool:
        """Handle a reply that is not a failure; returns False if it does not match the request."""
        if isinstance(pending, PendingBatch):
            if not isinstance(reply, ProposeReply) or len(reply.results) != len(pending.commands):
                return False
            pending.session.last_used = now
            pending.session.finish_batch(pending)
            at = 0
            for call in pending.calls:
                count = len(call.commands)
                self._resolve(call, reply.results[at : at + count])
                at += count
        elif isinstance(pending, PendingSessionOpen):
            if not isinstance(reply, OpenSessionReply):
                return False
            limits, self._pending_session = self._limits, None
            self._session = ClientSession(
                reply.session,
                window_calls=limits.session_window_calls,
                window_bytes=limits.session_window_bytes,
                ttl=reply.ttl_ns / 1e9 or limits.session_ttl or math.inf,
                now=now,
            )
        elif isinstance(pending, PendingRequest):
            if isinstance(reply, QueryReply) and isinstance(pending.template, Query):
                if len(reply.results) != len(pending.template.commands):
                    return False
                self._resolve(pending.call, reply.results)
            elif isinstance(reply, Done | StatusReply | SnapshotPart) and not isinstance(pending.template, Query):
                self._resolve(pending.call, reply)
            else:
                return False
        elif isinstance(pending, PendingSubscription):
            if not isinstance(reply, Event):
                return False
            pending.receive(reply)
            self._wake_subscriber(pending)
        return True

    def _resolve(self, call: PendingCall, result: CallResult) -> None:
        if self._calls.pop(call.id, None) is not None:
            self.pending_bytes -= call.size
            if call.id in self._leases.rounds:
                self._leases.on_answer(call.id)
            else:
                self._results.append((call.id, result))

    # --- failures -----------------------------------------------------------------------------------------------
    #
    # A call is certain while every try was refused with the guarantee that it was not applied. It is uncertain once a
    # try was lost. This table shows what each failure causes (`tests/wire/test_call_failures.py` tests each row):
    #
    #   failure                         proposal, certain     proposal, uncertain   query, status    change         node
    #   ------------------------------  --------------------  --------------------  ---------------  -------------  ----
    #   CONNECTION_LOST, CALL_TIMEOUT   same numbers          same numbers          again            raises it      move
    #   NO_LEADER                       new numbers           same numbers          again            again          wait
    #   SHUTTING_DOWN, refusals         new numbers           same numbers          again            again          move
    #   refusals, to a node's own call  raises it             ConnectionLost        raises it        raises it      stay
    #   NOT_APPLIED, PERMISSION_DENIED  raises it             ConnectionLost        raises it        raises it      stay
    #   SESSION_EXPIRED                 new numbers           raises it             -                -              stay
    #   OVERLOADED by cached results    new numbers           same numbers          -                -              wait
    #   OVERLOADED by a pause           new numbers, later    same numbers, later   -                -              stay
    #   TOO_LARGE, several calls        new numbers, alone    same numbers          -                -              stay
    #   OVERLOADED, TOO_LARGE,          raises it             same numbers          raises it        raises it      stay
    #     DISK_FULL, VERSION_NOT_ACTIVE
    #   anything else                   OutcomeUnknown        OutcomeUnknown        raises it        raises it      stay
    #
    #   refusals       NO_CLUSTER, REFUSED, REMOVED_NODE, WIPED_NODE, WRONG_CLUSTER, BAD_CERTIFICATE
    #   same numbers   resent unchanged; the session ensures that it is applied once
    #   new numbers    certainly not applied, so it starts again; the session is kept, except after SESSION_EXPIRED
    #   move           wait, and dial another node unless this one names a leader
    #   wait           wait, and dial another node after some refusals in a row
    #   stay           keep the node; but if a proposal is resent with the same numbers, wait first
    #   ConnectionLost has the failure as its `__cause__`
    #
    # A failure to open a session fails calls only for NOT_APPLIED, PERMISSION_DENIED, and refusals to a node's own
    # calls. Otherwise the client asks again. A broken connection is a CONNECTION_LOST for everything in flight on it,
    # except that the client dials the next address at once.

    def _retry(self, lost: list[PendingSend]) -> None:
        """Resend requests whose callers are waiting, where that is safe; fail the others."""
        for pending in lost:
            if isinstance(pending, PendingRequest) and pending.uncertain and not pending.is_idempotent:
                self._fail(pending.call, ConnectionLost("the connection was lost before the reply arrived"))
            elif not isinstance(pending, PendingSessionOpen):  # `_batch_waiting` resends it when a call needs a session
                self._inflight.submit(pending)
                self._has_retries = True

    def _handle_failure(self, pending: PendingSend, failure: Failure, now: float) -> None:
        kind, endpoints = failure.kind, self._inflight.endpoints
        is_pinned = not self._limits.connection.follow_leader
        if kind in _LOST_KINDS and not pending.is_idempotent:
            self._fail_callers(pending, failure)
        elif kind in _LOST_KINDS:
            pending.mark_lost()
            # A node that lost its leader or its leadership, and knows no other leader, may be partitioned.
            endpoints.on_refusal(now, try_other_node=not failure.leader and not is_pinned)
            self._retry([pending])
        elif (kind in _REFUSED_KINDS and is_pinned) or (
            kind in _FINAL_KINDS and not isinstance(pending, PendingRequest | PendingSubscription)
        ):
            self._fail_refused(pending, failure)
        elif kind in _TRANSIENT_KINDS or isinstance(pending, PendingSessionOpen) or pending.may_retry(kind):
            self._last_refusal = failure
            endpoints.on_refusal(now, try_other_node=kind is not FailureKind.NO_LEADER and not failure.leader)
            if failure.leader_address:
                endpoints.on_leader_hint(failure.leader, failure.leader_address, now)
            self._retry_refused(pending, failure)
        elif isinstance(pending, PendingBatch):
            self._handle_batch_failure(pending, failure, now)
        else:
            self._fail_callers(pending, failure)

    def _fail_refused(self, pending: PendingSend, failure: Failure) -> None:
        """Fail the affected calls: their only node is not in the cluster, or the cluster accepts no calls."""
        if isinstance(pending, PendingSubscription):
            pending.failure = failure
        for call in list(self._calls.values()):
            if call.pending_send is None or call.pending_send is pending:  # other calls in flight get their own replies
                error = error_from_failure(failure)
                self._fail(call, error if call.certainly_not_applied else lost_before(error))

    def _retry_refused(self, pending: PendingSend, failure: Failure) -> None:
        """Retry later: this try was certainly not applied."""
        if isinstance(pending, PendingBatch) and not pending.uncertain:
            self._renumber(pending, failure)
            return
        if isinstance(pending, PendingRequest):
            pending.call.refusal = failure
        self._retry([pending])

    def _handle_batch_failure(self, batch: PendingBatch, failure: Failure, now: float) -> None:
        kind = failure.kind
        if kind is FailureKind.SESSION_EXPIRED and self._session is batch.session:
            self._session = None
        if kind is FailureKind.OVERLOADED and failure.detail == CACHED_RESULTS:
            self._inflight.endpoints.on_refusal(now, try_other_node=False)
            self._retry_refused(batch, failure)  # its next try acknowledges more results, which frees cache space
        elif kind is FailureKind.OVERLOADED and failure.detail == PAUSED:
            self._paused.hold(batch, failure, until=now + PAUSE_RETRY_SECONDS, is_waiting=self._calls.__contains__)
        elif batch.uncertain and kind in NOT_APPLIED_KINDS:
            self._inflight.endpoints.on_refusal(now, try_other_node=False)
            self._retry([batch])  # this try was not applied, but an earlier one may have been
        elif not batch.uncertain and (kind is FailureKind.SESSION_EXPIRED or are_too_large_together(batch, kind)):
            self._renumber(batch, failure)
        else:
            self._fail_callers(batch, failure)

    def _renumber(self, batch: PendingBatch, failure: Failure) -> None:
        """Requeue the calls of a batch that was certainly not applied. After `TooLarge`, each gets its own batch."""
        batch.session.finish_batch(batch)
        calls = [call for call in batch.calls if call.id in self._calls]
        for call in calls:
            call.pending_send = None
            call.refusal = failure
            call.needs_own_batch = call.needs_own_batch or failure.kind is FailureKind.TOO_LARGE
        self._waiting.extendleft(reversed(calls))

    def _fail_callers(self, pending: PendingSend, failure: Failure) -> None:
        """Fail all calls that wait for this reply, each with its own exception."""
        if isinstance(pending, PendingSubscription):
            pending.failure = failure
        for call in pending.callers:
            if call.id in self._calls:
                error = error_from_failure(failure)
                if isinstance(pending, PendingBatch) and not isinstance(error, NotApplied | OutcomeUnknown | Rejected):
                    cause, error = error, OutcomeUnknown(f"{type(error).__name__}: {failure.text}")
                    error.__cause__ = cause
                self._fail(call, error)

    def _fail(self, call: PendingCall, error: OctopiiError) -> None:
        self._forget(call)
        self._lose_leases(error)
        if self._leases.rounds.pop(call.id, None) is None:
            self._failed.append(FailedCall(call.id, error))

    def _forget(self, call: PendingCall) -> None:
        """Remove a call. A request without remaining callers is not resent."""
        del self._calls[call.id]
        self.pending_bytes -= call.size
        pending = call.pending_send
        if isinstance(pending, PendingSubscription):
            pending.waiter = None  # the subscription goes on: its user may ask for the next result
        elif call in self._paused.calls:
            del self._paused.calls[call]
        elif pending is None:
            self._waiting.remove(call)
        elif isinstance(pending, PendingRequest):
            self._inflight.cancel(pending)
        elif isinstance(pending, PendingBatch):
            pending.waiting -= 1
            if not pending.waiting:
                pending.session.finish_batch(pending)
                self._inflight.cancel(pending)

    def _timeout_error(self, call: PendingCall) -> OctopiiError:
        """Return the exception for a call whose deadline has passed."""
        pending = call.pending_send
        changes_nothing = isinstance(pending, PendingRequest) and pending.is_idempotent and call.refusal is not None
        if not call.certainly_not_applied and not changes_nothing:
            text = "timed out; the call may have been applied, or may still be"
            if pending is not None and pending.runs_user_query:
                text = "timed out before the query had returned"
            reasons = format_reasons(self.unreachable)
            return CallTimeout(f"{text}; no node is reachable now: {reasons}" if reasons else text)
        refusal = call.refusal or self._last_refusal
        if refusal is not None and refusal.kind in NOT_APPLIED_KINDS:
            error = error_from_failure(refusal)
            if not isinstance(error, RefusedError):  # a refusal concerns one node, not the cluster
                return error
        if call.pending_send is None and self._session is not None and self._session.open_batches:
            return Overloaded("the session's window was full until the deadline", limit="session_window_calls")
        endpoints = self._inflight.endpoints
        if endpoints.refusal is not None:
            return endpoints.refusal
        dialled = dict.fromkeys(endpoints.dialled, "no reply yet")
        text = refusal.text if refusal else format_reasons(dialled | endpoints.unreachable) or "timed out"
        return NoLeader(f"no leader was reachable in time: {text}", unreachable=endpoints.unreachable)
