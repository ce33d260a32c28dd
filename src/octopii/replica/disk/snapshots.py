"""Snapshots on disk: payload files, and the manifests that make them valid.

A payload is one file in the node's data directory. It holds the bytes that the state machine's `snapshot` returned,
followed by those of the built-in store, and by the sessions. (The sessions' cached results may be far larger than a log
record, so they are not part of the manifest.) A manifest is a record of the topic `snapshots`. It holds size and
checksum of the payload, and the rest of the replicated state: membership, member list, clock.

A snapshot is taken in these steps:

1. Write the payload under a temporary name. Sync every few MiB, so that no single sync has to wait for a gigabyte.
2. Sync the file, rename it to its final name, and sync the directory.
3. Read the file back and compare its checksum. Also ask the state machine whether it could restore it. The log behind
   the snapshot will be deleted, so a snapshot that cannot be restored would lose the state for good.
4. Write the manifest to the topic `snapshots`. The snapshot is valid once that record is synced.
5. Delete earlier snapshots and trim the log, except for the history that `snapshot/retention.py` keeps.

A crash before step 4 is complete leaves a file without a manifest. The next open deletes it. The newest manifest
counts; the one before it is kept until the newest is durable. An earlier one is part of the history for as long as its
payload and the log after it exist.
"""

import contextlib
import errno
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

import msgspec
import xxhash

from octopii.base.deletion import free_in_steps
from octopii.errors import CorruptLogError, ShuttingDown
from octopii.raft import Snapshot, SnapshotMetadata, SnapshotTemporarilyUnavailable
from octopii.replica.apply.sessions import encode_session
from octopii.replica.apply.work import CapturedSnapshot, SnapshotFailed, SnapshotManifest, SnapshotWritten
from octopii.replica.disk.storage import SCAN_BYTES, last_record
from octopii.replica.disk.tasks import RunTask, run_at_once
from octopii.state_machine import snapshot_advice
from octopii.walrus import Log
from octopii.walrus.filesystem import File, FileSystem, RealFile
from octopii.wire.entries import Buffer, checked_decode
from octopii.wire.frames import MalformedMessage

DEFAULT_SYNC_BYTES = 4 << 20
"""Bytes written between two syncs, for callers that do not pass `Config.snapshot_sync_bytes`."""

MAX_PAYLOAD_BYTES = (1 << 63) - 1
"""Maximum bytes of a payload. Positions in it are signed 64-bit integers on the wire."""

COPY_BYTES = 1 << 20
"""Bytes read at a time to verify a payload."""

_INCOMING_PREFIX = "incoming-"
_NAME_PREFIX = "snapshot-[0-9]{20}-[0-9]{10,}"
_PAYLOAD_NAME = re.compile(rf"({_NAME_PREFIX})-[0-9a-f]{{16}}")
_OWN_NAME = re.compile(rf"({_INCOMING_PREFIX})?{_PAYLOAD_NAME.pattern}|{_NAME_PREFIX}\.writing")
"""The names of all files that this module writes. Any other file is a user's, such as "snapshot-monday.backup"."""

_Step = TypeVar("_Step")

_encode_manifest = msgspec.msgpack.Encoder().encode
_manifest_decoder = msgspec.msgpack.Decoder(SnapshotManifest)


def is_payload_name(name: str) -> bool:
    """Whether a file with this name is the payload of a snapshot."""
    return _PAYLOAD_NAME.fullmatch(name) is not None


def encode_manifest(manifest: SnapshotManifest) -> bytes:
    """Encode a manifest, for the topic and for the wire."""
    return _encode_manifest(manifest)


def decode_manifest(data: bytes) -> SnapshotManifest:
    """Decode a manifest. Raises `MalformedMessage`."""
    manifest = checked_decode(_manifest_decoder, data, "manifest")
    if manifest.index < 1 or manifest.term < 1 or manifest.sessions < 0 or manifest.checksum < 0:
        raise MalformedMessage(f"manifest: index {manifest.index}, term {manifest.term}, {manifest.sessions} sessions")
    parts = manifest.state_size, manifest.store_size
    if min(parts) < 0 or not sum(parts) <= manifest.size <= MAX_PAYLOAD_BYTES:
        raise MalformedMessage(f"manifest: {parts[0]} bytes of state and {parts[1]} of the store in {manifest.size}")
    return manifest


