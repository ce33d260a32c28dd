"""Gets a standby the leader's snapshot. A standby takes none itself, and needs one for any of these reasons:

to serve     It runs the active program, but has missed commands.
to prepare   Commands are held for its program, or a leader with its program is about to switch.
to follow    The leader has begun a pre-copy for its program. One snapshot has to do.
to try       It has to show that its program can load the state. The snapshot of its own clean stop will do,
             unless the program cannot load that one (`fallback.py`).
to trim      Its log has become long. It keeps this snapshot without loading it, because it may be unable to.

A loaded state is of no use once an active leader has applied a later command: any switch has to include that command.
The standby frees such a state before it reports `has_loaded`, because commands would otherwise wait for that.
"""

from octopii.replica.apply.work import DropWork, RestoreResult, SnapshotManifest
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.group import Core
from octopii.replica.deploy.fallback import StateFallback
from octopii.replica.deploy.standby import Standby
from octopii.wire.peer_messages import DeployStatus, SnapshotRequest


class SnapshotFetcher:
    """Requests and loads snapshots while this node stands by."""

    def __init__(self, core: Core, standby: Standby, fallback: StateFallback, catch_up: CatchUp) -> None:
        self._node, self._pipeline = core.node, core.pipeline
        self._standby, self._fallback, self._catch_up = standby, fallback, catch_up
        directory = core.node.directory
        self._durable = self._own = directory.snapshots.newest
        saved = directory.checkpoints.newest
        self._was_stopped = saved is not None and saved.is_final
        self._is_recent = False  # whether a snapshot from the leader was loaded
        self._needed = 0  # the lowest index of a snapshot that has to be loaded; 0 if none has
        self._lowest = 0  # any snapshot before this index has been loaded, or too many entries follow it
        self._wanted = 0  # the lowest index of one that has to be received; 0 if none has
        self._next_request = self._loading_since = core.node.clock.now
        self.has_loaded: bool = False
        """Whether this program has loaded a recent snapshot, and the node has caught up with the log."""
        self.load_seconds: float = 0.0
        """The longest time that loading a snapshot has taken."""
        self.ahead_bytes: int = 0
        """This attribute and the next two are those of `DeployStatus`."""
        self.rest_bytes: int = 0
        self.failed_precopy: int = 0

    def accepts_snapshot(self, index: int) -> bool:
        """Whether a snapshot is useful although the log covers it."""
        return 0 < self._wanted <= index and self._standby.is_on

    def on_durable(self, manifest: SnapshotManifest) -> None:
        """A snapshot is on disk."""
        self._durable = manifest

    def on_restored(self, result: RestoreResult) -> None:
        """A snapshot has replaced the state. Call this after the same method of the fallback."""
        manifest = result.manifest
        self.rest_bytes = manifest.size if result.rest_bytes is None else result.rest_bytes
        self.ahead_bytes = manifest.size - self.rest_bytes
        self._is_recent = self._is_recent or manifest is not self._own
        self.has_loaded = self.has_loaded and self._fallback.skipped is None
        self._needed, self._lowest = 0, manifest.index + 1
        if self._loading_since:
            self.load_seconds = max(self.load_seconds, self._node.clock.now - self._loading_since)
            self._loading_since = 0.0

    def step(self, leader: DeployStatus | None) -> None:
        """Ask for a snapshot, or load one. `leader` is the report of the leader, if that is another node."""
        node, standing = self._node, self._standby.standing
        assert self._standby.is_on, "a node that serves keeps its state"
        if self._pipeline.is_restoring or not self._catch_up.is_done or not standing.active.name:
            return
        is_led_by_active = leader is not None and leader.has_state and not leader.is_standby
        if standing.is_outdated and is_led_by_active and not self._standby.has_served:
            node.outbox.submit(DropWork())  # a repeated one does nothing
            return
        is_own_recent = self._standby.has_served or (self._was_stopped and self._own is not None)
        if self._fallback.skipped is None and (not standing.needs_snapshot or self._is_recent or is_own_recent):
            self.has_loaded = True
        if standing.needs_snapshot and self._lowest > standing.precopy.began_at:
            self.failed_precopy = standing.precopy.began_at
        needed = self._needed_index(leader)
        needed = min(self._needed or needed, needed)  # under load, a moving goal would never be reached
        self._needed = needed and max(needed, self._lowest)
        stored = self._durable.index if self._durable is not None else 0
        if self._durable is not None and 0 < self._needed <= stored:
            self._load(self._durable)
            return
        self._wanted = self._needed or (stored + 1 if self._is_log_long() else 0)
        if self._wanted and leader is not None and node.clock.now >= self._next_request:
            self._next_request = node.clock.now + node.config.tick_interval
            node.outbox.send(node.leadership.leader, SnapshotRequest(self._wanted))

    def _needed_index(self, leader: DeployStatus | None) -> int:
        standing, local = self._standby.standing, self._node.directory.local_program
        if leader is None or not standing.needs_snapshot:
            return 0
        if leader.is_standby:
            is_next = local.runs(leader.program) and not self._standby.runs_active
            return standing.first_missed if is_next and leader.covered > self._standby.covered else 0
        precopy = standing.precopy
        if (
            precopy.term == self._node.raft.term
            and local.runs(precopy.program)
            and precopy.began_at > self.failed_precopy
        ):
            return precopy.began_at
        is_needed = self._standby.runs_active or local.runs(standing.active.held_for) or not self.has_loaded
        return standing.last_missed if is_needed else 0

    def _load(self, manifest: SnapshotManifest) -> None:
        pipeline = self._pipeline
        self._wanted = 0
        if manifest.index > pipeline.dispatched_index or manifest is not self._node.directory.snapshots.newest:
            return  # the log, or a later snapshot, is on its way
        if pipeline.can_rewind_to(manifest):
            self._loading_since = self._node.clock.now
            pipeline.rewind_to(manifest)
        else:
            self._node.logger.info(
                "needs a newer snapshot: too many entries follow the one at entry %d", manifest.index
            )
            self._lowest = manifest.index + 1

    def _is_log_long(self) -> bool:
        directory, config = self._node.directory, self._node.config
        newest = directory.snapshots.newest
        start = max(newest.index + 1 if newest is not None else 1, directory.store.first_index())
        size = directory.store.size_from(start)
        if newest is not None and directory.uses_scratch_dir and size < newest.size:
            return False  # the leader does not write such a large state again either
        return self._standby.index - start >= config.snapshot_every_entries or size >= config.snapshot_every_bytes
