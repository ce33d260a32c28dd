"""Snapshots that clients ask for. Each has every command that was acknowledged before its request arrived.

A request is served like a linearizable query, on any member:

1. The leader confirms that it still leads, and names a read index (Raft thesis, section 6.4).
2. This node applies the entries up to that index.
3. The first durable snapshot at that index or a later one is the result. An older one in progress has to end first.
4. The reply waits until this node agrees with the leader's receipts for that snapshot. If the state is replaced
   before that, the request returns to step 3.

Without a leader, the request is refused, and the client tries again. A stale request needs none: its index is that of
the last entry that this node has passed to its state machine.

Steps 2 and 3 may take any time with a large state. So the timeout starts again whenever they have made progress, if the
client has asked to be told of that. A client of 1.8 would stop waiting anyway.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from octopii.errors import CallTimeout, NoLeader, NotApplied, OctopiiError, Overloaded
from octopii.replica.core.actions import Origin
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.wire.requests import Consistency, Done, ForceSnapshot, Throttled

MAX_WAITING_REQUESTS = 1024
"""Maximum requests that wait for a snapshot."""

REPORT_SECONDS = 1.0
REPORT_PART = 0.1
"""A request's progress is reported after these seconds, or after this part of its timeout if that is shorter."""

_NO_LEADER = (
    "no leader can confirm that a snapshot would be complete; start a majority of the nodes, or accept what this node "
    'has with force_snapshot(consistency="stale")'
)


class _Progress(NamedTuple):
    """Numbers that change as long as the node gets closer to the snapshot of a request."""

    applied_index: int
    received_bytes: int
    snapshot_steps: int


class PendingSnapshot(msgspec.Struct):
    """A request without a reply. Times are monotonic seconds."""

    origin: Origin
    request: ForceSnapshot
    deadline: float
    is_stale: bool
    reported_at: float
    """When the client was last told of progress; at first, when the request arrived."""
    reported: _Progress | None = None
    index: int | None = None
    """The entry that the snapshot has to include; None until the leader has named it."""
    asked_at: float = 0.0
    """When the leader was last asked."""
    has_begun: bool = False
    """Whether a snapshot was started for it. The failure of an earlier one does not concern it."""
    is_held: bool = False
    """Whether its snapshot is durable, and the reply waits for a receipt."""


