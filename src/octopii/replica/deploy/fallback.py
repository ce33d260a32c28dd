"""Falls back on the present state of the cluster if this program cannot load a snapshot that may be outdated.

That is the node's own snapshot, or one that it gets because it lags. A record that broke a migration may have been
deleted since, or the snapshot may need a migration that the program has dropped. The node skips the user's state and
stands by, and `fetch.py` asks for a snapshot with all commands. The node records that one, which replaces its own, only
after the program has loaded it on trial. If the trial fails, or no member has the state, the node halts.
"""

from collections.abc import Callable

from msgspec.structs import replace

from octopii.replica.apply.work import LocalFailure, RestoreResult, SnapshotManifest
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.group import Core
from octopii.replica.snapshot.snapshot_transfer import OutgoingSnapshot, SnapshotReceiver
from octopii.wire.peer_messages import DeployStatus

SOURCE_ELECTIONS = 10
"""Election timeouts for which the node waits for a leader that has the state. The others may be starting too."""

SNAPSHOT_SECONDS = 600.0
"""Seconds that such a leader may take until it sends a snapshot. It has to write the whole state first."""


def may_be_on_trial(transfer: OutgoingSnapshot, receiver: DeployStatus) -> bool:
    """Whether a standby has all of a snapshot, and may be loading it on trial. Only after that does the transfer end.

    A new script can make that take minutes. If the load hangs, the standby says so itself.
    """
    return 0 < transfer.confirmed == transfer.manifest.size and receiver.is_standby and not receiver.has_loaded


class StateFallback:
    """Follows a node from a skipped snapshot to the next one; see the module's docstring."""

    def __init__(
        self, core: Core, receiver: SnapshotReceiver, catch_up: CatchUp, halt: Callable[[LocalFailure], None]
    ) -> None:
        self._node, self._pipeline, self._writer = core.node, core.pipeline, core.writer
        self._receiver, self._catch_up, self._halt = receiver, catch_up, halt
        self._had_source_at = self._had_data_at = 0.0
        self._accepted: SnapshotManifest | None = None  # it has passed the trial, and its manifest is not written yet
        self.skipped: LocalFailure | None = None
        """Why the state machine has no state; None if it has loaded one."""

    @property
    def is_waiting(self) -> bool:
        """Whether the node has no state, and may still get one."""
        availability = self._node.availability
        return self.skipped is not None and availability.failure is None and availability.exclusion is None

    def on_restored(self, result: RestoreResult) -> None:
        """A snapshot has replaced the state, perhaps without that of the user."""
        self.skipped = result.skipped
        if self.skipped is not None:
            self._had_source_at = self._had_data_at = self._node.clock.now
            text = "cannot load its snapshot at entry %d, and asks the other members for their state: %s"
            self._node.logger.warning(text, self.skipped.index, self.skipped.reason)

    def try_first(self, received: SnapshotManifest) -> bool:
        """Begin the trial of a snapshot; False if the node has a state, or may have by the time of that trial."""
        if self.skipped is None or self._pipeline.is_restoring:
            return False
        self._pipeline.try_restore(received)
        return True

    def on_tried(self, result: RestoreResult) -> None:
        """The trial of a received snapshot has ended."""
        if result.failure is None:
            self._accepted, self._had_source_at = result.manifest, self._node.clock.now
            self._record()
        elif self.skipped is not None:
            self._node.directory.snapshots.discard(result.manifest)
            reason = "the same error" if result.failure.reason == self.skipped.reason else result.failure.reason
            self._give_up(f"the present state of the cluster, at entry {result.manifest.index}, fails too: {reason}")

    def _record(self) -> None:
        if self._accepted is not None and self._writer.write_manifest(self._accepted):
            self._accepted = None

    def step(self, leader: DeployStatus | None) -> None:
        """Give up if no snapshot comes. `leader` is the report of the leader, if that is another node."""
        node = self._node
        clock = node.clock
        self._record()
        if self.skipped is None:
            return
        if self._receiver.is_receiving or self._pipeline.is_restoring:
            self._had_data_at = clock.now
        # A leader that stands by helps only with a later state than the one that this program has failed to load.
        has_source = leader is not None and (not leader.is_standby or leader.covered > self.skipped.index)
        # Until the node has caught up, it asks for no snapshot, so that time does not count against the others.
        is_catching_up = bool(node.leadership.leader) and not self._catch_up.is_done
        if has_source or is_catching_up or self._pipeline.is_restoring:
            self._had_source_at = clock.now
        if clock.running_since(self._had_source_at) > SOURCE_ELECTIONS * node.config.election_timeout:
            self._give_up("no other member serves; once one does, this node can try the present state instead")
        elif clock.running_since(self._had_data_at) > SNAPSHOT_SECONDS:
            self._give_up("the leader has not sent the present state; see its warnings, and the free disk space here")

    def _give_up(self, why: str) -> None:
        assert self.skipped is not None
        self._halt(replace(self.skipped, reason=f"{self.skipped.reason}; {why}"))
