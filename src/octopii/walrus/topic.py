"""The state of topics and segments in memory: chains of blocks, tails, cursors, and free blocks."""

import sys
from array import array
from bisect import bisect_right
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from octopii.walrus.filesystem import File, MappedBuffer
from octopii.walrus.format import NO_BLOCK, block_seed, table_bytes


class Consumer(Protocol):
    """A thread or a task that reads with a cursor."""

    def done(self) -> bool:
        """Return whether it has ended."""


ConsumerRef = Callable[[], Consumer | None]
"""A weak reference, because a task that has ended still holds its result, which may be a large batch."""


class Cursor:
    """A named read position.

    `offset` is the next entry to read. The entries below `processed` are known to have been processed; only these may
    be saved. `saved` is the offset in the catalog (-1: none). Under `AtLeastOnce`, `last_reads` has the offsets on
    which each consumer may still be working, in ascending order.
    """

    __slots__ = ("last_reads", "offset", "processed", "saved")

    def __init__(self, offset: int, saved: int) -> None:
        self.offset: int = offset
        self.processed: int = offset
        self.saved: int = saved
        self.last_reads: dict[ConsumerRef, range] = {}


class FollowerPosition:
    """The read position of one loop over a `Follower`. It is never saved, and changes only within a call of the log."""

    def __init__(self, topic: str, start: int | None) -> None:
        self.topic: Final = topic
        self.offset: int = start or 0
        """The offset after the last read. It moves back like a cursor, so entries that were read beyond it are gone."""
        self.reached: int = sys.maxsize if start is None else start
        """The same offset before it moved back. Only a trim beyond it is an error."""

    def next_offset(self, first_offset: int) -> int:
        """Return the offset of the entry to read next, in a topic that begins at `first_offset`."""
        return max(self.offset, min(first_offset, self.reached))


class BlockHandle(NamedTuple):
    """A block: the number of its segment, and its number in it."""

    segment: int
    block: int


def unpack_handle(packed: int) -> BlockHandle:
    """Return a handle from the number that `BlockChain.handles` has for it."""
    return BlockHandle(packed >> 32, packed & 0xFFFFFFFF)


class BlockChain:
    """The live blocks of a topic, oldest first. Arrays keep this at 50 bytes per block."""

    __slots__ = ("continues", "ends", "firsts", "generations", "handles", "ordinals", "times", "truncated")

    def __init__(self) -> None:
        self.handles: Final = array("Q")  # segment << 32 | block
        self.firsts: Final = array("Q")  # offset of the first entry that begins in the block or after it
        self.generations: Final = array("Q")
        self.ends: Final = array("Q")  # last seq in the block; not up to date for the newest block
        self.ordinals: Final = array("I")
        self.continues: Final = array("B")  # 1: the block begins inside an entry
        self.times: Final = array("Q")  # in ms since 1970, of the first entry
        self.truncated: Final = array("B")  # 1: later fragments of the block drop some of its entries

    def __len__(self) -> int:
        return len(self.handles)

    def add(
        self,
        handle: BlockHandle,
        *,
        first: int,
        generation: int,
        ordinal: int,
        continues: bool,
        truncated: bool = False,
        time: int,
    ) -> None:
        """Add a block at the end."""
        self.handles.append(handle.segment << 32 | handle.block)
        self.firsts.append(first)
        self.generations.append(generation)
        self.ends.append(0)
        self.ordinals.append(ordinal)
        self.continues.append(continues)
        self.truncated.append(truncated)
        self.times.append(time)

    def handle(self, index: int) -> BlockHandle:
        """Return the location of block `index` of the chain."""
        return unpack_handle(self.handles[index])

    def keep(self, start: int, stop: int) -> list[BlockHandle]:
        """Keep the blocks from `start` to before `stop`; return the others."""
        dropped = [self.handle(index) for index in [*range(start), *range(stop, len(self))]]
        for name in self.__slots__:
            column = getattr(self, name)
            del column[stop:]
            del column[:start]
        return dropped

    def find_block(self, offset: int) -> int:
        """Return the index of the block in which the entry at `offset` begins; it must be in the chain."""
        return bisect_right(self.firsts, offset) - 1

    def needed_below(self, offset: int) -> int:
        """Return how many blocks, from the oldest on, have bytes of entries below `offset`."""
        count = bisect_right(self.firsts, offset)
        while count and self.firsts[count - 1] == offset and not self.continues[count - 1]:
            count -= 1
        return count


