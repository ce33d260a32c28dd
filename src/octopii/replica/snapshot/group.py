"""`SnapshotGroup`: the parts that take snapshots, delete old ones, and exchange them with members and clients."""

from collections.abc import Callable
from typing import Final

from octopii.replica.core.group import Core
from octopii.replica.snapshot.downloads import SnapshotDownloads
from octopii.replica.snapshot.retention import Retention
from octopii.replica.snapshot.snapshot_requests import SnapshotRequests
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver, SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter


class SnapshotGroup:
    """Creates these parts, and passes events on to them."""

    def __init__(self, core: Core, *, replaces_state: Callable[[int], bool]) -> None:
        """`replaces_state(index)` tells whether the node wants a snapshot that its log already covers."""
        node, numbers = core.node, core.request_numbers
        self.snapshotter: Final = Snapshotter(
            node, core.pipeline, core.writer, lambda index, error: self.requests.on_snapshot(index, error)
        )
        self.requests: SnapshotRequests = SnapshotRequests(node, core.pipeline, self.snapshotter, numbers)
        self.sender: Final = SnapshotSender(node, numbers)
        self.receiver: Final = SnapshotReceiver(node, replaces_state, core.writer.write_manifest)
        self.retention: Final = Retention(node, core.pipeline, self.sender)
        self.downloads: Final = SnapshotDownloads(node)

    def tick(self) -> None:
        """Retry and expire transfers and requests."""
        self.sender.tick()
        if self.requests.waiting:
            self.requests.tick()
        self.downloads.tick()

    def free_disk_space(self, *, has_become_low: bool) -> None:
        """The disk is nearly full: delete the history, and take a snapshot so that the log can be trimmed."""
        if self.snapshotter.can_begin:
            self.retention.release()
        if has_become_low:
            self.snapshotter.request("the disk is nearly full")

    def close(self) -> None:
        """End all transfers, and close their files."""
        self.sender.stop_all()
        self.receiver.close()
        self.downloads.close()
