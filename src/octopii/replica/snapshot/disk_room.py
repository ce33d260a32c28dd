"""Keeps room on the disk for the next snapshot, and turns deleted data into free disk space.

Deleting data frees nothing by itself: the values are still in the log or in the last snapshot. Only a new snapshot lets
the node delete both, and that needs room first. So a disk counts as low while it still has that room, and a node with a
low disk takes snapshots for as long as its state changes.

The size of the user's state is only known from the last snapshot. So a node takes the next one early if the entries
since then could have used up much of that room.
"""

import math

from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.core.usage import NEARLY_FULL_PART
from octopii.replica.snapshot.retention import Retention
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver
from octopii.replica.snapshot.snapshotter import APPLY_PER_SNAPSHOT_TIME, DISK_IS_LOW, Snapshotter

URGENT_RETRY_SECONDS = 1.0
"""Minimum seconds between two snapshots on a low disk while the cluster refuses writes."""

RETRY_SECONDS = 60.0
"""The same while the other members have room. Writes go on then, so the state changes all the time."""

GROWTH_PART = 0.5
"""Part of the spare space by which the next snapshot may have grown before it is taken early."""

MIN_GROWTH_PART = 0.25
"""Part of `disk_low_water_bytes` by which it may always have grown. Without it, early snapshots would have no pause."""

MEASURE_FILES_SECONDS = 1.0
"""Minimum seconds between two measurements of the state's files, of which there may be many."""


class DiskRoom:
    """See the module's docstring."""

    def __init__(
        self,
        node: LocalNode,
        pipeline: ApplyPipeline,
        snapshotter: Snapshotter,
        receiver: SnapshotReceiver,
        retention: Retention,
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._snapshotter = snapshotter
        self._receiver = receiver
        self._retention = retention
        self._tried_index = 0  # the applied index when a low disk last led to a snapshot
        self._began = self._ended = -math.inf  # of that snapshot
        self._is_trying = False
        self._store_bytes = 0
        self._file_bytes, self._measure_files_at = 0, -math.inf
        self.free_bytes: int = node.directory.disk_space.free_bytes
        """The free space when no snapshot was being written, which takes some only for a while."""
        self.needed_bytes: int = 0
        """About how much free space the next snapshot needs."""

    def measure(self) -> None:
        """Estimate the next snapshot, tell the disk whether it has room for it, and take it while that is certain.

        A disk is low only for what is known, whereas the warning expects the state to grow as it did before.
        """
        pipeline, directory, snapshotter = self._pipeline, self._node.directory, self._snapshotter
        if snapshotter.is_running or self._receiver.is_receiving:
            return
        disk, newest, config = directory.disk_space, directory.snapshots.newest, self._node.config
        self._store_bytes = (
            pipeline.store_usage.saved_bytes + pipeline.job_usage.size_bytes + pipeline.idempotency_usage.result_bytes
        )
        state, growth = newest.state_size if newest else 0, snapshotter.entry_bytes
        if directory.has_scratch_on_volume:  # what is in files is copied before it is read
            state, growth = state + self._copied_bytes(state), 2 * growth
        known = state + self._store_bytes
        needed, low_water = max(known, state + int(growth * snapshotter.growing_part)), config.disk_low_water_bytes
        if self._is_scarce(needed) and snapshotter.can_begin and self._retention.release(keeps_backlog=True):
            return  # what the node can do without is no reason for a warning or a refusal
        self.free_bytes, self.needed_bytes = disk.free_bytes, needed
        if not low_water:
            return
        spare = disk.free_bytes - known - low_water
        disk.lacks_room_for_snapshot = spare < 0
        # A chunk is written after the check, and a small snapshot may use a reserve that has been released.
        directory.snapshots.keep_free_bytes = min(2 * config.disk_reserve_bytes, low_water // 2, disk.free_bytes // 2)
        if spare >= 0 and growth > GROWTH_PART * spare and growth > MIN_GROWTH_PART * low_water:
            snapshotter.request("the disk may soon have no room for it", is_routine=True)

    def _is_scarce(self, needed: int) -> bool:
        low_water, free = self._node.config.disk_low_water_bytes, self._node.directory.disk_space.free_bytes
        return bool(low_water) and needed + low_water > NEARLY_FULL_PART * free

    def _copied_bytes(self, state: int) -> int:
        """Return the part of a state that is in files. They are only measured if all of it would be too much."""
        if not self._is_scarce(2 * state + self._store_bytes):
            return state
        if (now := self._node.clock.now) >= self._measure_files_at:
            self._file_bytes = self._node.directory.measure_scratch()
            self._measure_files_at = now + MEASURE_FILES_SECONDS
        return min(state, self._file_bytes)

    def free_space(self, *, has_become_low: bool, is_urgent: bool) -> None:
        """The disk is low: delete the history, and take a snapshot if that may help, so that the log can be trimmed."""
        now, snapshotter = self._node.clock.now, self._snapshotter
        if has_become_low:
            self._tried_index, self._began, self._ended = 0, -math.inf, -math.inf
        if not snapshotter.can_begin:
            return
        self._retention.release()
        if self._is_trying:
            self._is_trying, self._ended = False, now
        took = self._ended - self._began if self._began > -math.inf else 0.0
        pause = max(URGENT_RETRY_SECONDS if is_urgent else RETRY_SECONDS, APPLY_PER_SNAPSHOT_TIME * took)
        if self._pipeline.applied_index <= self._tried_index or now < self._ended + pause:
            return
        self._began = self._ended = now
        if self._may_fit():
            self._tried_index, self._is_trying = self._pipeline.applied_index, True
            snapshotter.request(DISK_IS_LOW)

    def _may_fit(self) -> bool:
        """Whether a snapshot is worth trying. Only a try shows how much of a state in memory has been deleted."""
        directory, needed = self._node.directory, self._store_bytes
        if directory.has_scratch_on_volume and (newest := directory.snapshots.newest):  # nothing stops its copy in time
            needed += 2 * min(newest.state_size, directory.measure_scratch())
        return directory.disk_space.free_bytes - directory.snapshots.keep_free_bytes > needed
