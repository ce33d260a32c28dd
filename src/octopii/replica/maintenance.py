"""Keeps the log short: takes snapshots, sends them to members that lag far behind, and compacts the state."""

from collections.abc import Callable

from octopii.replica.actions import (
    ApplyResult,
    FailureCause,
    SnapshotFailed,
    SnapshotJob,
    SnapshotManifest,
    WakeupJob,
    WakeupResult,
)
from octopii.replica.apply_pipeline import ApplyPipeline
from octopii.replica.local_node import LocalNode
from octopii.replica.replicated_clock import ReplicatedClock
from octopii.replica.snapshot_transfer import SnapshotSender
from octopii.replica.writer import ReadyWriter
from octopii.wire.entries import Compact, CompareDigests, EntryItem

FIRST_RETRY_SECONDS = 1.0
"""Seconds to wait after a failed snapshot. Doubles with each failure, up to `LAST_RETRY_SECONDS`."""

LAST_RETRY_SECONDS = 60.0


class Snapshotter:
    """Takes this node's snapshots."""

    def __init__(
        self, node: LocalNode, pipeline: ApplyPipeline, writer: ReadyWriter, on_finished: Callable[[int, str], None]
    ) -> None:
        """`on_finished(index, error)` is called when a snapshot is durable, or with an error if there is none."""
        self._node = node
        self._pipeline = pipeline
        self._writer = writer
        self._on_finished = on_finished
        self._began: float | None = None  # when the snapshot in progress began
        self._requested = ""
        self._entry_bytes = 0
        self._failures = 0
        self._not_before = node.clock.now
        self.error: str = ""
        """Why the last snapshot failed; empty if it did not."""

    def on_applied(self, result: ApplyResult) -> None:
        """Count applied entries towards the next snapshot."""
        self._entry_bytes += result.entry_bytes
        config, newest = self._node.config, self._node.directory.snapshots.newest
        entries = result.index - (newest.index if newest is not None else 0)
        if entries >= config.snapshot_every_entries or self._entry_bytes >= config.snapshot_every_bytes:
            self.tick()

    def request(self, reason: str) -> None:
        """Take a snapshot as soon as possible, regardless of the counters."""
        self._requested = reason
        self.tick()

    @property
    def can_begin(self) -> bool:
        """Whether a snapshot could begin now."""
        availability = self._node.availability
        return self._began is None and not (
            self._pipeline.is_restoring or availability.failure or availability.exclusion
        )

    def tick(self) -> None:
        """Take a snapshot if one is due."""
        config, pipeline = self._node.config, self._pipeline
        if not self.can_begin:
            return
        newest = self._node.directory.snapshots.newest.index if self._node.directory.snapshots.newest is not None else 0
        entries = pipeline.applied_index - newest
        reason = self._requested
        if not reason and self._node.clock.now >= self._not_before and self._is_worthwhile:
            if entries >= config.snapshot_every_entries:
                reason = f"{entries} entries since the last one"
            elif self._entry_bytes >= config.snapshot_every_bytes:
                reason = f"{self._entry_bytes} bytes of entries since the last one"
        if not reason:
            return
        self._requested = ""
        if entries <= 0:
            self._on_finished(newest, "")
            return
        self._began = self._node.clock.now
        self._entry_bytes = 0
        self._node.outbox.job(SnapshotJob(reason))

    @property
    def _is_worthwhile(self) -> bool:
        """Whether a large state in files may be written again: only after as many bytes of entries."""
        directory = self._node.directory
        newest = directory.snapshots.newest
        return newest is None or not directory.uses_scratch_dir or self._entry_bytes >= newest.size

    def on_written(self, manifest: SnapshotManifest) -> None:
        """The payload of a snapshot is on disk: write its manifest, unless the snapshot is no longer useful."""
        failure, newest = self._node.availability.failure, self._node.directory.snapshots.newest
        if failure is not None and failure.cause is FailureCause.DIVERGENCE:
            self.on_failed(SnapshotFailed("its state has diverged from the other members'", manifest))
        elif newest is not None and newest.index >= manifest.index:
            self.on_failed(SnapshotFailed("a newer one was received in the meantime", manifest))
        elif not self._writer.write_manifest(manifest):
            self.on_failed(SnapshotFailed("the disk is full", manifest))

    def on_failed(self, result: SnapshotFailed) -> None:
        """Keep the log, and retry later."""
        newest = self._node.directory.snapshots.newest
        if result.manifest is not None:
            self._node.directory.snapshots.discard(result.manifest)
            if newest is not None and newest.index >= result.manifest.index:
                self.on_durable(newest)  # received in the meantime
                return
        self._began = None
        self._node.statistics.snapshots.failed += 1
        self._failures += 1
        wait = min(FIRST_RETRY_SECONDS * 2 ** (self._failures - 1), LAST_RETRY_SECONDS)
        self._not_before = self._node.clock.now + wait
        node_id = self._node.config.node_id
        self.error = f"node {node_id} could not take a snapshot: {result.reason}; it keeps its log and will retry"
        self._on_finished(0, self.error)

    def on_durable(self, manifest: SnapshotManifest) -> None:
        """A snapshot is durable, either taken here or received."""
        if self._began is not None:
            self._node.statistics.snapshots.taken += 1
            took = self._node.clock.now - self._began
            text = "took a snapshot of %s bytes at entry %d in %.1f s"
            self._node.logger.info(text, f"{manifest.size:,}", manifest.index, took)
        self._began = None
        self._failures = 0
        self.error = ""
        self._on_finished(manifest.index, "")


