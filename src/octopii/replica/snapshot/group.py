"""`SnapshotGroup`: the parts that take snapshots, delete old ones, and exchange them with members and clients."""

from collections.abc import Callable
from typing import Final

from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.core.group import Core
from octopii.replica.snapshot.disk_room import DiskRoom
from octopii.replica.snapshot.downloads import SnapshotDownloads
from octopii.replica.snapshot.retention import Retention
from octopii.replica.snapshot.snapshot_requests import SnapshotRequests
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver, SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter


class SnapshotGroup:
    """Creates these parts, and passes events on to them."""

    def __init__(
        self,
        core: Core,
        *,
        replaces_state: Callable[[int], bool],
        record: Callable[[SnapshotManifest], bool],
        add_terms: Callable[[SnapshotManifest], SnapshotManifest],
    ) -> None:
        """`SnapshotReceiver` describes the first two functions, and `Snapshotter` the third."""
        node, numbers = core.node, core.request_numbers
        self.snapshotter: Final = Snapshotter(
            node, core.pipeline, core.writer, lambda index, error: self.requests.on_snapshot(index, error), add_terms
        )
        self.sender: Final = SnapshotSender(node, numbers, add_terms)
        self.receiver: Final = SnapshotReceiver(node, replaces_state, record)
        self.requests: SnapshotRequests = SnapshotRequests(
            node, core.pipeline, self.snapshotter, self.receiver, numbers
        )
        self.downloads: Final = SnapshotDownloads(node)
        self.retention: Final = Retention(node, core.pipeline, self.sender, self.downloads)
        self.room: Final = DiskRoom(node, core.pipeline, self.snapshotter, self.receiver, self.retention)
        self.snapshotter.on_begin = self.receiver.on_begin = self._make_room

    def _make_room(self) -> None:
        self.retention.make_room(unfinished=self.snapshotter.is_running + self.receiver.is_receiving)

    def tick(self) -> None:
        """Retry and expire transfers and requests."""
        self.sender.tick()
        if self.snapshotter.is_running:
            self.snapshotter.check_progress()
        if self.requests.waiting:
            self.requests.tick()
        self.downloads.tick()

    def close(self) -> None:
        """End all transfers, and close their files."""
        self.sender.stop_all()
        self.receiver.close()
        self.downloads.close()