class PayloadWriter:
    """Writes the chunks of a payload to an open file, from byte `start` on, and syncs every `sync_bytes`."""

    def __init__(self, file: File, *, start: int = 0, sync_bytes: int = DEFAULT_SYNC_BYTES) -> None:
        file.truncate(start)
        self._file = file
        self._start = start
        self._sync_bytes = sync_bytes
        self._unsynced = 0
        self._digest = xxhash.xxh3_64()
        self.size: int = 0
        """Bytes written so far."""

    def write(self, chunk: Buffer) -> None:
        """Write the next chunk."""
        self._file.write_at(chunk, self._start + self.size)
        self._digest.update(chunk)
        self.size += len(chunk)
        self._unsynced += len(chunk)
        if self._unsynced >= self._sync_bytes:
            self._file.datasync()
            self._unsynced = 0

    @property
    def checksum(self) -> int:
        """Checksum of the bytes written so far."""
        return self._digest.intdigest()


def _no_pause() -> None:
    """The default `pause`: do nothing."""


class StepCounter(msgspec.Struct):
    """What the thread that writes and verifies snapshots has done. The replica's thread reads it."""

    count: int = 0
    is_in_state_machine: bool = False

    def add(self) -> None:
        """Count a step that has no chunk."""
        self.count += 1

    def follow(self, steps: Iterable[_Step]) -> Iterator[_Step]:
        """Count the steps of a state machine. An empty chunk is no progress."""
        self.is_in_state_machine = True
        try:
            for step in steps:
                self.count += step != b""
                self.is_in_state_machine = False
                yield step
                self.is_in_state_machine = True
        finally:
            self.is_in_state_machine = False


def write_payload(
    file: File,
    view: CapturedSnapshot,
    *,
    sync_bytes: int = DEFAULT_SYNC_BYTES,
    pause: Callable[[], None] = _no_pause,
    follow: Callable[[Iterable[Buffer]], Iterable[Buffer]] = iter,
) -> SnapshotManifest:
    """Write the payload of a captured state to a file, and sync it; return the complete manifest."""
    payload = PayloadWriter(file, sync_bytes=sync_bytes)
    for chunk in follow(view.source):
        pause()
        payload.write(chunk)
    state_size = payload.size
    for chunk in follow(view.store):
        pause()
        payload.write(chunk)
    store_size = payload.size - state_size
    for chunk in follow(map(encode_session, view.sessions)):
        payload.write(chunk)
    file.datasync()
    return msgspec.structs.replace(
        view.manifest,
        sessions=len(view.sessions),
        state_size=state_size,
        store_size=store_size,
        size=payload.size,
        checksum=payload.checksum,
    )


def hash_payload(file: File, *, start: int = 0, pause: Callable[[], None] = _no_pause) -> tuple[int, int]:
    """Read a payload from byte `start` to the end of the file; return its size and checksum."""
    digest, position = xxhash.xxh3_64(), start
    while chunk := file.read_at(COPY_BYTES, position):
        digest.update(chunk)
        position += len(chunk)
        pause()
    return position - start, digest.intdigest()


def _close_in_task(run_task: RunTask, close: Callable[[], None]) -> None:
    """Close deleted files. An error does no harm: if a crash brings a file back, it is deleted again."""

    def on_done(error: Exception | None) -> None:
        if error is not None:  # the task may not have started
            with contextlib.suppress(OSError):
                close()

    run_task(close, on_done)


class _Record(msgspec.Struct, frozen=True):
    manifest: SnapshotManifest
    offset: int


