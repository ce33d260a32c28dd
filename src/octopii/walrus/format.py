"""The bytes of a log: fragments, table slots, segment headers.

All integers are little-endian. Checksums are XXH3-64 in canonical (big-endian) byte order.
docs/internals/on-disk-format.md describes the whole format.

A **segment** file starts with a table of 128-byte slots, padded to whole pages. A second copy of the table follows, and
then the blocks. Slot 0 is the segment's header. Slot n + 1 describes block n:

    offset size  field
         0    8  checksum of the 120 bytes that follow, seeded with (segment << 32 | block)
         8    4  topic          number of the owner; 0xFFFFFFFF: the block is free and a hole in the file
        12    4  flags          0 free, 1 used, 2 jump (begins with a truncation), 4 continues (begins inside an entry)
        16    8  generation     never used twice in a log
        24    4  ordinal        number of the block in its topic, rising
        28    4  previous       ordinal of the live block before it; 0xFFFFFFFF: none
        32    8  first offset   of the first entry that begins in this block or after it
        40    8  first seq      of the first fragment
        48    8  previous seq   of the last fragment in the previous block
        56    8  trim offset    entries below it are trimmed (when this slot was last written)
        64    4  trim ordinal   blocks of the topic below it are trimmed
        68    4  mark at        bytes of this block known to be synced; 0: unknown
        72    8  mark seq       last fragment of the topic known to be synced
        80    8  mark offset    next offset of the topic at the mark
        88    8  truncations        how many truncations this block has after its first fragment
        96    8  truncation offset  the lowest offset from which they drop entries
       104    8  time             of the last TIME before the block, in ms since 1970
       112   16  zero

A **fragment** starts at a multiple of 8 in its block:

         0    8  checksum       of everything that follows, header and payload, seeded with the block's seed
         8    4  tag            the upper half of the block's seed
        12    4  kind << 24 | length of the payload
        16    8  seq            one more than in the topic's previous fragment
        24    8  offset         the topic's next offset when this was written, or the offset it truncates to
        32    8  synced         the topic's last seq known to be on disk then: the watermark
        40       payload
"""

import struct
from collections.abc import Iterator, Sequence
from struct import unpack_from
from typing import Final

import msgspec
from xxhash import xxh3_64_digest, xxh3_64_intdigest

FORMAT_VERSION: Final = 2
MIGRATING_VERSION: Final = 0  # in the superblock while `octopii migrate` exchanges the files
CATALOG_NUMBER: Final = 0  # the internal topic with the names of the others

# --- fragments ----------------------------------------------------------------------------------------------------

HEAD: Final = struct.Struct("<IIQQQ")
"""The header of a fragment without its checksum."""
HEADER: Final = struct.Struct("<8sIIQQQ")
HEADER_BYTES: Final = 40
LENGTH_MASK: Final = 0xFFFFFF
LARGEST_BLOCK_BYTES: Final = 1 << 24  # the length of a payload has 24 bits

ONE: Final = 0  # the payload is one entry
MANY: Final = 1  # u32 count, u32 lengths, their checksums (XXH32 in canonical order, see `entry_seed`), the entries
FIRST: Final = 2  # the beginning of an entry
MIDDLE: Final = 3
LAST: Final = 4
COMMIT: Final = 5  # the end of a unit of several fragments: u64 entries, u64 payload bytes, 8 bytes checksum
TRUNCATE: Final = 6  # no entries; only truncates
TRIM: Final = 7  # u64 trim offset, u32 trim ordinal
TIME: Final = 8  # u64 ms since 1970; the entries after it were appended then
KIND_MASK: Final = 0x0F
UNIT: Final = 0x10  # part of a unit of several fragments, which counts only with its COMMIT
BEGIN: Final = 0x20  # the first fragment of such a unit
REPLACE: Final = 0x40  # drops all earlier entries from `offset` on; the first two fragments of a truncation have it

COMMIT_BODY: Final = struct.Struct("<QQ8s")
TRIM_BODY: Final = struct.Struct("<QI")
TIME_BODY: Final = struct.Struct("<Q")
_SEED = struct.Struct("<IIIQ")


def block_seed(topic: int, segment: int, block: int, generation: int) -> int:
    """Return the seed of a block's checksums. Stale bytes of another topic, block or generation never match it."""
    return xxh3_64_intdigest(_SEED.pack(topic, segment, block, generation))


def entry_seed(seed: int) -> int:
    """Return the seed for the checksums of single entries in a block: the lower half of the block's seed."""
    return seed & 0xFFFFFFFF


def split_entries(data: bytes, start: int, end: int) -> Sequence[bytes] | None:
    """Return the entries in the payload of a `MANY`, or None if their lengths do not add up."""
    count = int.from_bytes(data[start : start + 4], "little")
    at = start + 4 + 8 * count
    if at > end:
        return None
    lengths = unpack_from(f"<{count}I", data, start + 4)
    if at + sum(lengths) != end:
        return None
    if count and lengths.count(lengths[0]) == count:  # one call is several times faster than a loop
        return unpack_from(f"{lengths[0]}s" * count, data, at)
    return [data[at : (at := at + length)] for length in lengths]


class Fragment(msgspec.Struct, frozen=True, gc=False):
    """A valid fragment. `at` and `end` are positions in the buffer it was read from, which it does not keep alive."""

    at: int
    end: int
    kind: int
    seq: int
    offset: int
    synced: int
    checksum: bytes
    count: int  # of the entries that end in it; the first pieces of a split entry count as none
    body: bytes  # the payload of a commit or a trim


