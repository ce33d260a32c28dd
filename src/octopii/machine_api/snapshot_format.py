"""Snapshot format of typed and built-in state machines: blocks of MessagePack, each small enough for one C call.

    magic "OMSB" | version u16 | name length u16 | format name (ASCII) | block ... | end

    block   payload bytes u32, not 0 | payload: one MessagePack value, whose type the state machine defines
    end     0 u32 | number of blocks u64

All integers are little-endian. A snapshot is valid if every block decodes as the expected type, the end is present with
the right count, and no bytes follow it. The format has no checksums; the replica checks the file as a whole. The format
name consists of the state machine and its version ("kv/1"), so that another state machine refuses the snapshot.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

import msgspec

MAGIC = b"OMSB"
FORMAT = 1

SQLITE_HEADER = b"SQLite format 3\x00"
"""Begins the snapshot of a database instead, and that of a class with tables."""

TARGET_BLOCK_BYTES = 256 << 10
"""Target payload size of a block, in bytes. Encoding one takes well under a millisecond."""

MAX_BLOCK_ITEMS = 4096
"""Maximum number of items in a block, which bounds the objects that one C call creates."""

_HEAD = struct.Struct("<4sHH")
_LENGTH = struct.Struct("<I")
_COUNT = struct.Struct("<Q")

T = TypeVar("T")

_encoder = msgspec.msgpack.Encoder()


def write_blocks(format_name: str, values: Iterable[object]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot, with one block per value."""
    name = format_name.encode("ascii")
    yield _HEAD.pack(MAGIC, FORMAT, len(name)) + name
    count = 0
    for value in values:
        payload = _encoder.encode(value)
        yield _LENGTH.pack(len(payload))
        yield payload
        count += 1
    yield _LENGTH.pack(0) + _COUNT.pack(count)


def read_blocks(format_name: str, data: memoryview, decoder: msgspec.msgpack.Decoder[T]) -> Iterator[T]:
    """Yield the values of a snapshot. Raises `ValueError` if it is corrupt or has another format.

    Assign no state before the last value: only then is it certain that the snapshot is complete.
    """
    offset = _read_head(format_name, data)
    count = 0
    while True:
        (length,) = _unpack(_LENGTH, data, offset)
        offset += _LENGTH.size
        if length == 0:
            break
        if length > len(data) - offset:
            raise ValueError(f"{format_name} snapshot ends within block {count}")
        try:
            value = decoder.decode(data[offset : offset + length])
        except msgspec.DecodeError as error:
            raise ValueError(f"{format_name} snapshot: block {count} at byte {offset} is corrupt: {error}") from error
        yield value
        offset += length
        count += 1
    (expected,) = _unpack(_COUNT, data, offset)
    if expected != count or offset + _COUNT.size != len(data):
        raise ValueError(f"{format_name} snapshot: {count} blocks read, {expected} expected, or bytes after the end")


def _read_head(format_name: str, data: memoryview) -> int:
    magic, version, name_length = _unpack(_HEAD, data, 0)
    if magic != MAGIC or version != FORMAT:
        raise ValueError(f"not a {format_name} snapshot: it starts with {bytes(data[: _HEAD.size])!r}")
    end: int = _HEAD.size + name_length
    found = bytes(data[_HEAD.size : end])
    if found != format_name.encode("ascii"):
        raise ValueError(f"expected a {format_name} snapshot, found {found.decode('ascii', 'replace')!r}")
    return end


def _unpack(layout: struct.Struct, data: memoryview, offset: int) -> tuple[Any, ...]:
    if len(data) - offset < layout.size:
        raise ValueError(f"the snapshot is truncated: it ends at byte {len(data)}")
    return layout.unpack_from(data, offset)


# --- splitting state into blocks --------------------------------------------------------------------------------


def copy_references(items: Iterable[T]) -> list[T]:
    """Copy references to all items into a list, in slices, so that other threads can run in between."""
    copied: list[T] = []
    iterator = iter(items)
    while True:
        before = len(copied)
        copied.extend(islice(iterator, 1 << 16))
        if len(copied) == before:
            return copied


def split_ranges(count: int, size_of: Callable[[int, int], int]) -> Iterator[tuple[int, int]]:
    """Split `count` items into ranges [start, end) of at most `MAX_BLOCK_ITEMS` and about `TARGET_BLOCK_BYTES`.

    `size_of(start, end)` estimates the bytes of a range. A single item may exceed the target.
    """
    start = 0
    step = MAX_BLOCK_ITEMS
    while start < count:
        step = min(step * 2, MAX_BLOCK_ITEMS)
        end = min(start + step, count)
        while end - start > 1 and size_of(start, end) > TARGET_BLOCK_BYTES:
            step = (end - start) // 2
            end = start + step
        yield start, end
        start = end
