"""Reading: blocks are decoded in parts, checked, and cached for later reads.

A block's entries are those in its fragments, without those that a later fragment of the block drops, and without those
from the first offset of the next block on. The chain knows the last fragment of each block, so a missing fragment is
detected as corruption and never mistaken for the end of the log. Then only the intact entries of the block are kept.
"""

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Sequence
from itertools import accumulate, count, repeat
from typing import Final

import msgspec
from xxhash import xxh3_64_digest

from octopii.errors import CorruptLogError
from octopii.walrus.corrupt_block import find_intact_entries
from octopii.walrus.format import (
    FIRST,
    HEADER,
    HEADER_BYTES,
    KIND_MASK,
    LAST,
    LENGTH_MASK,
    MANY,
    MIDDLE,
    ONE,
    REPLACE,
    TIME,
    TIME_BODY,
    truncate_times,
)
from octopii.walrus.segments import SegmentStore
from octopii.walrus.topic import Topic

_CACHED_BYTES: Final = 16 << 20  # of decoded blocks per log: enough for 1,000 topics in turn
_WINDOW_BYTES: Final = 4096  # decoded at once for a reader that wants a single entry
_FINISHED_BLOCKS: Final = 8  # kept after they were read to their end, for other readers that are not far behind
_TYPICAL_BYTES: Final = 64  # of a small entry; a read looks at about as many entries as it may return


class Entry(msgspec.Struct, frozen=True, gc=False):
    """An entry: its bytes, and its offset in the topic, which counts from 0 without gaps.

    `time` is when it was appended, in seconds since 1970 (UTC), accurate to one second. A `Log` has no clock: there it
    is 0, unless the program calls `set_time`.
    """

    data: bytes
    offset: int
    time: float = 0.0


class Block:
    """A decoded block; for a tail, the part up to `at`."""

    __slots__ = (
        "at",
        "beginning",
        "first",
        "gaps",
        "head",
        "head_ends",
        "items",
        "later_times",
        "read_to",
        "seq",
        "size",
        "time",
    )

    def __init__(self, first: int, time: int) -> None:
        self.time: float = time / 1000  # of the first entries
        self.later_times: list[tuple[int, float]] = []  # offsets from which entries have another time
        self.first: int = first  # offset of items[0]
        self.read_to: int = first  # offset after the last entry that was read
        self.size: int = 0  # bytes in the file that `items` were decoded from
        self.items: list[bytes] = []
        self.gaps: list[range] = []  # offsets of corrupt entries; their items are empty
        self.head: list[memoryview] = []  # pieces of an entry that begins in an earlier block
        self.head_ends: bool = False
        self.beginning: memoryview | None = None  # piece of an entry that continues in the next block
        self.at: int = 0  # bytes decoded
        self.seq: int = 0  # last seq decoded; 0: none