class Topic:
    """One topic. `synced_seq` and `readable_end` lag behind `seq` and `next_offset` until the data is synced."""

    __slots__ = (
        "block_end",
        "block_start",
        "chain",
        "cursors",
        "dirty",
        "lowest_end",
        "map",
        "marked_seq",
        "name",
        "next_offset",
        "next_ordinal",
        "number",
        "readable_end",
        "seed",
        "segment",
        "seq",
        "synced_seq",
        "tag",
        "time",
        "trim_offset",
        "trim_ordinal",
        "write_position",
    )

    def __init__(self, number: int, name: str) -> None:
        self.number: int = number
        self.name: str = name
        self.chain: Final = BlockChain()
        self.cursors: dict[str, Cursor] = {}
        self.seq: int = 0  # of the last fragment written
        self.next_offset: int = 0
        self.synced_seq: int = 0  # last seq known to be on disk
        self.readable_end: int = 0  # `next_offset` as readers see it under SyncEach
        self.lowest_end: int = 0  # lowest value of `next_offset` since the last `begin_sync`
        self.trim_offset: int = 0
        self.trim_ordinal: int = 0
        self.next_ordinal: int = 0
        self.time: int = 0  # of the next entries, as the topic has it on disk; in ms since 1970
        self.dirty: bool = False
        self.marked_seq: int = 0  # `synced_seq` as the block's slot has it
        # The tail: positions in its segment's file. `block_end` is 0 while the tail is not mapped.
        self.segment: Segment | None = None
        self.map: MappedBuffer | None = None
        self.block_start: int = 0
        self.write_position: int = 0
        self.block_end: int = 0
        self.seed: int = 0
        self.tag: int = 0

    @property
    def previous_ordinal(self) -> int:
        """The ordinal of the newest block."""
        return self.chain.ordinals[-1] if len(self.chain) else NO_BLOCK

    def detach(self) -> None:
        """Release the mapping; the next write maps the segment again."""
        self.map = None
        self.block_end = 0


class Segment:
    """One segment file, open or closed."""

    __slots__ = (
        "block_bytes",
        "blocks",
        "blocks_start",
        "dirty",
        "file",
        "free",
        "fresh",
        "holes",
        "in_flight",
        "map",
        "number",
        "path",
        "table_bytes",
        "tails",
    )

    def __init__(self, number: int, blocks: int, block_bytes: int, path: str) -> None:
        self.number: int = number
        self.blocks: int = blocks
        self.block_bytes: int = block_bytes
        self.path: str = path
        self.table_bytes: int = table_bytes(blocks, block_bytes)
        self.blocks_start: int = 2 * self.table_bytes  # after the two copies of the table
        self.file: File | None = None
        self.map: MappedBuffer | None = None
        self.free: list[int] = []  # a heap; these blocks have their space on the disk
        self.holes: list[int] = []  # free blocks, sorted, whose space has to be reserved first
        self.fresh: bytearray = bytearray(blocks)  # 1: never written since the file was created, so it reads as zeros
        self.dirty: bool = False
        self.in_flight: bool = False
        self.tails: set[Topic] = set()

    @property
    def is_empty(self) -> bool:
        """Whether all blocks are free."""
        return len(self.free) + len(self.holes) == self.blocks

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self.blocks_start + self.blocks * self.block_bytes

    def position(self, block: int) -> int:
        """Return the position of a block in the file."""
        return self.blocks_start + block * self.block_bytes

    def seed(self, block: int, topic: int, generation: int) -> int:
        """Return the seed of a block's checksums."""
        return block_seed(topic, self.number, block, generation)
