"""The format of a backup: a snapshot as one file outside of the cluster.

A client fetches a snapshot in parts and saves it as one file. Numbers are little-endian:

    0   8    "octosnap"
    8   u32  version of this format, 1
    12  u32  length m of the manifest in bytes
    16  u64  XXH3-64 of the manifest
    24  m    the manifest, as in a node's topic `snapshots`
    24+m     the payload: the bytes of the state machine's `snapshot`, then the sessions; the manifest has their sizes
             and the checksum

A new cluster can be created from such a file. It gets its own id. Members of the old cluster only belong to it once
they join with empty data directories. It continues after the snapshot's index and at the snapshot's time. Sessions are
not taken over: if a call was in flight when the old cluster ended, its client learns that the outcome is unknown.
"""

import shlex
import struct
from typing import Protocol

import xxhash

from octopii.errors import CorruptLogError, UnknownFormatError
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.disk.snapshots import decode_manifest, hash_payload
from octopii.walrus.filesystem import File
from octopii.wire.frames import MalformedMessage

# --- saved snapshots --------------------------------------------------------------------------------------------------

MAGIC = b"octosnap"
VERSION = 1
MAX_MANIFEST_BYTES = 1 << 20
"""Maximum bytes of a manifest. It has all members and, with ten bytes each, the ids of all removed nodes."""

_HEADER = struct.Struct("<8sIIQ")


# --- file format ------------------------------------------------------------------------------------------------------
class Readable(Protocol):
    """What it takes to read a header: a `File`, or a download."""

    @property
    def path(self) -> str:
        """The name in messages."""
        ...

    def read_at(self, size: int, position: int, /) -> bytes:
        """Return up to `size` bytes."""
        ...


def encode_header(manifest: bytes) -> bytes:
    """The header of a saved snapshot. `manifest` is encoded, as in a `SnapshotPart`."""
    return _HEADER.pack(MAGIC, VERSION, len(manifest), xxhash.xxh3_64_intdigest(manifest)) + manifest


def read_encoded_manifest(file: Readable) -> tuple[bytes, int]:
    """Read the manifest of a saved snapshot and the position of its payload. Raises `CorruptLogError`."""
    path = file.path
    head = file.read_at(_HEADER.size, 0)
    if len(head) < _HEADER.size or not head.startswith(MAGIC):
        raise CorruptLogError(f"{path} is not a saved snapshot", path=path, position=0)
    _, version, length, checksum = _HEADER.unpack(head)
    if version != VERSION:
        raise CorruptLogError(
            f"{path} has format version {version}; this program can only read version {VERSION}", path=path
        )
    if length > MAX_MANIFEST_BYTES:
        raise CorruptLogError(f"{path} is corrupt: its manifest has {length} bytes", path=path, position=12)
    manifest = file.read_at(length, _HEADER.size)
    if xxhash.xxh3_64_intdigest(manifest) != checksum:
        raise CorruptLogError(f"{path} is corrupt: its manifest cannot be read: wrong checksum", path=path, position=24)
    return manifest, _HEADER.size + length


def is_manifest_of_0_1(manifest: bytes) -> bool:
    """Whether release 0.1 wrote a manifest. Its backups have version 1 too, but a map of 12 fields, not an array."""
    return manifest.startswith(b"\x8c")


def read_header(file: Readable) -> tuple[SnapshotManifest, int]:
    """Like `read_encoded_manifest`, and decode it. Raises `UnknownFormatError` for a backup of 0.1."""
    path = file.path
    manifest, start = read_encoded_manifest(file)
    if is_manifest_of_0_1(manifest):
        text = f"{path} is a backup of Octopii 0.1; run: octopii migrate {shlex.quote(path)}"
        raise UnknownFormatError(text, path=path, version=1)
    try:
        return decode_manifest(manifest), start
    except MalformedMessage as error:
        raise CorruptLogError(
            f"{path} is corrupt: its manifest cannot be read: {error}", path=path, position=24
        ) from error


def verify_file(file: File) -> SnapshotManifest:
    """Read a whole saved snapshot and compare its checksum. Raises `CorruptLogError`."""
    manifest, start = read_header(file)
    size, checksum = hash_payload(file, start=start)
    if (size, checksum) != (manifest.size, manifest.checksum):
        raise CorruptLogError(
            f"{file.path} is corrupt: it has {size} bytes of data, and {manifest.size} were saved, or its "
            "checksum is wrong",
            path=file.path,
            position=start,
        )
    return manifest