def decode_block(
    block: Block, data: bytes, seed: int, split_entries: Callable[[bytes, int, int], Sequence[bytes] | None]
) -> None:
    """Decode fragments from `data`, which starts at `block.at`, up to the first that is invalid or out of sequence.

    Stopping early is no error here, because `data` may end within a fragment. The caller sees from `block.at` how far
    decoding got, and decides whether the block is corrupt. `format.py` describes the fields of a fragment.
    """
    view = memoryview(data)
    size = len(data)
    items = block.items
    unpack = HEADER.unpack_from
    digest = xxh3_64_digest
    block_tag = seed >> 32
    last_seq = block.seq
    at = 0
    while at + HEADER_BYTES <= size:
        checksum, tag, kind_and_length, seq, offset, _ = unpack(data, at)
        start = at + HEADER_BYTES
        end = start + (kind_and_length & LENGTH_MASK)

        # Blocks are reused, so the bytes after the last fragment may be stale fragments of an earlier generation. The
        # tag and the checksum depend on the block's seed, which such bytes never match.
        if tag != block_tag or end > size:
            break
        if seq != last_seq + 1 and last_seq:  # the first fragment of a block may have any seq
            break
        if digest(view[at + 8 : end], seed) != checksum:  # the checksum covers all that follows its own 8 bytes
            break

        kind_and_flags = kind_and_length >> 24
        kind = kind_and_flags & KIND_MASK
        if kind_and_flags & REPLACE and kind not in (MIDDLE, LAST):
            # A truncation drops the entries from `offset` on, also one that has only begun. A truncation that reaches
            # into an earlier block is written to a new block, which starts at `offset`. If its first entry spans
            # blocks, the second piece repeats the flag, although its own block has nothing to drop.
            if offset < block.first:
                break
            del items[offset - block.first :]
            block.beginning = None
            if block.later_times:
                block.later_times = truncate_times(block.later_times, offset)

        if kind in (MIDDLE, LAST):
            # This piece continues an entry of an earlier block. So it has to be the first fragment of the block, and
            # to belong to the entry just before the block's first one.
            if offset != block.first - 1 or block.at or at:
                break
            block.head.append(view[start:end])
            block.head_ends = kind == LAST
        elif offset != block.first + len(items):  # all other fragments have the topic's next offset
            break
        elif kind == ONE:
            items.append(data[start:end])
        elif kind == MANY:
            if (entries := split_entries(data, start, end)) is None:
                break
            items += entries
        elif kind == FIRST:
            block.beginning = view[start:end]
        elif kind == TIME:
            block.later_times.append((offset, TIME_BODY.unpack_from(data, start)[0] / 1000))
        # COMMIT, TRUNCATE and TRIM have no entries, but they count in the sequence.
        last_seq = seq
        at = (end + 7) & -8  # the next fragment starts at a multiple of 8
    block.at += at  # with the padding of the last fragment, even if `data` ends before it
    block.seq = last_seq


def _missing_ranges(entries: Container[int], first: int, stop: int) -> list[range]:
    """Return the runs of offsets that are missing in `entries`."""
    gaps: list[range] = []
    for offset in range(first, stop):
        if offset not in entries:
            start = gaps.pop().start if gaps and gaps[-1].stop == offset else offset
            gaps.append(range(start, offset + 1))
    return gaps


def _time_at(block: Block, offset: int, end: int) -> tuple[float, int]:
    """Return the time of an entry, and the offset up to which the following ones have the same, at most `end`."""
    time = block.time
    for start, later in block.later_times:
        if start > offset:
            return time, min(start, end)
        time = later
    return time, end


