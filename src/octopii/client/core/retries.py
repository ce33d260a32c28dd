"""What a client does after a failure: send the request again, wait, move to another node, or raise.

A call is certain while every try was refused with the guarantee that it was not applied. It is uncertain once a
try was lost. This table shows what each failure causes (`tests/wire/test_call_failures.py` tests each row):

  failure                         proposal, certain     proposal, uncertain   query, status    change         node
  ------------------------------  --------------------  --------------------  ---------------  -------------  ----
  CONNECTION_LOST, CALL_TIMEOUT   same numbers          same numbers          again            raises it      move
  NO_LEADER                       new numbers           same numbers          again            again          wait
  SHUTTING_DOWN, refusals         new numbers           same numbers          again            again          move
  refusals, to a node's own call  raises it             ConnectionLost        raises it        raises it      stay
  a halt, to a node's own call    raises it             ConnectionLost        raises it        raises it      stay
  NOT_APPLIED, PERMISSION_DENIED  raises it             ConnectionLost        raises it        raises it      stay
  SESSION_EXPIRED                 new numbers           raises it             -                -              stay
  OVERLOADED by cached results    new numbers           same numbers          -                -              wait
  OVERLOADED by a pause           new numbers, later    same numbers, later   -                -              stay
  OVERLOADED by its timeout       raises it             CallTimeout           raises it        -              stay
  TOO_LARGE, several calls        new numbers, alone    same numbers          -                -              stay
  full, with clean-up calls       new numbers, alone    same numbers          -                -              stay
  OVERLOADED, TOO_LARGE,          raises it             same numbers          raises it        raises it      stay
    DISK_FULL, VERSION_NOT_ACTIVE
  anything else                   OutcomeUnknown        OutcomeUnknown        raises it        raises it      stay

  refusals       NO_CLUSTER, REFUSED, REMOVED_NODE, WIPED_NODE, WRONG_CLUSTER, BAD_CERTIFICATE
  same numbers   resent unchanged; the session ensures that it is applied once
  new numbers    certainly not applied, so it starts again; the session is kept, except after SESSION_EXPIRED
  move           wait, and dial another node unless this one names a leader
  wait           wait, and dial another node after some refusals in a row
  stay           keep the node; but if a proposal is resent with the same numbers, wait first
  ConnectionLost has the failure as its `__cause__`

A request for a snapshot on a named member fails at once if that member has halted or stands by.

A failure to open a session fails calls only for NOT_APPLIED, PERMISSION_DENIED, and refusals to a node's own
calls. Otherwise the client asks again. A broken connection is a CONNECTION_LOST for everything in flight on it,
except that the client dials the next address at once, and gives up an SQL statement after `MAX_LOST_NODES`.
"""

import math

from octopii.client.core.batching import BatchBuilder
from octopii.client.core.failures import format_reasons, lost_before, may_pass_alone
from octopii.client.core.inflight import InflightRequests
from octopii.client.core.limits import ClientLimits
from octopii.client.core.pending_calls import PendingCalls
from octopii.client.core.pins import PinnedQuery
from octopii.client.core.session import (
    PausedCommands,
    PendingBatch,
    PendingCall,
    PendingRequest,
    PendingSend,
    PendingSessionOpen,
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
    OverloadTimeout,
    RefusedError,
    Rejected,
)
from octopii.wire.failures import NOT_APPLIED_KINDS, error_from_failure
from octopii.wire.requests import (
    CACHED_RESULTS,
    HALTED,
    PAUSED,
    STANDBY,
    TIMEOUT,
    Failure,
    FailureKind,
    FetchSnapshot,
    ForceSnapshot,
)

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


