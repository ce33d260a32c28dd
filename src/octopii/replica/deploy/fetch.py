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

from octopii.environment.scripts import ScriptRun
from octopii.replica.apply.work import DropWork, RestoreResult, SnapshotManifest
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.group import Core
from octopii.replica.deploy.fallback import StateFallback
from octopii.replica.deploy.standby import Standby
from octopii.wire.peer_messages import DeployStatus, SnapshotRequest


class SnapshotFetcher:
    """Requests and loads snapshots while this node stands by."""

    def __init__(self, core: Core, standby: Standby, fallback: StateFallback, catch_up: CatchUp) -> None:
        self._node = core.node
        self._pipeline = core.pipeline
        self._standby = standby
        self._fallback = fallback
        self._catch_up = catch_up
        directory = core.node.directory
        self._own = directory.snapshots.newest  # the snapshot with which this process has started
        self._durable = self._own  # the last snapshot that has reached the disk
        saved = directory.checkpoints.newest
        self._was_stopped = saved is not None and saved.is_final
        self._is_recent = False  # whether a snapshot from the leader was loaded
        self._needed = 0  # the lowest index of a snapshot that has to be loaded; 0 if there is no need
        self._lowest = 0  # any snapshot before this index has been loaded, or too many entries follow it
        self._wanted = 0  # the lowest index of a snapshot that has to be received; 0 if there is no need
        self._next_request = self._loading_since = core.node.clock.now
        self.has_loaded: bool = False
        """Whether this program has loaded a recent snapshot, and the node has caught up with the log."""
        self.load_seconds: float = 0.0
        """The longest time that loading a snapshot has taken."""
        self.ahead_bytes: int = 0
        """This attribute and the next two are those of `DeployStatus`."""
        self.rest_bytes: int = 0
        self.failed_precopy: int = 0
        self.script_runs: tuple[ScriptRun, ...] = ()
        """The new scripts of this program, as the last load that has run all of them has timed them."""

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
        self.script_runs = result.script_runs or self.script_runs
        self._is_recent = self._is_recent or manifest is not self._own
        self.has_loaded = self.has_loaded and self._fallback.skipped is None
        self._needed = 0
        self._lowest = manifest.index + 1
        if self._loading_since:
            self.load_seconds = max(self.load_seconds, self._node.clock.now - self._loading_since)
            self._loading_since = 0.0

    def step(self, leader: DeployStatus | None) -> None:
        """Ask for a snapshot, or load one. `leader` is the report of the leader, if that is another node."""
        standing = self._standby.standing
        assert self._standby.is_on, "a node that serves keeps its state"
        if self._pipeline.is_restoring or not self._catch_up.is_done or not standing.active.name:
            return
        if self._holds_useless_state(leader):
            self._node.outbox.submit(DropWork())  # a repeated `DropWork` does nothing
            return
        if self._has_passed_trial():
            self.has_loaded = True
        if standing.needs_snapshot and self._lowest > standing.precopy.began_at:
            # A pre-copy gets only one snapshot. This node has loaded that snapshot or found it too old, and still does
            # not follow. The leader gives the pre-copy up when no majority can follow it any more (`phases.py`).
            self.failed_precopy = standing.precopy.began_at

        self._update_needed(leader)
        if self._durable is not None and 0 < self._needed <= self._durable.index:
            self._load(self._durable)
        else:
            self._request_snapshot(leader)

    def _holds_useless_state(self, leader: DeployStatus | None) -> bool:
        """Whether the state was only loaded, never served, and lacks a command that an active leader has applied.

        A node that has served is just waiting for its restart. It keeps its state, because freeing a large state would
        delay the calls that it passes on.
        """
        is_led_by_active = leader is not None and leader.has_state and not leader.is_standby
        return self._standby.standing.is_outdated and is_led_by_active and not self._standby.has_served

    def _has_passed_trial(self) -> bool:
        """Whether this program has shown that it can load a recent state of the cluster."""
        if self._fallback.skipped is not None:
            return False
        if not self._standby.standing.needs_snapshot or self._is_recent or self._standby.has_served:
            return True
        return self._was_stopped and self._own is not None  # the snapshot of a clean stop counts as recent

    def _update_needed(self, leader: DeployStatus | None) -> None:
        """Decide which entry the next snapshot that this node loads has to include."""
        needed = self._needed_index(leader)
        if not needed:
            self._needed = 0
            return
        if self._needed:
            # Under load, the node misses further commands while a snapshot is on its way. If the goal moved with these
            # commands, every snapshot would be too old when it arrives. So the earlier goal stays.
            needed = min(self._needed, needed)
        # A snapshot can hold commands in place of their effect, so that the node still needs a snapshot after loading
        # it. Without this bound, the node would load the same snapshot again and again, and never ask for the leader's.
        self._needed = max(needed, self._lowest)

    def _needed_index(self, leader: DeployStatus | None) -> int:
        """Return the entry that a snapshot has to include at this moment; 0 if the node need not load a snapshot.

        The comments name the reasons in the module's docstring.
        """
        standing = self._standby.standing
        local = self._node.directory.local_program
        if leader is None or not standing.needs_snapshot:
            return 0
        if leader.is_standby:  # to prepare
            runs_next = local.runs(leader.program) and not self._standby.runs_active
            return standing.first_missed if runs_next and leader.covered > self._standby.covered else 0
        precopy = standing.precopy
        is_precopy_for_us = precopy.term == self._node.raft.term and local.runs(precopy.program)
        if is_precopy_for_us and precopy.began_at > self.failed_precopy:  # to follow
            return precopy.began_at
        if self._standby.runs_active or local.runs(standing.active.held_for) or not self.has_loaded:
            return standing.last_missed  # to serve, to prepare, or to try
        return 0

    def _request_snapshot(self, leader: DeployStatus | None) -> None:
        """Ask the leader, at most once in a tick, if the node lacks a snapshot to load or to trim its log with."""
        node = self._node
        if self._needed:
            self._wanted = self._needed
        elif self._is_log_long():
            stored_index = self._durable.index if self._durable is not None else 0
            self._wanted = stored_index + 1
        else:
            self._wanted = 0
        if self._wanted and leader is not None and node.clock.now >= self._next_request:
            self._next_request = node.clock.now + node.config.tick_interval
            node.outbox.send(node.leadership.leader, SnapshotRequest(self._wanted))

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