class Reader:
    """Reads entries of topics, with a small cache of decoded blocks."""

    def __init__(self, store: SegmentStore) -> None:
        self.store = store
        self._blocks: OrderedDict[int, Block] = OrderedDict()  # by generation, which is never reused
        self._cached_bytes = 0
        self._finished: deque[int] = deque()  # generations of blocks that were read to their end

    def read(self, topic: Topic, offset: int, max_bytes: int, stop: int) -> list[Entry]:
        """Return entries from `offset` to before `stop`, up to `max_bytes` but at least one.

        Ends before corrupt entries. Raises `CorruptLogError` with their offsets if the first one is corrupt.
        """
        entries: list[Entry] = []
        if offset >= stop:
            return entries
        chain = topic.chain
        left = max(0, max_bytes)
        blocks = len(chain.handles)
        index = chain.find_block(offset)
        if index < 0:
            raise self.corruption(topic, 0, "an older block is missing", offsets=range(offset, chain.firsts[0]))
        try:
            while offset < stop and left >= 0:
                block = self._block(topic, index, offset, left)
                bound = min(chain.firsts[index + 1], stop) if index + 1 < blocks else stop
                end = min(bound, offset + 1 + left // _TYPICAL_BYTES)
                if block.gaps:
                    end = self._before_gap(topic, index, block, offset, end)
                time = block.time
                if block.later_times:
                    time, end = _time_at(block, offset, end)
                items = block.items[offset - block.first : end - block.first]
                if items:
                    size = sum(map(len, items))
                    cut = size > left
                    if cut:
                        fit = bisect_right(list(accumulate(map(len, items))), left)
                        del items[max(fit, 0 if entries else 1) :]
                    entries += map(Entry, items, count(offset), repeat(time))
                    offset += len(items)
                    block.read_to = offset
                    if cut:
                        return entries
                    left -= size
                    following = index + (offset == bound)
                elif offset < end:
                    data, following = self._gather(topic, index, offset, left)
                    if entries and len(data) > left:
                        return entries
                    entries.append(Entry(data, offset, time))
                    offset += 1
                    left -= len(data)
                else:
                    following = index + 1
                while index < following:
                    self._finish(chain.generations[index])
                    index += 1
        except CorruptLogError:
            if not entries:
                raise
        return entries

    def offset_for_time(self, topic: Topic, time: float) -> int:
        """Return the offset of the first entry that was appended at `time` or later, or the next offset."""
        chain = topic.chain
        after = next((index for index, first in enumerate(chain.times) if first >= time * 1000), len(chain))
        offset = chain.firsts[after] if after < len(chain) else topic.next_offset
        if after and offset > chain.firsts[after - 1]:
            block = self._block(topic, after - 1, offset - 1, 0)  # the entry may be in the block before
            later_times = (start for start, later in block.later_times if later >= time)
            offset = min(next(later_times, offset), offset)  # a later block may have dropped the end of this one
        return max(offset, topic.trim_offset)

    def _before_gap(self, topic: Topic, index: int, block: Block, offset: int, end: int) -> int:
        """Return where the next corrupt entries begin, or `end`; raises `CorruptLogError` if they begin at `offset`."""
        gap = next((each for each in block.gaps if each.stop > offset), None)
        if gap is None or gap.start >= end:
            return end
        if gap.start <= offset:
            # The next read tries again: what the disk could not read now, it may be able to read then.
            del self._blocks[topic.chain.generations[index]]
            self._cached_bytes -= block.size
            raise self.corruption(topic, index, "corrupt entries", offsets=range(offset, gap.stop))
        return gap.start

    def _block(self, topic: Topic, index: int, offset: int, wanted: int) -> Block:
        """Return block `index` of the topic's chain, decoded at least up to the entry at `offset`.

        Decodes about `wanted` bytes more. Readers of many topics in turn then keep a small part of each in the cache. A
        block with truncations is decoded to its end, because they may drop the entry.
        """
        chain = topic.chain
        generation = chain.generations[index]
        block = self._blocks.get(generation)
        if block is None or offset < block.first:
            if block is not None:
                self._cached_bytes -= block.size
            block = self._blocks[generation] = Block(chain.firsts[index], chain.times[index])
        if index + 1 == len(chain.handles):
            stop, seq = topic.write_position - topic.block_start, topic.seq
        else:
            stop, seq = self.store.superblock.block_bytes, chain.ends[index]
        while block.seq < seq and (offset >= block.first + len(block.items) or chain.truncated[index]):
            self._extend(topic, index, block, stop, seq, wanted)
            wanted = 2 * max(wanted, _WINDOW_BYTES)  # the entry may be far into the block
        return block

    def _extend(self, topic: Topic, index: int, block: Block, stop: int, seq: int, wanted: int) -> None:
        """Decode the next bytes of a block that ends at `stop` with fragment `seq`."""
        packed = topic.chain.handles[index]
        segment, number = self.store.segments[packed >> 32], packed & 0xFFFFFFFF
        seed = segment.seed(number, topic.number, topic.chain.generations[index])
        start = block.at
        size = max(wanted, _WINDOW_BYTES)
        while block.at == start:
            size = min(size, stop - start)
            try:
                data = self.store.read(segment, segment.position(number) + start, size)
            except CorruptLogError:
                data = b""
            decode_block(block, data, seed, self.store.split_entries)
            if block.at == start and (size == stop - start or not data):
                self._extend_corrupt(topic, index, block, stop, seq)
            # The fragment is larger than what was read, or corrupt.
            length = int.from_bytes(data[12:15], "little") + HEADER_BYTES
            size = length if length > size else stop - start
        block.size += block.at - start
        self._cached_bytes += block.at - start
        if self._cached_bytes > _CACHED_BYTES:
            self._make_room(block)

    def _make_room(self, keep: Block) -> None:
        """Drop entries that were read, or else whole blocks, beginning with those that were cached first."""
        while self._cached_bytes > _CACHED_BYTES and len(self._blocks) > 1:
            generation, block = self._blocks.popitem(last=False)
            count = len(block.items)
            read = block.read_to - block.first
            left = block.size * (count - read) // count if count else 0
            self._cached_bytes -= block.size - left
            if block is keep or (read and left):
                del block.items[:read]
                block.first, block.size = block.read_to, left
                self._blocks[generation] = block
            else:
                self._cached_bytes -= left

    def _extend_corrupt(self, topic: Topic, index: int, block: Block, stop: int, seq: int) -> None:
        """Decode a block with corrupt bytes again, from its start; its gaps are the offsets of the corrupt entries."""
        chain = topic.chain
        handle = chain.handle(index)
        segment = self.store.segments[handle.segment]
        data = self.store.read_intact(segment, segment.position(handle.block), stop)
        seed = segment.seed(handle.block, topic.number, chain.generations[index])
        is_tail = index + 1 == len(chain)
        end = topic.next_offset if is_tail else chain.firsts[index + 1] - chain.continues[index + 1]
        intact = find_intact_entries(data, seed, self.store.read_slot(handle), last_seq=seq, next_offset=end)
        block.items = [intact.entries.get(offset, b"") for offset in range(block.first, end)]
        block.gaps = _missing_ranges(intact.entries, block.first, end)
        block.head = [memoryview(intact.head)] if intact.head is not None else []
        block.head_ends = intact.head_ends
        block.beginning = memoryview(intact.beginning) if intact.beginning is not None else None
        block.later_times = intact.times
        block.at, block.seq = stop, seq

    def _finish(self, generation: int) -> None:
        """Drop a block that was read to its end some blocks ago: reused memory is faster than new memory."""
        self._finished.append(generation)
        if len(self._finished) > _FINISHED_BLOCKS:
            block = self._blocks.pop(self._finished.popleft(), None)
            if block is not None:
                self._cached_bytes -= block.size

    def _gather(self, topic: Topic, index: int, offset: int, wanted: int) -> tuple[bytes, int]:
        """Return the entry that begins at the end of block `index`, and the index of the block in which it ends."""
        block = self._block(topic, index, offset, wanted)
        lost = range(offset, offset + 1)
        if block.beginning is None or offset != block.first + len(block.items):
            raise self.corruption(topic, index, f"the entry at offset {offset} is missing", offsets=lost)
        pieces = [block.beginning]
        wanted = max(wanted, 2 * len(block.beginning))  # after a large entry, there is probably another one
        while True:
            index += 1
            if index == len(topic.chain):
                raise self.corruption(topic, index - 1, "the end of an entry is missing", offsets=lost)
            block = self._blocks.get(topic.chain.generations[index]) or self._block(
                topic, index, topic.chain.firsts[index], wanted
            )
            if not block.head:
                raise self.corruption(topic, index, "a piece of an entry is corrupt", offsets=lost)
            pieces += block.head
            if block.head_ends:
                return b"".join(pieces), index

    def corruption(self, topic: Topic, index: int, problem: str, *, offsets: range | None = None) -> CorruptLogError:
        """Return an error that names block `index` of the topic's chain, and the entries that cannot be read."""
        handle = topic.chain.handle(index)
        segment = self.store.segments[handle.segment]
        position = segment.position(handle.block)
        if offsets:
            problem += f"; offsets {offsets.start} to {offsets.stop - 1} cannot be read"
        message = f"{segment.path}, byte {position}, topic {topic.name!r}: {problem}"
        return CorruptLogError(message, path=segment.path, position=position, topic=topic.name, offsets=offsets)

    def forget(self) -> None:
        """Clear the cache."""
        self._blocks.clear()
        self._cached_bytes = 0
