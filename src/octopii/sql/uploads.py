"""The part of a large transaction that is in the log before its commit.

Only the holder of the turn uploads, so a cluster has at most one upload. It is replicated state, and each member keeps
it in a file. Its bytes are blocks: a length of 4 bytes (big-endian), then a `Block` as MessagePack. Commands may cut
them anywhere.

In a snapshot, the upload follows the pages of the database: the 8 bytes "octoupld"; turn, seed and size of 8 bytes
each, and `foreign_keys` of 1 byte (little-endian); then its bytes.
"""

import os
import struct
import tempfile
import weakref
from collections.abc import Callable, Iterator
from typing import Final, Self, TypeVar

from octopii.sql.messages import Block, encode

B = TypeVar("B", bound=Block)

MAX_TRANSACTION_BYTES = 1 << 30
"""Maximum bytes of the statements and parameters of a transaction. Each member needs that much room on its disk."""

MAX_BLOCK_BYTES = 64 << 20
"""Maximum bytes of one statement with its parameters, which is in memory as a whole."""

BLOCK_OVERHEAD_BYTES: Final = 16
"""Maximum bytes that a block adds to a single statement."""

_CHUNK_BYTES: Final = 1 << 20
_LENGTH: Final = struct.Struct(">I")
_HEADER: Final = struct.Struct("<8sqqQ?")
_MAGIC: Final = b"octoupld"


def encode_block(block: Block) -> bytes:
    """Return the bytes to upload."""
    data = encode(block)
    return _LENGTH.pack(len(data)) + data


def too_large() -> str:
    """Return the message for a transaction above the limit."""
    return f"the transaction has more than {MAX_TRANSACTION_BYTES:,} bytes (MAX_TRANSACTION_BYTES); split it"


class BadBlock(Exception):
    """An upload has bytes that are no block."""


class UploadFile:
    """An upload. It only grows, and its file is gone when the last snapshot that copies it has ended."""

    def __init__(self, directory: str, *, turn: int, seed: int, foreign_keys: bool) -> None:
        self.turn: Final = turn
        self.seed: Final = seed
        self.foreign_keys: Final = foreign_keys
        self.size: int = 0
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def append(self, data: bytes | memoryview) -> None:
        """Add bytes. Raises `OSError`."""
        self._file.write(data)
        self._file.flush()
        self.size += len(data)

    def blocks(self, offset: int, decode: Callable[[bytes], B]) -> Iterator[tuple[B, int]]:
        """Yield the complete blocks from an offset on, each with the offset of the next one. Raises `BadBlock`."""
        while offset + _LENGTH.size <= self.size:
            (length,) = _LENGTH.unpack(self._read(offset, _LENGTH.size))
            if length > MAX_BLOCK_BYTES:
                raise BadBlock
            start, offset = offset + _LENGTH.size, offset + _LENGTH.size + length
            if offset > self.size:
                return
            try:
                block = decode(self._read(start, length))
            except (ValueError, RecursionError):
                raise BadBlock from None
            yield block, offset

    def _read(self, offset: int, size: int) -> bytes:
        data = os.pread(self._file.fileno(), size, offset)
        if len(data) != size:
            raise OSError(f"the file of an upload ends at byte {offset + len(data):,} of {self.size:,}")
        return data

    def snapshot(self, size: int) -> Iterator[bytes]:
        """Yield the upload as it was at this size. This may run on another thread."""
        yield _HEADER.pack(_MAGIC, self.turn, self.seed, size, self.foreign_keys)
        for start in range(0, size, _CHUNK_BYTES):
            yield self._read(start, min(_CHUNK_BYTES, size - start))

    @staticmethod
    def is_snapshot(data: memoryview) -> bool:
        """Whether these are all bytes of `snapshot`."""
        if len(data) < _HEADER.size:
            return False
        magic, _, _, size, _ = _HEADER.unpack_from(data)
        return bool(magic == _MAGIC and len(data) == _HEADER.size + size)

    @classmethod
    def from_snapshot(cls, directory: str, data: memoryview) -> Self:
        """Return the upload of a snapshot."""
        _, turn, seed, _, foreign_keys = _HEADER.unpack_from(data)
        upload = cls(directory, turn=turn, seed=seed, foreign_keys=foreign_keys)
        for start in range(_HEADER.size, len(data), _CHUNK_BYTES):
            upload.append(data[start : start + _CHUNK_BYTES])
        return upload
