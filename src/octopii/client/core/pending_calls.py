"""The calls of a client that are in progress, and the outcomes that its driver has not taken yet."""

import math
from collections import deque
from typing import TypeAlias

import msgspec

from octopii.client.core.inflight import InflightRequests
from octopii.client.core.lease_keeper import LeaseKeeper
from octopii.client.core.limits import ClientLimits
from octopii.client.core.session import (
    PausedCommands,
    PendingBatch,
    PendingCall,
    PendingRequest,
)
from octopii.client.core.subscriptions import PendingSubscription
from octopii.errors import (
    OctopiiError,
    Overloaded,
    ShuttingDown,
    WrongCluster,
)
from octopii.store.messages import WatchedChanges
from octopii.wire.entries import CommandResult
from octopii.wire.requests import (
    Done,
    JobsReply,
    SnapshotPart,
    StatusReply,
)

CallResult: TypeAlias = list[CommandResult] | WatchedChanges | Done | StatusReply | SnapshotPart | JobsReply
"""Result of a call: the results of `propose` or `query`, or the reply to `request`."""


class FinishedCalls(msgspec.Struct, frozen=True, gc=False):
    """These calls have finished, as pairs of call id and result."""

    results: list[tuple[int, CallResult]]


class FailedCall(msgspec.Struct, frozen=True, gc=False):
    """This call has failed. The exception belongs to this call only and may be raised."""

    call_id: int
    error: OctopiiError


class PendingCalls:
    """Each call that is added ends once: with `resolve`, `fail` or `forget`."""

    def __init__(self, limits: ClientLimits, inflight: InflightRequests, leases: LeaseKeeper) -> None:
        self._limits = limits
        self._inflight = inflight
        self._leases = leases
        self.by_id: dict[int, PendingCall] = {}
        self._limited = 0  # the calls with `is_limited`
        self.pending_bytes: int = 0
        self.next_id: int = 1
        self.first_deadline: float = math.inf
        self.waiting: deque[PendingCall] = deque()
        """Proposals without sequence numbers."""
        self.is_shuffled: bool = False
        """Whether refused calls have returned to `waiting`, in any order."""
        self.paused: PausedCommands = PausedCommands()
        self.results: list[tuple[int, CallResult]] = []
        self.failed: list[FailedCall] = []
        self.closed: str = ""
        """The reason, once the client is closed."""

    def add(self, commands: list[bytes], size: int, deadline: float, is_limited: bool = True) -> PendingCall:
        """Begin a call. Raises `Overloaded` or `ShuttingDown`."""
        limits = self._limits
        if self.closed:
            raise ShuttingDown(self.closed)
        if is_limited and self._limited >= limits.max_pending_calls:
            raise Overloaded(f"{self._limited} calls are in progress", limit="max_pending_calls")
        if self.by_id and self.pending_bytes + size > limits.max_pending_bytes:
            raise Overloaded(f"calls with {self.pending_bytes} bytes are in progress", limit="max_pending_bytes")
        call = PendingCall(self.next_id, deadline, commands, size)
        call.is_limited = is_limited
        self._limited += is_limited
        self.next_id += 1
        self.by_id[call.id] = call
        self.pending_bytes += size
        if deadline < self.first_deadline:
            self.first_deadline = deadline
        return call

    def restore_order(self) -> None:
        """Put the waiting proposals into the order in which they were made."""
        self.waiting = deque(sorted(self.waiting, key=lambda call: call.id))
        self.is_shuffled = False

    def resolve(self, call: PendingCall, result: CallResult) -> None:
        """End a call with its result, unless it has ended."""
        if self.by_id.pop(call.id, None) is not None:
            self.pending_bytes -= call.size
            self._limited -= call.is_limited
            if call.id in self._leases.rounds:
                self._leases.on_answer(call.id)
            else:
                self.results.append((call.id, result))

    def fail(self, call: PendingCall, error: OctopiiError) -> None:
        """End a call with an error."""
        self.forget(call)
        self.lose_leases(error)
        if self._leases.rounds.pop(call.id, None) is None:
            self.failed.append(FailedCall(call.id, error))

    def forget(self, call: PendingCall) -> None:
        """Remove a call. A request without remaining callers is not resent."""
        del self.by_id[call.id]
        self.pending_bytes -= call.size
        self._limited -= call.is_limited
        pending = call.pending_send
        if isinstance(pending, PendingSubscription):
            pending.waiter = None  # the subscription goes on: its user may ask for the next result
        elif call in self.paused.calls:
            del self.paused.calls[call]
        elif pending is None:
            self.waiting.remove(call)
        elif isinstance(pending, PendingRequest):
            self._inflight.cancel(pending)
        elif isinstance(pending, PendingBatch):
            pending.waiting -= 1
            if not pending.waiting:
                pending.session.finish_batch(pending)
                self._inflight.cancel(pending)

    def lose_leases(self, error: OctopiiError | None) -> None:
        """After `WrongCluster`, give up all leases. The new cluster may not know them, and grant their locks."""
        if isinstance(error, WrongCluster):
            self.failed += [FailedCall(call_id, WrongCluster(str(error))) for call_id in self._leases.take_all()]