class RetryPolicy:
    """Handles the failures of one client; see the module's docstring."""

    def __init__(
        self, limits: ClientLimits, calls: PendingCalls, batches: BatchBuilder, inflight: InflightRequests
    ) -> None:
        self._limits = limits
        self._calls = calls
        self._batches = batches
        self._inflight = inflight
        self.has_retries: bool = False
        """Whether a batch may be waiting for another try."""
        self.last_refusal: Failure | None = None

    def retry(self, lost: list[PendingSend]) -> None:
        """Resend requests whose callers are waiting, where that is safe; fail the others."""
        for pending in lost:
            if isinstance(pending, PendingRequest) and pending.uncertain and not pending.is_idempotent:
                self._calls.fail(pending.call, ConnectionLost("the connection was lost before the reply arrived"))
            elif not isinstance(pending, PendingSessionOpen):  # `BatchBuilder` resends it when a call needs a session
                self._inflight.submit(pending)
                self.has_retries = True

    def retry_after_break(self, lost: list[PendingSend]) -> None:
        """Like `retry`, for the requests of a connection that has broken, as when its node crashes."""
        for pending in lost:
            if type(pending) is PinnedQuery:
                pending.pin.lost_nodes |= {pending.address}
                if pending.pin.is_given_up:
                    text = (
                        f"the connections to {' and '.join(sorted(pending.pin.lost_nodes))} broke during this "
                        "statement, so no further node gets it; before you repeat it, check whether it has exhausted "
                        "the memory of these nodes"
                    )
                    self._calls.fail(pending.call, ConnectionLost(text))
                    continue
            self.retry([pending])

    def probe_pause(self, now: float) -> None:
        """Send the oldest paused command again, unless the last probe has had no reply yet."""
        paused = self._calls.paused
        paused.until = paused.next_probe_time(now)
        if paused.probe is None:
            self._send_probe(paused)
        for call in [call for call in paused.calls if any(map(is_cancelled, call.waiters or ()))]:
            del paused.calls[call]
            self._calls.waiting.append(call)  # `BatchBuilder` drops its cancelled commands, and pauses the rest again

    def _send_probe(self, paused: PausedCommands) -> None:
        # These go first. They hold the session's window in place, so new numbers for each probe would fill it.
        paused.batches = _still_waiting(paused.batches)
        if paused.batches:
            batch = paused.batches.pop(0)
            paused.probe = next(call for call in batch.calls if call.id in self._calls.by_id)
            self.retry([batch])
        elif paused.calls:
            paused.probe = min(paused.calls, key=lambda call: call.id)
            del paused.calls[paused.probe]
            self._calls.waiting.appendleft(paused.probe)
        else:
            self.end_pause()

    def end_pause(self) -> None:
        """Send all paused commands again."""
        paused, self._calls.paused = self._calls.paused, PausedCommands()
        self._calls.waiting.extend(paused.calls)
        self._calls.is_shuffled = True
        self.retry([*_still_waiting(paused.batches)])

    def drop_cancelled(self) -> None:
        """End the cancelled calls that wait for another try. Their batch is not sent again if no other is left."""
        batches = [pending for pending in self._inflight.unsent if isinstance(pending, PendingBatch)]
        self.has_retries = bool(batches)
        for call in [call for batch in batches for call in batch.calls if call.id in self._calls.by_id]:
            if call.waiters and all(map(is_cancelled, call.waiters)):
                self._calls.fail(call, ConnectionLost("the call was cancelled after a try that may have been applied"))

    def handle_failure(self, pending: PendingSend, failure: Failure, now: float) -> None:
        """Handle the failure of a request, as the table in the module's docstring says."""
        kind = failure.kind
        endpoints = self._inflight.endpoints
        # A failure that sends a call on to the leader can arrive after the client has left that node. Such a late
        # failure says nothing about the node that the client uses now, and must not drive the client away from it.
        has_left = bool(failure.leader) and endpoints.current not in (None, pending.address)

        if kind in _LOST_KINDS and not pending.is_idempotent:
            self._fail_callers(pending, failure)  # the request may have had its effect, and must not have it twice
        elif kind in _LOST_KINDS:
            pending.mark_lost()
            if not has_left:
                # A node that lost its leader or its leadership, and knows no other leader, may be partitioned.
                may_be_partitioned = not failure.leader
                endpoints.on_refusal(now, try_other_node=may_be_partitioned and self._limits.connection.follow_leader)
            self.retry([pending])
        elif _names_a_member(pending) and kind is FailureKind.SHUTTING_DOWN and failure.detail in (HALTED, STANDBY):
            # Every node would pass the request on to that member, which refuses it until an operator has acted. The
            # node in use may be another one, so the client stays with it.
            self._fail_callers(pending, failure)
        elif self._concerns_all_waiting_calls(pending, failure):
            self._fail_refused(pending, failure)
        elif kind in _TRANSIENT_KINDS or isinstance(pending, PendingSessionOpen) or pending.may_retry(kind):
            # Another node, or the same node later, may accept the request. If the failure names a leader, the client
            # follows that hint. Otherwise it waits after NO_LEADER, and dials another node after any other refusal.
            self.last_refusal = failure
            if not has_left:
                endpoints.on_refusal(now, try_other_node=kind is not FailureKind.NO_LEADER and not failure.leader)
            if failure.leader_address:
                endpoints.on_leader_hint(failure.leader, failure.leader_address, now, is_refusal=True)
            self._retry_refused(pending, failure)
        elif isinstance(pending, PendingBatch):
            self._handle_batch_failure(pending, failure, now)
        else:
            self._fail_callers(pending, failure)

    def _concerns_all_waiting_calls(self, pending: PendingSend, failure: Failure) -> bool:
        """Whether a refusal is final, not only for this request, but also for the proposals that are not sent yet."""
        # Without `follow_leader`, as for a node's own calls, there is no other node to try if this node has halted or
        # is no member.
        has_only_one_node = not self._limits.connection.follow_leader
        is_halted = failure.kind is FailureKind.SHUTTING_DOWN and failure.detail == HALTED
        if has_only_one_node and (failure.kind in _REFUSED_KINDS or is_halted):
            return True
        is_for_proposals = not isinstance(pending, PendingRequest | PendingSubscription)
        return failure.kind in _FINAL_KINDS and is_for_proposals

    def _fail_refused(self, pending: PendingSend, failure: Failure) -> None:
        """Fail the affected calls: their only node has halted or is no member, or the cluster accepts no calls."""
        if isinstance(pending, PendingSubscription):
            pending.failure = failure
        for call in list(self._calls.by_id.values()):
            if call.pending_send is None or call.pending_send is pending:  # other calls in flight get their own replies
                error = error_from_failure(failure)
                self._calls.fail(call, error if call.certainly_not_applied else lost_before(error))

    def _retry_refused(self, pending: PendingSend, failure: Failure) -> None:
        """Retry later: this try was certainly not applied."""
        if isinstance(pending, PendingBatch) and not pending.uncertain:
            self._renumber(pending, failure)
            return
        if isinstance(pending, PendingRequest):
            pending.call.refusal = failure
        self.retry([pending])

    def _handle_batch_failure(self, batch: PendingBatch, failure: Failure, now: float) -> None:
        kind = failure.kind
        if kind is FailureKind.SESSION_EXPIRED and self._batches.session is batch.session:
            self._batches.session = None
        if kind is FailureKind.OVERLOADED and failure.detail == CACHED_RESULTS:
            self._inflight.endpoints.on_refusal(now, try_other_node=False)
            self._retry_refused(batch, failure)  # its next try acknowledges more results, which frees cache space
        elif kind is FailureKind.OVERLOADED and failure.detail == PAUSED:
            self._calls.paused.hold(batch, failure, now=now, is_waiting=self._calls.by_id.__contains__)
        elif batch.uncertain and kind is FailureKind.OVERLOADED and failure.detail == TIMEOUT:
            text = "timed out, because the cluster is overloaded; an earlier try of the call may have been applied"
            self._fail_callers(batch, Failure(request_id=0, kind=FailureKind.CALL_TIMEOUT, text=text))
        elif batch.uncertain and kind in NOT_APPLIED_KINDS:
            self._inflight.endpoints.on_refusal(now, try_other_node=False)
            self.retry([batch])  # this try was not applied, but an earlier one may have been
        elif not batch.uncertain and (
            kind is FailureKind.SESSION_EXPIRED or (len(batch.calls) > 1 and may_pass_alone(failure))
        ):
            self._renumber(batch, failure)
        else:
            self._fail_callers(batch, failure)
        if batch.uncertain and failure.detail != PAUSED and self._calls.paused.probe in batch.calls:
            self.end_pause()  # such a probe is repeated until its deadline, even if the refusal concerns only itself

    def _renumber(self, batch: PendingBatch, failure: Failure) -> None:
        """Requeue the calls of a batch that was certainly not applied. Each gets its own batch if that may help."""
        batch.session.finish_batch(batch)
        calls = [call for call in batch.calls if call.id in self._calls.by_id]
        for call in calls:
            call.pending_send = None
            call.refusal = failure
            call.needs_own_batch = call.needs_own_batch or may_pass_alone(failure)
        self._calls.waiting.extend(calls)
        self._calls.is_shuffled = True

    def _fail_callers(self, pending: PendingSend, failure: Failure) -> None:
        """Fail all calls that wait for this reply, each with its own exception."""
        if isinstance(pending, PendingSubscription):
            pending.failure = failure
        for call in pending.callers:
            if call.id in self._calls.by_id:
                error = error_from_failure(failure)
                if isinstance(pending, PendingBatch) and not isinstance(error, NotApplied | OutcomeUnknown | Rejected):
                    cause = error
                    error = OutcomeUnknown(f"{type(cause).__name__}: {failure.text}")
                    error.__cause__ = cause
                self._calls.fail(call, error)

    def timeout_error(self, call: PendingCall) -> OctopiiError:
        """Return the exception for a call whose deadline has passed.

        That is `CallTimeout` if the outcome is open. Otherwise the exception names what has held the call up.
        """
        pending = call.pending_send
        # A request that changes nothing, such as a query, has no outcome to be in doubt about. If a node has refused
        # it, the caller gets the reason, for example `NoLeader`, even if another try is in flight or was lost.
        is_refused_read = isinstance(pending, PendingRequest) and pending.is_idempotent and call.refusal is not None
        if not call.certainly_not_applied and not is_refused_read:
            return self._no_reply_error(pending)

        is_unsent = pending is None
        if is_unsent and self._holds_back_commands():
            return OverloadTimeout("the cluster is overloaded: this call has timed out behind earlier ones, unsent")

        endpoints = self._inflight.endpoints
        refusal = call.refusal or self.last_refusal
        if refusal is not None and refusal.kind in NOT_APPLIED_KINDS:
            error = error_from_failure(refusal)
            if type(error) is NoLeader and endpoints.unreachable:
                # The node that has answered may be cut off, for example by its release, from a cluster that works.
                text = f"{error}; unreachable: {format_reasons(endpoints.unreachable)}"
                return NoLeader(text, leader=error.leader, unreachable=endpoints.unreachable)
            if not isinstance(error, RefusedError):  # a `RefusedError` concerns one node, not the cluster
                return error

        session = self._batches.session
        if is_unsent and session is not None and session.open_batches:
            return Overloaded("the session's window was full until the deadline", limit="session_window_calls")

        if endpoints.refusal is not None:  # every configured address has refused the connection
            return endpoints.refusal
        if refusal is not None:
            text = refusal.text
        else:
            dialled = dict.fromkeys(endpoints.dialled, "no reply yet")
            text = format_reasons(dialled | endpoints.unreachable) or "timed out"
        return NoLeader(f"no leader was reachable in time: {text}", unreachable=endpoints.unreachable)

    def _no_reply_error(self, pending: PendingSend | None) -> CallTimeout:
        """Return the exception for a call with a try that is still in flight, or was lost."""
        if pending is not None and pending.runs_user_query:
            text = "timed out before the query had returned"
        elif isinstance(pending, PendingRequest) and isinstance(pending.template, ForceSnapshot):
            text = (
                f"timed out: {pending.address} has reported no progress of the snapshot; check that node, or raise the "
                "timeout if it runs release 1.8, which reports none"
            )
        elif isinstance(pending, PendingRequest) and isinstance(pending.template, FetchSnapshot):
            text = f"timed out: {pending.address} has not sent the next part of the snapshot; check that node"
        else:
            text = "timed out; the call may have been applied, or may still be"
        endpoints = self._inflight.endpoints
        if endpoints.tried_all and (reasons := format_reasons(endpoints.unreachable)):
            text += f"; no node is reachable now: {reasons}"
        return CallTimeout(text)

    def _holds_back_commands(self) -> bool:
        """Whether `BatchBuilder` keeps commands unsent because earlier commands are throttled or slow."""
        # `next_wake` is finite while commands are being collected, but nothing resets it during an outage. A call that
        # times out then has to report the outage, because a handler of `NoLeader` would not catch `OverloadTimeout`.
        is_outage = self._inflight.endpoints.current is None or self.last_refusal is not None
        is_collecting = self._batches.next_wake < math.inf and not is_outage
        return self._batches.would_overtake or is_collecting


def _names_a_member(pending: PendingSend) -> bool:
    """Whether it asks for a snapshot on a certain member."""
    request = pending.template if isinstance(pending, PendingRequest) else None
    return isinstance(request, ForceSnapshot) and request.member != 0


def _still_waiting(batches: list[PendingBatch]) -> list[PendingBatch]:
    """Return the batches that have callers, the oldest first. Their refusals may have arrived in any order."""
    return sorted((batch for batch in batches if batch.waiting), key=lambda batch: batch.calls[0].id)