class LeaderMaintenance:
    """What only a leader does from time to time: it has the replicas compared and the state compacted, and sends
    snapshots to members that lag far behind.
    """

    def __init__(
        self, node: LocalNode, sender: SnapshotSender, clock: ReplicatedClock, propose: Callable[[EntryItem], None]
    ) -> None:
        self._node = node
        self._sender = sender
        self._clock = clock
        self._propose = propose
        self._next_comparison = node.clock.now
        self._is_uncompared = True  # whether commands were applied since the last comparison
        self._last_compaction = node.clock.now
        self._wants_compaction = False
        self._compacted_at = 0.0  # in replicated time
        self._asks_wakeup = False  # whether the state machine may have another wake-up than the one known
        self._wakeup: float | None = None

    def on_applied(self, result: ApplyResult) -> None:
        """Note what has been done, and what the state machine wants."""
        self._is_uncompared = result.is_uncompared or (self._is_uncompared and not result.digests)
        self._wants_compaction = result.wants_compaction
        if result.compacted:
            self._last_compaction = self._node.clock.now
            self._compacted_at = result.time.monotonic / 1e9
        if (result.results or result.compacted) and self._node.directory.state_machine.has_wakeups:
            self._asks_wakeup = True

    def on_wakeup(self, result: WakeupResult) -> None:
        """The state machine has said when it has to be compacted next."""
        self._wakeup = result.wakeup

    def on_leadership_change(self) -> None:
        """Begin with full intervals, regardless of the former leader."""
        self._next_comparison = self._node.clock.now + self._node.config.digest_interval
        self._is_uncompared = True
        self._last_compaction = self._node.clock.now
        self._asks_wakeup = self._node.directory.state_machine.has_wakeups
        self._wakeup = None

    @property
    def _has_to_wake(self) -> bool:
        """Whether the wake-up is due. One that the last compaction has left in the past waits for the interval."""
        return self._wakeup is not None and self._compacted_at < self._wakeup <= self._clock.read().monotonic / 1e9

    def tick(self) -> None:
        """Do what is due."""
        now = self._node.clock.now
        if self._asks_wakeup:
            self._asks_wakeup = False
            self._node.outbox.job(WakeupJob())
        if self._is_uncompared and now >= self._next_comparison:
            self._next_comparison = now + self._node.config.digest_interval
            self._propose(CompareDigests())
        is_late = self._wants_compaction and now - self._last_compaction >= self._node.config.compact_interval
        if is_late or self._has_to_wake:
            self._last_compaction = now
            self._wakeup = None  # the state machine is asked again when it has compacted
            self._propose(Compact())
        if self._node.directory.snapshots.newest is not None:
            for peer in self._node.raft.peers():
                self._maybe_send_snapshot(peer, self._node.directory.snapshots.newest)

    def _maybe_send_snapshot(self, peer: int, newest: SnapshotManifest) -> None:
        """Send a peer a snapshot if it lags far behind, and the snapshot is smaller than the missing entries."""
        store, match = self._node.directory.store, self._node.raft.match_index(peer)
        lag = store.last_index() - match
        if (
            lag > self._node.config.snapshot_lag_threshold
            and 0 < match < newest.index  # 0: this leader does not know its log yet
            and peer in self._node.connected
            and peer not in self._sender.peers
            and newest.size < store.size_from(max(match + 1, store.first_index()))
        ):
            self._node.logger.info("node %d lags by %d entries: sending it a snapshot", peer, lag)
            self._node.raft.send_snapshot(peer)