def fragment_at(data: bytes | memoryview, at: int, seed: int) -> Fragment | None:
    """Return the fragment at position `at`, or None if there is no valid one of the block's generation."""
    start = at + HEADER_BYTES
    if start > len(data):
        return None
    checksum, tag, kind_length, seq, offset, synced = HEADER.unpack_from(data, at)
    end = start + (kind_length & LENGTH_MASK)
    if tag != seed >> 32 or end > len(data):
        return None
    if xxh3_64_digest(data[at + 8 : end], seed) != checksum:
        return None
    flags = kind_length >> 24
    kind = flags & KIND_MASK
    count, body = 0, b""
    if kind == MANY:
        count = int.from_bytes(data[start : start + 4], "little")
    elif kind in (ONE, LAST):
        count = 1
    elif kind in (COMMIT, TRIM):
        body = bytes(data[start:end])
    return Fragment(at, end, flags, seq, offset, synced, checksum, count, body)


def fragments_after(data: bytes, at: int, seed: int) -> Iterator[Fragment]:
    """Yield all valid fragments from `at` on, also after invalid bytes."""
    tag = (seed >> 32).to_bytes(4, "little")
    view = memoryview(data)
    found = data.find(tag, at)
    while found >= 0:
        start = found - 8
        if start >= at and start % 8 == 0 and (fragment := fragment_at(view, start, seed)) is not None:
            yield fragment
        found = data.find(tag, found + 1)


# --- the table ----------------------------------------------------------------------------------------------------

SLOT_BYTES: Final = 128
NO_BLOCK: Final = 0xFFFFFFFF
RELEASED: Final = 0xFFFFFFFF  # instead of the topic in the slot of a free block whose space was given back
USED: Final = 1
JUMP: Final = 2
CONTINUES: Final = 4

_SLOT = struct.Struct("<IIQIIQQQQIIQQQQQ16x")
_OWNER = struct.Struct("<8xIIQI100x")


class Slot(msgspec.Struct, frozen=True, gc=False):
    """The table's description of a block."""

    topic: int
    flags: int
    generation: int
    ordinal: int
    previous: int
    first_offset: int
    first_seq: int
    previous_seq: int
    trim_offset: int
    trim_ordinal: int
    mark_at: int
    mark_seq: int
    mark_offset: int
    truncations: int
    truncation_offset: int
    time: int


FREE_SLOT: Final = Slot(0, 0, 0, 0, NO_BLOCK, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)
"""The slot of a free block. It is written when a segment is created, so that zeros in a table are corruption."""


def encode_slot(slot: Slot, segment: int, block: int) -> bytes:
    """Return the 128 bytes of a block's slot."""
    body = _SLOT.pack(*msgspec.structs.astuple(slot))
    return xxh3_64_digest(body, segment << 32 | block) + body


class CorruptSlot(Exception):
    """The checksum of a slot is wrong; `block` is the number of its block."""

    def __init__(self, block: int) -> None:
        super().__init__(f"the table slot of block {block} is corrupt")
        self.block = block


def decode_slot(data: bytes, segment: int, block: int) -> Slot:
    """Decode a block's slot; raises `CorruptSlot`."""
    if len(data) != SLOT_BYTES or xxh3_64_digest(data[8:], segment << 32 | block) != data[:8]:
        raise CorruptSlot(block)
    return Slot(*_SLOT.unpack_from(data, 8))


def corrupt_slots(table: bytes, segment: int) -> list[int]:
    """Return the numbers of the blocks whose slot has a wrong checksum."""
    return [
        block
        for block, at in enumerate(range(SLOT_BYTES, len(table), SLOT_BYTES))
        if xxh3_64_digest(table[at + 8 : at + SLOT_BYTES], segment << 32 | block) != table[at : at + 8]
    ]


def owners(table: bytes) -> Iterator[tuple[int, int, int, int]]:
    """Yield topic, flags, generation and ordinal of each slot, from block 0 on. The table must have been checked."""
    return _OWNER.iter_unpack(memoryview(table)[SLOT_BYTES:])


def read_slot(table: bytes, block: int) -> Slot:
    """Decode a block's slot from a table that was checked."""
    return Slot(*_SLOT.unpack_from(table, (block + 1) * SLOT_BYTES + 8))


# --- the segment's header -----------------------------------------------------------------------------------------

_SEGMENT = struct.Struct("<8sIIII96x")
_SEGMENT_MAGIC: Final = b"WALRUSEG"


def encode_segment_header(segment: int, block_bytes: int, blocks: int) -> bytes:
    """Return slot 0 of a segment file."""
    body = _SEGMENT.pack(_SEGMENT_MAGIC, FORMAT_VERSION, segment, block_bytes, blocks)
    return xxh3_64_digest(body) + body


def decode_segment_header(data: bytes) -> tuple[int, int, int] | None:
    """Return number, `block_bytes` and blocks of the segment that has this slot 0, or None if it is corrupt."""
    if len(data) != SLOT_BYTES or xxh3_64_digest(data[8:]) != data[:8]:
        return None
    magic, version, segment, block_bytes, blocks = _SEGMENT.unpack_from(data, 8)
    return (segment, block_bytes, blocks) if (magic, version) == (_SEGMENT_MAGIC, FORMAT_VERSION) else None


def table_bytes(blocks: int, block_bytes: int) -> int:
    """Return the number of bytes of one copy of the table, with its padding."""
    page = min(block_bytes, 4096)
    return -((blocks + 1) * SLOT_BYTES // -page) * page


def truncate_times(times: list[tuple[int, float]], offset: int) -> list[tuple[int, float]]:
    """Return the times of a block after a truncation: the newest one applies to the entries from `offset` on.

    `times` has the offset and the time of each `TIME` fragment so far, and is not empty.
    """
    return [*(each for each in times if each[0] < offset), (offset, times[-1][1])]