class SnapshotStore:
    """The snapshots of one node.

    `write`, `write_payload`, `read_back` and `open` may run on any thread. The others belong to the replica's thread.
    """

    def __init__(
        self, log: Log, *, prefix: str, vfs: FileSystem, directory: str, sync_bytes: int = DEFAULT_SYNC_BYTES
    ) -> None:
        self._log = log
        self._sync_bytes = sync_bytes
        self._topic = f"{prefix}/snapshots"
        self._log_topic = f"{prefix}/log"
        self._vfs = vfs
        self._directory = directory
        self._writing = ""  # the path of an unfinished payload
        self._is_abandoned = False
        self.steps: Final = StepCounter()
        self.run_task: RunTask = run_at_once
        """Runs the syncs and deletions for which the replica's thread must not wait."""
        self.keep_free_bytes: int = 0
        """A snapshot is given up before it leaves less free space than this, so that the log can still be written."""
        self.newest: SnapshotManifest | None = last_record(log, self._topic, decode_manifest)
        self._recorded: dict[str, _Record] = {}  # of the payloads that exist, oldest first
        names = vfs.list_directory(directory)
        if self.newest is not None:
            self._load_earlier(set(names))
            self._note(self.newest, log.next_offset(self._topic) - 1)
        # An interrupted snapshot or transfer leaves a file without a manifest.
        self._remove([name for name in names if _OWN_NAME.fullmatch(name) and name not in self._recorded])

    def _load_earlier(self, names: set[str]) -> None:
        """Find the manifests of these files. The node can do without those that it cannot read."""
        offset, end = self._log.first_offset(self._topic), self._log.next_offset(self._topic)
        with contextlib.suppress(CorruptLogError, MalformedMessage):
            while offset < end:
                for record in self._log.read_from(self._topic, offset, SCAN_BYTES):
                    manifest, offset = decode_manifest(record.data), record.offset + 1
                    if manifest.file_name in names:
                        self._note(manifest, record.offset)

    def _note(self, manifest: SnapshotManifest, offset: int) -> None:
        self._recorded.pop(manifest.file_name, None)
        self._recorded[manifest.file_name] = _Record(manifest, offset)

    @property
    def earlier(self) -> list[SnapshotManifest]:
        """The retained snapshots before the newest, oldest first. The log has all entries after each.

        Their payloads were not verified at the open.
        """
        first, end = self._log.first_offset(self._log_topic) - 1, self.newest.index if self.newest else 0
        by_index = {each.manifest.index: each.manifest for each in self._recorded.values()}
        return [manifest for index, manifest in by_index.items() if first <= index < end]

    @property
    def oldest(self) -> SnapshotManifest | None:
        """The snapshot that the history starts from: None if the log begins at entry 1, `newest` without a history."""
        return None if self._log.first_offset(self._log_topic) <= 1 else next(iter(self.earlier), self.newest)

    def count_after(self, index: int) -> int:
        """How many snapshots were recorded after the retained one at `index`; for 0, how many manifests there are."""
        offsets = (each.offset + 1 for each in self._recorded.values() if each.manifest.index == index)
        return self._log.next_offset(self._topic) - max(offsets, default=self._log.first_offset(self._topic))

    def _remove(self, names: list[str], *, needs_space: bool = False) -> None:
        """Delete files. A file system frees their blocks at the last close, so a task can do that slow part."""
        if not names:
            return
        with contextlib.ExitStack() as files:
            files.callback(self.sync_directory)
            for path in map(self._path, names):
                with contextlib.suppress(OSError):  # then the removal frees them
                    file = self._vfs.open(path)
                    files.callback(file.close)
                    if isinstance(file, RealFile) and not needs_space:
                        files.callback(free_in_steps, file.fileno())
                self._vfs.remove(path)
            close = files.pop_all().close
        _close_in_task(run_at_once if needs_space else self.run_task, close)

    def sync_directory(self) -> None:
        """Make the names of the files durable. Any thread may call this."""
        self._vfs.sync_directory(self._directory)

    def has_payload(self, manifest: SnapshotManifest) -> bool:
        """Whether the file of a snapshot exists."""
        return self._vfs.exists(self._path(manifest.file_name))

    def _path(self, name: str) -> str:
        return f"{self._directory}/{name}"

    def raft_snapshot(self) -> Snapshot:
        """Metadata of the newest snapshot, for the Raft core."""
        if self.newest is None:
            raise SnapshotTemporarilyUnavailable("no snapshot has been taken yet")
        manifest = self.newest
        return Snapshot(
            metadata=SnapshotMetadata(index=manifest.index, term=manifest.term, conf_state=manifest.conf_state)
        )

    # --- taking a snapshot --------------------------------------------------------------------------------------------

    def write(self, view: CapturedSnapshot) -> SnapshotWritten | SnapshotFailed:
        """Write the payload of a captured state, make it durable, and read it back."""
        return self.read_back(view, self.write_payload(view))

    def read_back(
        self, view: CapturedSnapshot, written: SnapshotWritten | SnapshotFailed, pause: Callable[[], None] = _no_pause
    ) -> SnapshotWritten | SnapshotFailed:
        """Check that a snapshot's file is intact and can be restored. May run in parallel with later work items.

        `pause` is called after each step of at most 1 MiB. An exception that it raises ends the check.
        """
        if isinstance(written, SnapshotFailed):
            return written
        manifest = written.manifest

        def on_read() -> None:
            self.steps.add()
            pause()

        try:
            self.verify(manifest, on_read)
            if view.verify is not None:
                payload = self.open(manifest)
                try:
                    for _ in self.steps.follow(view.verify(manifest, payload.view())):
                        pause()
                finally:
                    payload.close()
        except CorruptLogError as error:
            return SnapshotFailed(
                f"the disk returned other bytes of {error.path} than were written; replace the disk", manifest
            )
        except (OSError, ShuttingDown) as error:
            name = type(error).__name__
            return SnapshotFailed(f"the snapshot file could not be read back: {name}: {error}", manifest, name)
        except Exception as error:  # noqa: BLE001  (the user's code may raise anything)
            reason = f"the snapshot could not be restored: {type(error).__name__}: {error}"
            return SnapshotFailed(
                f"{reason}; correct the state with a command, or fix the state machine's code",
                manifest,
                type(error).__name__,
            )
        return written

    def write_payload(self, view: CapturedSnapshot) -> SnapshotWritten | SnapshotFailed:
        """Write the payload of a captured state under its final name, and sync it. Call `read_back` next."""
        temporary = self._path(f"{view.manifest.file_name_prefix}.writing")
        try:
            self._check_wanted()
            self._writing = temporary
            with contextlib.closing(self._vfs.open(temporary, create=True)) as file:
                manifest = write_payload(
                    file, view, sync_bytes=self._sync_bytes, pause=self._check_going_on, follow=self.steps.follow
                )
            self._check_wanted()
            self._vfs.rename(temporary, self._path(manifest.file_name))
            self._writing = ""
            self.sync_directory()
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001  (user code or the disk)
            self._remove_unfinished()
            name = type(error).__name__
            return SnapshotFailed(
                f"{temporary} could not be written: {name}: {error}{snapshot_advice(error)}", exception=name
            )
        return SnapshotWritten(manifest)

    def abandon(self) -> None:
        """Write no more payloads, and delete an unfinished one: the directory may soon belong to another node."""
        self._is_abandoned = True
        self._remove_unfinished()

    def _check_wanted(self) -> None:
        if self._is_abandoned:
            raise ShuttingDown("the node has stopped")

    def _check_going_on(self) -> None:
        self._check_wanted()
        if self.keep_free_bytes and self._vfs.free_bytes(self._directory) < self.keep_free_bytes:
            raise OSError(errno.ENOSPC, "the disk has no space for it; delete data, or free some disk space")

    def _remove_unfinished(self) -> None:
        path, self._writing = self._writing, ""
        if path:
            with contextlib.suppress(OSError):  # the next open deletes it
                self._vfs.remove(path)

    def record(self, manifest: SnapshotManifest) -> None:
        """Write the manifest's record. Call `prune` once the log has been synced."""
        offset = self._log.append_for_topic(self._topic, encode_manifest(manifest), urgent=True)
        self.newest = manifest
        self._note(manifest, offset)

    def prune(
        self,
        manifest: SnapshotManifest,
        kept: list[SnapshotManifest],
        in_use: frozenset[str],
        *,
        needs_space: bool = False,
    ) -> None:
        """Delete the snapshots that a durable one has replaced, except `kept` ones and files that are being sent.

        Only with `needs_space` is their disk space free when this returns.
        """
        spared = {each.file_name for each in (*kept, manifest)}
        # A later snapshot may have been recorded while this one was being synced. It stays too.
        offset = self._recorded[manifest.file_name].offset
        self._recorded = {name: each for name, each in self._recorded.items() if name in spared or each.offset > offset}
        self._log.trim(self._topic, min(each.offset for each in self._recorded.values()))

        # The directory is listed, because it also has files without a record, such as one that was still being sent at
        # the last pruning. A file of a later entry may be about to get its record. Names sort by index and term.
        found = map(_PAYLOAD_NAME.fullmatch, self._vfs.list_directory(self._directory))
        names = [match[0] for match in found if match is not None and match[1] <= manifest.file_name_prefix]
        self._remove([name for name in names if name not in spared and name not in in_use], needs_space=needs_space)

    def discard(self, manifest: SnapshotManifest) -> None:
        """Delete a payload whose manifest will not be recorded. A newer snapshot may already have deleted it."""
        name = manifest.file_name
        # The leader may have sent the same snapshot meanwhile. That has the same name, and the node depends on it.
        is_newest = self.newest is not None and self.newest.file_name == name
        if not is_newest and self.has_payload(manifest):
            self._remove([name])

    def forget(self) -> None:
        """Ignore the snapshots that were found at open. The next open finds them again."""
        self.newest, self._recorded = None, {}

    def clear(self) -> None:
        """Drop all manifests; durable with the next sync. The next open deletes their files."""
        if self.newest is not None:
            self._log.trim(self._topic, self._log.next_offset(self._topic))
        self.forget()

    # --- reading a snapshot -------------------------------------------------------------------------------------------

    def verify(self, manifest: SnapshotManifest, pause: Callable[[], None] = _no_pause) -> None:
        """Read the whole payload and compare size and checksum. Raises `CorruptLogError`."""
        path = self._path(manifest.file_name)
        if not self._vfs.exists(path):
            raise CorruptLogError(
                f"the snapshot file {path} is missing",
                path=path,
            )
        file = self._vfs.open(path, writable=False)
        try:
            size, checksum = hash_payload(file, pause=pause)
        finally:
            file.close()
        if (size, checksum) != (manifest.size, manifest.checksum):
            raise CorruptLogError(
                f"the snapshot file {path} is corrupt: it has {size} bytes, and {manifest.size} were written, or "
                "its checksum is wrong",
                path=path,
                position=min(size, manifest.size),
            )

    def open(self, manifest: SnapshotManifest) -> "SnapshotPayload":
        """Open a payload, to restore or to send it."""
        return SnapshotPayload(self._vfs, self._path(manifest.file_name), manifest.size)

    # --- receiving a snapshot -----------------------------------------------------------------------------------------

    def receive(self, manifest: SnapshotManifest) -> "IncomingSnapshot":
        """Create the file for a payload that another node sends."""
        name = manifest.file_name
        paths = self._path(_INCOMING_PREFIX + name), self._path(name)
        return IncomingSnapshot(self._vfs, paths, manifest, self.run_task, sync_bytes=self._sync_bytes)


