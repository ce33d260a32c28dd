"""Snapshots that clients fetch in parts, to save them as backups."""

import msgspec

from octopii.errors import NotApplied
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.core.actions import Origin
from octopii.replica.core.local_node import LocalNode
from octopii.replica.disk.snapshots import SnapshotPayload, encode_manifest
from octopii.wire.requests import FetchSnapshot, SnapshotPart

MAX_DOWNLOADS = 4
"""Maximum snapshots that clients fetch from one node at a time. A further one replaces the longest idle one."""

IDLE_SECONDS = 60.0
"""Seconds that a snapshot stays open for the next request."""


# --- fetching ---------------------------------------------------------------------------------------------------------
class SnapshotDownload(msgspec.Struct):
    """A snapshot that a client is fetching. Its file is open, so it stays readable when a newer one replaces it."""

    manifest: SnapshotManifest
    payload: SnapshotPayload
    last_used: float
    readers: set[Origin] = set()
    """The clients that have asked for a part, and not for the last one yet."""


class SnapshotDownloads:
    """Serves snapshots to clients, for one replica."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._open: dict[int, SnapshotDownload] = {}

    def serve(self, origin: Origin, request: FetchSnapshot) -> None:
        """Reply with the requested part, or with `NotApplied` if there is no such snapshot any longer."""
        download = self._find(request.index)
        if download is None:
            which = f"at entry {request.index}" if request.index else "yet"
            error = NotApplied(f"node {self._node.config.node_id} has no snapshot {which}")
            self._node.refuse(origin, request.request_id, error)
            return
        download.last_used = self._node.clock.now
        manifest = download.manifest
        position = min(request.position, manifest.size)
        data = download.payload.read(position, min(self._node.config.snapshot_chunk_bytes, manifest.size - position))
        download.readers = self._present_readers(download) - {origin}
        if position + len(data) < manifest.size:
            download.readers.add(origin)
        self._node.outbox.reply(
            origin,
            SnapshotPart(
                request_id=request.request_id,
                index=manifest.index,
                manifest=b"" if request.position else encode_manifest(manifest),
                size=manifest.size,
                position=position,
                data=data,
            ),
        )

    def _find(self, index: int) -> SnapshotDownload | None:
        newest = self._node.directory.snapshots.newest
        if newest is not None and index in (0, newest.index) and newest.index not in self._open:
            if len(self._open) >= MAX_DOWNLOADS:
                self._close(min(self._open, key=lambda one: self._open[one].last_used))
            payload = self._node.directory.snapshots.open(newest)
            self._open[newest.index] = SnapshotDownload(newest, payload, self._node.clock.now)
        return self._open.get(index or (newest.index if newest is not None else 0))

    def _present_readers(self, download: SnapshotDownload) -> set[Origin]:
        return {origin for origin in download.readers if not self._node.connections.has_left(origin)}

    @property
    def manifests(self) -> list[SnapshotManifest]:
        """The snapshots that a client is still reading."""
        return [download.manifest for download in self._open.values() if self._present_readers(download)]

    def close_replaced(self) -> None:
        """Close the replaced snapshots that no client is reading. A deleted file takes its space while it is open."""
        newest = self._node.directory.snapshots.newest
        for index, download in list(self._open.items()):
            if download.manifest is not newest and not self._present_readers(download):
                self._close(index)

    def _close(self, index: int) -> None:
        self._open.pop(index).payload.close()

    def tick(self) -> None:
        """Close snapshots that no client has requested for a while."""
        for index in [
            index for index, download in self._open.items() if self._node.clock.now - download.last_used > IDLE_SECONDS
        ]:
            self._close(index)

    def close(self) -> None:
        """Close all snapshots."""
        for index in list(self._open):
            self._close(index)
