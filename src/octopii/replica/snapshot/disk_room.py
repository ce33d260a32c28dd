"""Keeps room on the disk for the next snapshot, and turns deleted data into free disk space.

Deleting data frees nothing by itself: the values are still in the log or in the last snapshot. Only a new snapshot lets
the node delete both, and that needs room first. So a disk counts as low while it still has that room, and a node with a
low disk takes snapshots for as long as its state changes.
"""

import math

from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.snapshot.retention import Retention
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver
from octopii.replica.snapshot.snapshotter import APPLY_PER_SNAPSHOT_TIME, Snapshotter

URGENT_RETRY_SECONDS = 1.0
"""Minimum seconds between two snapshots on a low disk while the cluster refuses writes."""

RETRY_SECONDS = 60.0
"""The same while the other members have room. Writes go on then, so the state changes all the time."""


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
        self.free_bytes: int = node.directory.disk_space.free_bytes
        """The free space when no snapshot was being written, which takes some only for a while."""
        self.needed_bytes: int = 0
        """About how much free space the next snapshot needs."""

    def measure(self) -> None:
        """Estimate the next snapshot, and tell the disk whether it has room for it.

        The size of the user's state is only known from the last snapshot. A disk is low only for what is known, whereas
        the warning also counts a first snapshot as large as the log, and the copy that a state in files may need.
        """
        pipeline, directory = self._pipeline, self._node.directory
        if self._snapshotter.is_running or self._receiver.is_receiving:
            return
        disk, newest = directory.disk_space, directory.snapshots.newest
        state = 0 if newest is None else newest.state_size
        self._store_bytes = (
            pipeline.store_usage.saved_bytes + pipeline.job_usage.size_bytes + pipeline.idempotency_usage.result_bytes
        )
        config, known = self._node.config, state + self._store_bytes
        self.free_bytes = disk.free_bytes
        if config.disk_low_water_bytes:
            disk.lacks_room_for_snapshot = disk.free_bytes < known + config.disk_low_water_bytes
            # A chunk is written after the check, and a small snapshot may use a reserve that has been released.
            directory.snapshots.keep_free_bytes = min(
                2 * config.disk_reserve_bytes, config.disk_low_water_bytes // 2, disk.free_bytes // 2
            )
        if newest is None:
            self.needed_bytes = max(known, self._snapshotter.entry_bytes)
        else:
            self.needed_bytes = known + state * directory.uses_scratch_dir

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
        if self._pipeline.applied_index > self._tried_index and now >= self._ended + pause and self._may_fit():
            self._tried_index, self._began, self._is_trying = self._pipeline.applied_index, now, True
            snapshotter.request("the disk is nearly full")

    def _may_fit(self) -> bool:
        """Whether a snapshot is worth trying. Only a try shows how much of a state in memory has been deleted."""
        directory = self._node.directory
        return directory.disk_space.free_bytes - directory.snapshots.keep_free_bytes > (
            self.needed_bytes if directory.uses_scratch_dir and directory.snapshots.newest else self._store_bytes
        )
