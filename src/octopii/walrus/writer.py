"""Writing: how entries are split into fragments, and where the fragments go.

A unit (an entry, a batch or a truncation) is planned as a whole, its blocks are reserved, and only then is it stored.
So a full disk or an exceeded limit is detected before anything has changed, and a failed append leaves no trace.

Stored fragments are never overwritten in place. A truncation is a new fragment that drops earlier entries. Blocks that
are no longer needed go to `dropped`, and become free after the next sync.
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, repeat
from typing import Final

import msgspec
from xxhash import xxh3_64, xxh3_64_digest, xxh32_digest

from octopii.walrus.filesystem import Buffer
from octopii.walrus.format import (
    BEGIN,
    CATALOG_NUMBER,
    COMMIT,
    COMMIT_BODY,
    CONTINUES,
    FIRST,
    HEAD,
    HEADER_BYTES,
    JUMP,
    LAST,
    MANY,
    MIDDLE,
    ONE,
    REPLACE,
    TIME,
    TIME_BODY,
    TRIM,
    TRIM_BODY,
    TRUNCATE,
    UNIT,
    USED,
    Slot,
    encode_slot,
    entry_seed,
)
from octopii.walrus.segments import SegmentStore
from octopii.walrus.topic import BlockHandle, Segment, Topic, unpack_handle

_MIN_PIECE_BYTES: Final = 64  # do not split off a shorter first piece of an entry
_WASTE_SHARE: Final = 8  # waste up to an eighth of a block rather than split an entry that fits in the next one
_MANY_BYTES: Final = 16384  # payload of several entries; a reader that wants one of them has to check all
_COMMIT_BYTES: Final = HEADER_BYTES + COMMIT_BODY.size


class PlannedFragment(msgspec.Struct, frozen=True, gc=False):
    """A planned fragment: entries `low` to before `high`, or bytes `start` to before `stop` of entry `low`."""

    new_block: bool
    kind: int
    low: int
    high: int
    start: int = 0
    stop: int = 0


class FragmentPlan:
    """Splits entries into fragments by their sizes; `room` is the number of bytes left in the current block."""

    def __init__(self, room: int, block_bytes: int) -> None:
        self.pieces: list[PlannedFragment] = []
        self.new_blocks: int = 0
        self.commit_needs_block: bool = False
        self.sizes: Sequence[int] = ()  # of the entries
        self._room = room
        self._block_bytes = block_bytes
        self._new = False

    def _start_block(self) -> None:
        self._new = True
        self.new_blocks += 1
        self._room = self._block_bytes

    def _emit(self, payload: int, kind: int, low: int, high: int, start: int = 0, stop: int = 0) -> None:
        self.pieces.append(PlannedFragment(self._new, kind, low, high, start, stop))
        self._new = False
        self._room -= (HEADER_BYTES + payload + 7) & -8

    def bare(self, kind: int) -> "FragmentPlan":
        """Plan a fragment without entries."""
        size = TRIM_BODY.size if kind == TRIM else 0
        if self._room < HEADER_BYTES + size:
            self._start_block()
        self._emit(size, kind, 0, 0)
        return self

    def entries(self, sizes: Sequence[int]) -> "FragmentPlan":
        """Plan fragments for entries of these sizes, and a commit if there are several fragments."""
        if not sizes and not self.pieces:
            self.bare(TRUNCATE)
        self.sizes = sizes
        ends = list(accumulate(sizes))
        count = len(sizes)
        at = 0
        while at < count:
            size = sizes[at]
            room = self._room - HEADER_BYTES
            if size <= room:
                below = ends[at] - size
                stop = _find_stop(ends, at, min(room, _MANY_BYTES) - 4 + below)
                if stop - at > 1:
                    self._emit(4 + 8 * (stop - at) + ends[stop - 1] - below, MANY, at, stop)
                    at = stop
                else:
                    self._emit(size, ONE, at, at + 1)
                    at += 1
            elif self._is_better_in_next(size):
                self._start_block()
            else:
                self._split_entry(at, size)
                at += 1
        if len(self.pieces) > 1 and self._room < _COMMIT_BYTES:
            self._start_block()
            self.commit_needs_block = True
        return self

    def _is_better_in_next(self, size: int) -> bool:
        if self._room < HEADER_BYTES + _MIN_PIECE_BYTES:
            return True
        return size <= self._block_bytes - HEADER_BYTES and self._room < self._block_bytes // _WASTE_SHARE

    def _split_entry(self, at: int, size: int) -> None:
        done = 0
        while True:
            take = min(self._room - HEADER_BYTES, size - done)
            kind = FIRST if done == 0 else LAST if done + take == size else MIDDLE
            self._emit(take, kind, at, at + 1, done, done + take)
            done += take
            if done == size:
                return
            self._start_block()


def _find_stop(ends: list[int], start: int, limit: int) -> int:
    """Return up to which entry those from `start` on fit, if each needs 8 bytes besides its own; see `MANY`."""
    most = min(len(ends), start + max(0, limit) // 8)
    return bisect_right(range(most), limit, lo=start, key=lambda at: ends[at] + 8 * (at + 1 - start))


# --- writer ----------------------------------------------------------------------------------------------------------

MAPPED_BYTES: Final = 4096
"""Larger payloads are written instead of being stored through the mapping. Each first store into a synced page causes a
page fault, and for a whole block these take six times as long as one write."""
_MAX_SEALS: Final = 1024  # filled blocks to seal after the next sync; older ones stay unsealed, which is harmless
_FILLED_SHARE: Final = 2  # a new block is not zeroed first for an entry of at least half its size
_JOINED_PARTS: Final = 256  # of one write; the operating system accepts 1,024


class _JoinedWrites:
    """Collects writes, and joins those to adjacent positions of a file into one call."""

    def __init__(self, store: SegmentStore) -> None:
        self._store = store
        self._segment: Segment | None = None
        self._start = self._end = 0
        self._parts: list[Buffer] = []

    def add(self, segment: Segment, position: int, parts: Sequence[Buffer], end: int) -> None:
        """Write the parts at `position`, up to `end`, now or with the next `flush`."""
        gap = position - self._end
        if segment is not self._segment or not 0 <= gap < 8 or len(self._parts) >= _JOINED_PARTS:
            self.flush()
            self._segment, self._start = segment, position
        elif gap:
            self._parts.append(bytes(gap))
        self._parts += parts
        self._end = end

    def flush(self) -> None:
        """Write what has been collected."""
        if self._parts and self._segment is not None:
            self._store.file(self._segment).write_parts_at(self._parts, self._start)
        self._parts = []
        self._segment = None


class Writer:
    """Stores units. `dirty` topics, `dropped` blocks and `unsealed_blocks` wait for the next sync."""

    def __init__(self, store: SegmentStore, *, zero_fresh: bool) -> None:
        self.store = store
        self.block_bytes: int = store.superblock.block_bytes
        self.next_generation: int = store.superblock.opens << 32
        self.zero_fresh = zero_fresh and not store.is_copy_on_write
        self.time: int = 0  # of the next entries, in ms since 1970; 0: the log keeps no times
        self._timed: list[Topic] = []  # topics with entries of this time
        self.dirty: list[Topic] = []
        self.dropped: list[BlockHandle] = []
        self.unit: tuple[Topic, int] | None = None  # the topic of a unit that is being stored, and its seq before that
        # Filled blocks, as in `BlockChain.handles`, and the first seq of their successors.
        self.unsealed_blocks: list[tuple[Topic, int, int]] = []
        self._writes = _JoinedWrites(store)

    # --- units --------------------------------------------------------------------------------------------------

    def plan(self, topic: Topic, sizes: Sequence[int]) -> FragmentPlan:
        """Plan how to append entries of these sizes to the topic."""
        return FragmentPlan(self._room(topic), self.block_bytes).entries(sizes)

    def _room(self, topic: Topic) -> int:
        return topic.block_start + self.block_bytes - topic.write_position if topic.segment is not None else 0

    def append(self, topic: Topic, entries: Sequence[Buffer], sizes: Sequence[int], *, urgent: bool = False) -> int:
        """Append entries as one unit; return the offset of the first. If this raises `LogFull`, nothing has changed."""
        if topic.time != self.time:
            self._store_time(topic)
        plan = self.plan(topic, sizes)
        self.store.reserve(plan.new_blocks, urgent=urgent)
        first = topic.next_offset
        self._store_unit(topic, plan, entries)
        return first

    def replace(
        self, topic: Topic, offset: int, entries: Sequence[Buffer], sizes: Sequence[int], *, urgent: bool = False
    ) -> None:
        """Store entries as one unit that replaces all entries from `offset` on."""
        if topic.time != self.time:
            self._store_time(topic)
        in_place = len(topic.chain) > 0 and offset >= topic.chain.firsts[-1]
        room = self._room(topic)
        if not in_place or room < 2 * HEADER_BYTES:
            room = 0
        plan = FragmentPlan(room, self.block_bytes)
        if room:
            plan.bare(TRUNCATE).bare(TRUNCATE)
        plan.entries(sizes)
        self.store.reserve(plan.new_blocks, urgent=urgent)
        if in_place:
            if room:
                self._note_truncation(topic, offset)
            topic.chain.ends[-1] = topic.seq  # needed if the truncation becomes the first fragment of the next block
        kept = len(topic.chain) if in_place else topic.chain.needed_below(offset)
        self._truncate(topic, offset, kept=kept)
        self._store_unit(topic, plan, entries, replaces=True)

    def set_time(self, time: int) -> None:
        """Set the time of the next entries, in ms since 1970."""
        self.time = time
        # The next append to each of them takes the long way, which stores the time.
        for topic in self._timed:
            topic.block_end = 0
        self._timed.clear()

    def _store_time(self, topic: Topic) -> None:
        """Store the time of the next entries; the slot of a new block has it, too."""
        if topic.number == CATALOG_NUMBER:
            return
        self.store.check_room(urgent=True)
        topic.time = self.time
        self._timed.append(topic)
        if self._room(topic) >= HEADER_BYTES + TIME_BODY.size:
            self.unit = topic, topic.seq
            self._store(topic, TIME, topic.next_offset, TIME_BODY.pack(self.time))
            self._note(topic)

    def _note_truncation(self, topic: Topic, offset: int) -> None:
        """Record in its slot that the newest block has one more truncation.

        If the truncation is corrupt later, the entries that it dropped must not be taken for intact ones. For the same
        reason, the truncation begins with two equal fragments, so a single corrupt one costs nothing.
        """
        handle = topic.chain.handle(len(topic.chain) - 1)
        slot = self.store.read_slot(handle)
        lowest = min(offset, slot.truncation_offset) if slot.truncations else offset
        self._change_slot(handle, truncations=slot.truncations + 1, truncation_offset=lowest)
        topic.chain.truncated[-1] = 1

    def reset(self, topic: Topic, next_offset: int, entries: Sequence[Buffer] = (), *, urgent: bool = True) -> None:
        """Store entries as one unit that replaces everything in the topic."""
        if topic.time != self.time:
            self._store_time(topic)
        plan = FragmentPlan(0, self.block_bytes).entries([len(entry) for entry in entries])
        self.store.reserve(plan.new_blocks, urgent=urgent)
        self._truncate(topic, next_offset, kept=0)
        topic.readable_end = topic.trim_offset = next_offset
        topic.trim_ordinal = topic.next_ordinal
        self._store_unit(topic, plan, entries, replaces=True)

    def trim(self, topic: Topic, before: int) -> None:
        """Drop the entries below `before`."""
        chain = topic.chain
        room = self._room(topic)
        if before == topic.next_offset and room < self.block_bytes // 2 and self.store.free_blocks:
            room = 0  # no entry in the tail is needed, so start a new block to free it
        plan = FragmentPlan(room, self.block_bytes).bare(TRIM)
        self.store.reserve(plan.new_blocks, urgent=True)
        self.unit = topic, topic.seq
        topic.trim_offset = before
        if len(chain):
            index = chain.find_block(before)
            topic.trim_ordinal = chain.ordinals[index]
            self.dropped += chain.keep(index, len(chain))
        else:
            topic.trim_ordinal = topic.next_ordinal
        if plan.new_blocks:
            self._next_block(topic, first_offset=topic.next_offset)
            if before == topic.next_offset:
                topic.trim_ordinal = chain.ordinals[-1]
                self.dropped += chain.keep(len(chain) - 1, len(chain))
        self._store(topic, TRIM, topic.next_offset, TRIM_BODY.pack(before, topic.trim_ordinal))
        self._note(topic)

    def drop_all(self, topic: Topic) -> None:
        """Drop all blocks of a deleted topic; they are free after the next sync."""
        self.dropped += topic.chain.keep(0, 0)
        if topic.segment is not None:
            topic.segment.tails.discard(topic)
            topic.segment = None
        topic.detach()

    def _truncate(self, topic: Topic, offset: int, *, kept: int) -> None:
        self.dropped += topic.chain.keep(0, kept)
        topic.next_offset = offset
        topic.lowest_end = min(topic.lowest_end, offset)
        topic.readable_end = min(topic.readable_end, offset)

    def _store_unit(
        self, topic: Topic, plan: FragmentPlan, entries: Sequence[Buffer], *, replaces: bool = False
    ) -> None:
        self.unit = topic, topic.seq
        pieces = plan.pieces
        jump = replaces and pieces[0].new_block
        extra = REPLACE if replaces else 0
        if len(pieces) == 1:
            self._store_piece(topic, pieces[0], entries, plan.sizes, extra, jump=jump)
            self._note(topic)
            return
        checksums = []
        size = 0
        extra |= UNIT | BEGIN
        for piece in pieces:
            payload_bytes, checksum = self._store_piece(topic, piece, entries, plan.sizes, extra, jump=jump)
            checksums.append(checksum)
            size += payload_bytes
            # The first two fragments of a truncation have the flag; see `_note_truncation`.
            extra, jump = UNIT | (REPLACE if replaces and len(checksums) == 1 else 0), False
        if plan.commit_needs_block:
            self._next_block(topic, first_offset=topic.next_offset)
        body = COMMIT_BODY.pack(len(entries), size, xxh3_64_digest(b"".join(checksums)))
        self._store(topic, COMMIT | UNIT, topic.next_offset, body)
        self._writes.flush()
        self._note(topic)

    def _store_piece(
        self,
        topic: Topic,
        piece: PlannedFragment,
        entries: Sequence[Buffer],
        sizes: Sequence[int],
        extra: int,
        *,
        jump: bool,
    ) -> tuple[int, bytes]:
        kind, offset = piece.kind, topic.next_offset
        if piece.new_block:
            continues = kind in (MIDDLE, LAST)
            # The end of a large entry also counts: the topic's next entry will probably fill the block.
            count = piece.high - piece.low
            size = self.block_bytes if count > 1 else sizes[piece.low] if count else 0
            self._next_block(topic, first_offset=offset + continues, continues=continues, jump=jump, size=size)
        payload: Buffer
        if kind == MANY:
            part = entries[piece.low : piece.high]
            lengths = array("I", sizes[piece.low : piece.high])
            checks = map(xxh32_digest, part, repeat(entry_seed(topic.seed)))
            payload = b"".join((len(part).to_bytes(4, "little"), lengths, *checks, *part))
            topic.next_offset = offset + len(part)
        elif kind == TRUNCATE:
            payload = b""
        elif kind == ONE:
            payload = entries[piece.low]
            topic.next_offset = offset + 1
        else:
            payload = memoryview(entries[piece.low])[piece.start : piece.stop]
            if kind == LAST:
                topic.next_offset = offset + 1
        return len(payload), self._store(topic, kind | extra, offset, payload)

    def _store(self, topic: Topic, kind: int, offset: int, payload: Buffer) -> bytes:
        """Store one fragment at the tail; return its checksum.

        Those of a unit of several are written with the next `flush`. A small single one is stored in the mapped file.
        """
        size = len(payload)
        at = topic.write_position
        end = at + HEADER_BYTES + size
        mapped = topic.map
        if mapped is None:
            mapped = self.attach(topic)
        assert end <= topic.block_start + self.block_bytes, "a fragment fits in its block"
        seq = topic.seq + 1
        head = HEAD.pack(topic.tag, kind << 24 | size, seq, offset, topic.synced_seq)
        parts: tuple[Buffer, ...]
        if size <= MAPPED_BYTES:
            body = head + payload
            checksum = xxh3_64_digest(body, topic.seed)
            parts = (checksum + body,)
        else:
            digest = xxh3_64(head, topic.seed)
            digest.update(payload)
            checksum = digest.digest()
            parts = (checksum + head, payload)
        assert topic.segment is not None
        if kind & UNIT:
            self._writes.add(topic.segment, at, parts, end)
        elif size <= MAPPED_BYTES and mapped is not None:
            mapped[at:end] = parts[0]
        else:
            self.store.file(topic.segment).write_parts_at(parts, at)
        topic.write_position = (end + 7) & -8
        topic.seq = seq
        return checksum

    def _note(self, topic: Topic) -> None:
        self.unit = None
        is_direct = topic.map is not None and topic.time == self.time
        topic.block_end = topic.block_start + self.block_bytes if is_direct else 0
        if not topic.dirty:
            topic.dirty = True
            self.dirty.append(topic)

    # --- blocks -------------------------------------------------------------------------------------------------

    def attach(self, topic: Topic) -> "memoryview | bytearray | None":
        """Map the segment of the topic's tail, so that entries can be stored in it; None if they cannot."""
        segment = topic.segment
        assert segment is not None, "a topic with a tail has its segment"
        topic.map = mapped = self.store.map(segment)
        topic.block_end = topic.block_start + self.block_bytes if mapped is not None else 0
        segment.tails.add(topic)
        return mapped  # type: ignore[return-value]

    def _next_block(
        self, topic: Topic, *, first_offset: int, continues: bool = False, jump: bool = False, size: int = 0
    ) -> None:
        """Start a new block for the topic, whose next write has about `size` bytes. The caller has reserved it."""
        chain = topic.chain
        old = topic.segment
        if not jump and len(chain):
            chain.ends[-1] = topic.seq
        segment, block = self.store.allocate_block()
        handle = BlockHandle(segment.number, block)
        generation = self.next_generation = self.next_generation + 1
        slot = Slot(
            topic=topic.number,
            flags=USED | (JUMP if jump else 0) | (CONTINUES if continues else 0),
            generation=generation,
            ordinal=topic.next_ordinal,
            previous=topic.previous_ordinal,
            first_offset=first_offset,
            first_seq=topic.seq + 1,
            previous_seq=chain.ends[-1] if len(chain) else 0,
            trim_offset=topic.trim_offset,
            trim_ordinal=topic.trim_ordinal,
            mark_at=0,
            mark_seq=topic.synced_seq,
            mark_offset=0,
            truncations=0,
            truncation_offset=0,
            time=topic.time,
        )
        if len(chain):
            self.unsealed_blocks.append((topic, chain.handles[-1], topic.seq + 1))
            if len(self.unsealed_blocks) > 2 * _MAX_SEALS:
                del self.unsealed_blocks[:_MAX_SEALS]
        if self.zero_fresh and size < self.block_bytes // _FILLED_SHARE:
            self.store.zero(segment, block, step=MAPPED_BYTES if size <= MAPPED_BYTES else self.block_bytes)
        # The slot goes into the table before the block's first fragment, and the same sync covers both. Without a slot,
        # recovery would not find the fragment.
        self.store.write_slot(handle, encode_slot(slot, *handle))
        segment.fresh[block] = 0
        chain.add(
            handle,
            first=first_offset,
            generation=generation,
            ordinal=topic.next_ordinal,
            continues=continues,
            time=topic.time,
        )
        topic.next_ordinal += 1
        if old is not None:
            old.dirty = True
            old.tails.discard(topic)
        topic.block_start = topic.write_position = segment.position(block)
        topic.marked_seq = -1
        topic.segment = segment
        topic.seed = segment.seed(block, topic.number, generation)
        topic.tag = topic.seed >> 32
        self.attach(topic)

    # --- marks --------------------------------------------------------------------------------------------------

    def mark(self, topic: Topic) -> None:
        """Store in the table that the whole topic is on disk. Call this only if nothing in it is unsynced."""
        if topic.marked_seq == topic.synced_seq or not len(topic.chain):
            return
        assert topic.synced_seq == topic.seq
        handle = topic.chain.handle(len(topic.chain) - 1)
        self._change_slot(
            handle,
            mark_at=topic.write_position - topic.block_start,
            mark_seq=topic.synced_seq,
            mark_offset=topic.next_offset,
            trim_offset=topic.trim_offset,
            trim_ordinal=topic.trim_ordinal,
        )
        topic.marked_seq = topic.synced_seq

    def seal(self) -> None:
        """Record in the slots of filled blocks that their successors are on disk; a missing one is then corruption."""
        waiting = []
        live = self.store.segments
        for topic, packed, seq in self.unsealed_blocks:
            handle = unpack_handle(packed)
            if topic.synced_seq < seq:
                waiting.append((topic, packed, seq))
            elif handle.segment in live and packed in reversed(topic.chain.handles[-_MAX_SEALS:]):
                self._change_slot(handle, mark_at=0, mark_seq=topic.synced_seq, mark_offset=0)
        self.unsealed_blocks = waiting[-_MAX_SEALS:]

    def _change_slot(self, handle: BlockHandle, **changes: int) -> None:
        self.store.write_slot(
            handle, encode_slot(msgspec.structs.replace(self.store.read_slot(handle), **changes), *handle)
        )