class SnapshotPayload:
    """An open payload. Read it in chunks, or whole as a read-only mapping."""

    def __init__(self, vfs: FileSystem, path: str, size: int) -> None:
        self._file: File = vfs.open(path, writable=False)
        self.size = size

    def read(self, position: int, size: int) -> bytes:
        """Read up to `size` bytes at `position`."""
        return self._file.read_at(size, position)

    def view(self) -> memoryview:
        """The whole payload, read-only; valid until `close`."""
        return memoryview(self._file.map(self.size)).toreadonly() if self.size else memoryview(b"")

    def close(self) -> None:
        """Close the file. Release all views first."""
        self._file.close()


class IncomingSnapshot:
    """A payload that is being received. Chunks arrive in order; once they are synced, `finish` names it."""

    def __init__(
        self, vfs: FileSystem, paths: tuple[str, str], manifest: SnapshotManifest, run_task: RunTask, *, sync_bytes: int
    ) -> None:
        self._vfs = vfs
        self._run_task = run_task
        self._sync_bytes = sync_bytes
        self._synced = -1  # even an empty file needs a sync
        self.is_syncing: bool = False
        self._path, self._final_path = paths
        self.manifest = manifest
        self._file = vfs.open(self._path, create=True)
        self._payload = PayloadWriter(self._file, sync_bytes=MAX_PAYLOAD_BYTES)

    @property
    def position(self) -> int:
        """Bytes that have arrived."""
        return self._payload.size

    @property
    def complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self.position >= self.manifest.size

    def add(self, position: int, data: bytes | memoryview) -> bool:
        """Write a chunk; return False if it is not the next one (a repeated chunk, or one after a gap)."""
        if position != self.position or self.position + len(data) > self.manifest.size:
            return False
        self._payload.write(data)
        return True

    @property
    def needs_sync(self) -> bool:
        """Whether enough bytes have arrived since the last sync, or the last ones."""
        return self.position - self._synced >= (1 if self.complete else self._sync_bytes)

    def sync(self, on_done: Callable[[Exception | None], None]) -> None:
        """Let a task sync what has arrived. Further chunks may be added meanwhile."""
        position = self.position

        def run() -> None:
            with contextlib.closing(self._vfs.open(self._path)) as file:  # `abandon` may close the other handle
                file.datasync()

        def end(error: Exception | None) -> None:
            self.is_syncing = False
            if error is None:
                self._synced = position
            on_done(error)

        self.is_syncing = True
        self._run_task(run, end)

    def finish(self) -> bool:
        """Give the payload its final name; False if its checksum is wrong. The caller syncs the directory."""
        assert not self.needs_sync
        if self._payload.checksum != self.manifest.checksum:
            return False
        self._file.close()
        self._vfs.rename(self._path, self._final_path)
        return True

    def abandon(self) -> None:
        """Delete what has arrived."""
        if self._vfs.exists(self._path):
            self._vfs.remove(self._path)
        _close_in_task(self._run_task, self._file.close)
