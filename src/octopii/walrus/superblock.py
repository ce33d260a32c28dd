"""The file that lists the segments of a log.

The superblock has the geometry, the list of segments, and whether the log was closed cleanly. Its file holds two
copies, one at the start of each half. The first copy is written and synced before the second, so one of them is always
intact, and the first intact one counts. If the file has become too small, a larger one is written beside it, synced and
renamed. A copy:

    offset size  field
         0    8  checksum of everything that follows in the copy (XXH3-64, canonical order)
         8    8  magic "WALRUSLG"
        16    4  format version
        20    4  length of the copy in bytes
        24    4  bytes of a block
        28    4  maximum number of blocks of a segment
        32    4  opens: how often the log was opened; the upper half of the generations of its new blocks
        36    4  clean: 1 after a clean close
        40    4  next segment number
        44    4  number of segments
        48  16 x count: segment number (4), its blocks (4), checksum of its table if clean, else 0 (8)
"""

import errno
import os
import shlex
import struct
from typing import Final

import msgspec
from xxhash import xxh3_64_digest

from octopii.errors import CorruptLogError, UnknownFormatError
from octopii.walrus.calls import PASSING_ERRORS
from octopii.walrus.filesystem import File, FileSystem
from octopii.walrus.format import (
    FORMAT_VERSION,
    MIGRATING_VERSION,
)

SUPERBLOCK_NAME: Final = "superblock"
_NEW_NAME: Final = "superblock.new"
FIRST_FILES: Final = frozenset({"lock", _NEW_NAME})
"""What a crash can leave in the directory of a new log before that has a superblock."""
_MAGIC: Final = b"WALRUSLG"
_HEAD = struct.Struct("<8sIIIIIIII")
_SEGMENT = struct.Struct("<II8s")
_MAX_BYTES = 1 << 26
MIN_HALF_BYTES = 4096
NO_DIGEST: Final = bytes(8)


class SegmentInfo(msgspec.Struct, frozen=True):
    """One segment in the superblock's list."""

    number: int
    blocks: int
    table_digest: bytes = NO_DIGEST


class Superblock(msgspec.Struct):
    """The contents of the superblock."""

    block_bytes: int
    segment_blocks: int
    opens: int = 0
    clean: bool = False
    next_segment: int = 1
    segments: tuple[SegmentInfo, ...] = ()


def encode_superblock(block: Superblock, version: int = FORMAT_VERSION) -> bytes:
    """Return one copy of the superblock."""
    length = 8 + _HEAD.size + _SEGMENT.size * len(block.segments)
    head = _HEAD.pack(
        _MAGIC,
        version,
        length,
        block.block_bytes,
        block.segment_blocks,
        block.opens,
        int(block.clean),
        block.next_segment,
        len(block.segments),
    )
    body = head + b"".join(_SEGMENT.pack(each.number, each.blocks, each.table_digest) for each in block.segments)
    return xxh3_64_digest(body) + body


def _decode_superblock(data: bytes, path: str, expected: int) -> Superblock | None:
    if len(data) < 8 + _HEAD.size:
        return None
    magic, version, length, block_bytes, segment_blocks, opens, clean, following, count = _HEAD.unpack_from(data, 8)
    if not 8 + _HEAD.size <= length <= len(data) or xxh3_64_digest(data[8:length]) != data[:8]:
        return None
    if magic != _MAGIC:
        raise UnknownFormatError(f"{path} is not the superblock of a log", path=path, version=None)
    if version < expected:
        directory = os.path.dirname(path)
        problem = f"is of Octopii 0.1 (format version {version}; this release reads {FORMAT_VERSION})"
        if version == MIGRATING_VERSION:
            problem = "is only partly migrated"
        text = f"{directory} {problem}; run: octopii migrate {shlex.quote(directory)}"
        raise UnknownFormatError(text, path=path, version=version)
    if version != expected:
        raise UnknownFormatError(
            f"{path} has format version {version}; this release reads {FORMAT_VERSION}", path=path, version=version
        )
    segments = _SEGMENT.iter_unpack(data[8 + _HEAD.size : 8 + _HEAD.size + count * _SEGMENT.size])
    return Superblock(
        block_bytes, segment_blocks, opens, bool(clean), following, tuple(SegmentInfo(*each) for each in segments)
    )


def read_superblock(vfs: FileSystem, directory: str, version: int = FORMAT_VERSION) -> tuple[Superblock, bool]:
    """Return the superblock, and whether both copies are intact.

    Raises `UnknownFormatError` for another magic or version, and `CorruptLogError` if no copy is intact.
    """
    path = f"{directory}/{SUPERBLOCK_NAME}"
    file = vfs.open(path, writable=False)
    try:
        data = file.read_at(min(file.size(), _MAX_BYTES), 0)
    finally:
        file.close()
    half = len(data) // 2
    first, second = _decode_superblock(data[:half], path, version), _decode_superblock(data[half:], path, version)
    block = first or second
    if block is None:
        if len(data) >= 24 and data[8:16] != _MAGIC and data[half + 8 : half + 16] != _MAGIC:
            raise UnknownFormatError(f"{path} is not the superblock of a log", path=path, version=None)
        raise CorruptLogError(f"{path}: both copies of the superblock are corrupt", path=path, position=0)
    return block, first is not None and second is not None


def write_superblock(vfs: FileSystem, directory: str, block: Superblock) -> None:
    """Write and sync the first copy, then the second, so that one of them is always intact.

    This happens in place, so that it works on a full disk. Only a superblock that has outgrown its file is written to a
    new file, which is then renamed.
    """
    path = f"{directory}/{SUPERBLOCK_NAME}"
    copy = encode_superblock(block)
    if vfs.exists(path):
        file = vfs.open(path)
        try:
            half = file.size() // 2
            if half >= max(len(copy), MIN_HALF_BYTES):
                _write_in_place(file, copy, half)
                return
        finally:
            file.close()
    half = MIN_HALF_BYTES
    while half < len(copy):
        half *= 2
    _replace_superblock_file(vfs, directory, copy.ljust(half, b"\0"))


def _write_in_place(file: File, copy: bytes, half: int) -> None:
    try:
        file.write_at(copy, 0)
        file.datasync()
        file.write_at(copy, half)
        file.datasync()
    except OSError as error:
        if error.errno in PASSING_ERRORS:
            raise
        # Also hide ENOSPC: the caller would treat it as a full disk and continue, but one copy may already be on disk.
        raise OSError(errno.EIO, f"the superblock may be half written: {error}", file.path) from error


def _replace_superblock_file(vfs: FileSystem, directory: str, half: bytes) -> None:
    file = vfs.open(f"{directory}/{_NEW_NAME}", create=True)
    try:
        file.truncate(0)
        file.allocate(2 * len(half))
        file.write_at(half + half, 0)
        file.datasync()
    finally:
        file.close()
    vfs.rename(f"{directory}/{_NEW_NAME}", f"{directory}/{SUPERBLOCK_NAME}")
    vfs.sync_directory(directory)
