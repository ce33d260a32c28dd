"""Gets only the typed fields of a state, for `octopii state` on a class with a database.

Each function returns whether the state machine now has its fields. If not, the caller loads the whole state into a new
one, and that also explains whatever is wrong.
"""

import contextlib
from pathlib import Path

import msgspec

from octopii.backup.export import entries_after, newest_manifest
from octopii.backup.records import last_record
from octopii.client.api.calls import Calls, StoreRead, blocking, result_bytes
from octopii.client.client import BlockingClient
from octopii.errors import CommandError, OctopiiError
from octopii.machines.composite import read_nested
from octopii.machines.saved_fields import find_fields, restore_fields
from octopii.program.code_hash import code_hash
from octopii.replica.apply.items import has_commands, items_of
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.disk.backup_file import read_header
from octopii.replica.disk.identity import decode_identity
from octopii.replica.disk.snapshots import hash_payload
from octopii.state_machine import StateMachine
from octopii.walrus.filesystem import File, RealFileSystem
from octopii.walrus.inspect import ReadOnlyLog
from octopii.wire.fields import FieldsPage, encode_fields_query
from octopii.wire.requests import Consistency

MAX_ATTEMPTS = 3
"""Maximum downloads of the fields. One begins again if the client changes nodes, or another client overtakes it."""

_files = RealFileSystem()


def load_from_cluster(machine: StateMachine, client: BlockingClient) -> bool:
    """This fails in a cluster that may still have nodes of 1.8, and for a class that has to migrate the fields."""
    for _ in range(MAX_ATTEMPTS):
        try:
            data = blocking(_download)(client)
        except CommandError:
            continue
        with contextlib.suppress(ValueError):
            restore_fields(machine, read_nested(memoryview(data)))
            return True
        break
    return False


async def _download(calls: Calls) -> bytes:
    async def read_page(checksum: int, position: int) -> FieldsPage:
        query = encode_fields_query(checksum, position)
        result = await calls._begin_one(StoreRead(Consistency.LINEARIZABLE), query, None)
        return msgspec.msgpack.decode(result_bytes(result), type=FieldsPage)

    first = await read_page(0, 0)
    data = bytearray(first.data)
    while len(data) < first.size:
        data += (await read_page(first.checksum, len(data))).data
    return bytes(data)


def load_from_path(machine: StateMachine, path: Path) -> bool:
    """Read a backup or a data directory that this very code has written. Other code has to try its scripts on rows."""
    with contextlib.suppress(OctopiiError, OSError, ValueError):
        if not path.is_dir():
            with contextlib.closing(_files.open(str(path), writable=False)) as file:
                return _load_snapshot(machine, file, *read_header(file))
        if (manifest := _final_snapshot(path)) is not None:
            with contextlib.closing(_files.open(str(path / manifest.file_name), writable=False)) as file:
                return _load_snapshot(machine, file, manifest, 0)
    return False


def _final_snapshot(directory: Path) -> SnapshotManifest | None:
    """Return the newest snapshot, unless commands follow it. What these do to the fields may depend on any row."""
    with contextlib.closing(ReadOnlyLog(str(directory), vfs=_files)) as log:
        manifest, identity = newest_manifest(log), last_record(log, "identity", decode_identity)
        if manifest is None or identity is None:
            return None
        if identity.lost is not None and identity.lost.log_index > manifest.index:
            return None
        for part in entries_after(log, manifest):
            if isinstance(part, range) or any(has_commands(items_of(entry)) for entry in part):
                return None
        return manifest


def _load_snapshot(machine: StateMachine, file: File, manifest: SnapshotManifest, start: int) -> bool:
    if not manifest.code or manifest.code != code_hash(machine):
        return False
    # The fields have no checksum of their own, so this pass over the file is all that tells that they are intact.
    if hash_payload(file, start=start) != (manifest.size, manifest.checksum):
        return False
    snapshot = memoryview(file.map(start + manifest.size))[start : start + manifest.state_size]
    saved = {
        name: (version, memoryview(bytes(data))) for name, (version, data) in find_fields(machine, snapshot).items()
    }
    restore_fields(machine, saved)
    return True