class SnapshotRequests:
    """The requests for a snapshot of one node; see the module's docstring."""

    def __init__(
        self,
        node: LocalNode,
        pipeline: ApplyPipeline,
        snapshotter: Snapshotter,
        receiver: SnapshotReceiver,
        request_numbers: Iterator[int],
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._snapshotter = snapshotter
        self._receiver = receiver
        self._request_numbers = request_numbers
        self._committed_at_start = node.raft.committed
        self.waiting: dict[bytes, PendingSnapshot] = {}
        """By the context of their ReadIndex round."""

    def handle_request(self, origin: Origin, request: ForceSnapshot) -> None:
        """Accept or refuse a request."""
        context = next(self._request_numbers).to_bytes(8, "little")
        is_stale = request.consistency is Consistency.STALE
        pending = PendingSnapshot(origin, request, self._node.deadline(request), is_stale, self._node.clock.now)
        self.waiting[context] = pending
        if self._node.availability.refusal is not None:
            self._fail(context, self._node.availability.refusal)
        elif len(self.waiting) > MAX_WAITING_REQUESTS:
            text = f"{MAX_WAITING_REQUESTS} requests are already waiting for a snapshot"
            self._fail(context, Overloaded(text, limit="max_waiting_requests"))
        elif is_stale:
            pending.index = max(self._pipeline.dispatched_index, self._committed_at_start)
        else:
            self._ask_leader(context)

    def _ask_leader(self, context: bytes) -> None:
        if self._node.leadership.leader:
            self.waiting[context].asked_at = self._node.clock.now
            self._node.raft.read_index(context)
        else:
            self._fail(context, self._node.leadership.no_leader(_NO_LEADER))

    def on_read_index(self, context: bytes, index: int) -> None:
        """A leader has confirmed the round of a waiting request. The first response counts."""
        pending = self.waiting[context]
        if pending.index is None:
            pending.index = index

    def maybe_take_snapshot(self) -> None:
        """Start one snapshot for all requests whose entries are applied."""
        if not self._snapshotter.can_begin:
            return
        applied = self._pipeline.applied_index
        ready = [each for each in self.waiting.values() if self._is_served_by(each, applied)]
        for each in ready:
            each.has_begun = True
        if ready:
            self._snapshotter.request("requested by a client", is_routine=True)

    def _is_served_by(self, pending: PendingSnapshot, index: int) -> bool:
        if pending.index is None or pending.is_held:
            return False
        return pending.index <= index and (pending.is_stale or self._node.agreement.covers(pending.index))

    def on_snapshot(self, index: int, error: str) -> None:
        """A snapshot at entry `index` is durable on this node, or could not be taken."""
        for context, each in list(self.waiting.items()):
            if self._node.availability.refusal is not None:  # its state may have diverged
                self._fail(context, self._node.availability.refusal)
            elif error and each.has_begun:
                self._fail(context, NotApplied(error))
            elif not error and self._is_served_by(each, index):
                self._serve(context, each, index)

    def _serve(self, context: bytes, pending: PendingSnapshot, index: int) -> None:
        def send() -> None:
            if self.waiting.pop(context, None) is not None:  # it may have failed while it was held
                self._node.outbox.reply(pending.origin, Done(pending.request.request_id, index))

        def repeat() -> None:
            pending.is_held = False

        if pending.is_stale:
            send()
        else:
            pending.is_held = True
            self._node.agreement.hold_snapshot(index, send, repeat)

    def tick(self) -> None:
        """Ask again for rounds without a response, and fail the requests that cannot be served in time."""
        now = self._node.clock.now
        for context, each in list(self.waiting.items()):
            self._report_progress(each)
            if self._node.availability.refusal is not None:
                self._fail(context, self._node.availability.refusal)
            elif each.deadline < now:
                self._fail(context, self._timeout_error(each))
            elif each.index is None and now - each.asked_at > self._node.config.election_timeout / 2:
                self._ask_leader(context)

    def _report_progress(self, pending: PendingSnapshot) -> None:
        """Start the timeout again, here and in the client, if the node has come closer to the snapshot."""
        node, request = self._node, pending.request
        if not request.wants_progress or pending.index is None or pending.is_held:
            return
        # Later entries are no progress. A busy node goes on applying them while its snapshot hangs.
        applied = min(self._pipeline.applied_index, max(pending.index, self._snapshotter.awaited_index))
        progress = _Progress(applied, self._receiver.position, node.directory.snapshots.steps.count)
        if pending.reported is None:
            pending.reported = progress
        pause = min(REPORT_SECONDS, REPORT_PART * (pending.deadline - pending.reported_at))
        if progress != pending.reported and node.clock.now >= pending.reported_at + pause:
            pending.reported = progress
            pending.reported_at = node.clock.now
            pending.deadline = node.deadline(request)
            node.outbox.reply(pending.origin, Throttled(request.request_id))

    def _timeout_error(self, pending: PendingSnapshot) -> OctopiiError:
        if pending.index is None:
            return NoLeader(_NO_LEADER)
        text = "timed out: the snapshot is not complete yet"
        if pending.index > self._pipeline.applied_index:
            text = f"timed out: node {self._node.config.node_id} has not applied entry {pending.index} yet"
        if pending.request.wants_progress:
            text += (
                f", and node {self._node.config.node_id} has made no progress for "
                f"{self._node.clock.now - pending.reported_at:.1f} s; see its warnings in octopii status, or raise the "
                "timeout if a single command, restore() or snapshot() takes that long"
            )
        return CallTimeout(text)

    def _fail(self, context: bytes, error: OctopiiError) -> None:
        pending = self.waiting.pop(context)
        self._node.refuse(pending.origin, pending.request.request_id, error)
