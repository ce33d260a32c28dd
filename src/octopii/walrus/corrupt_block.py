"""Finds the intact entries of a block that has corrupt bytes.

After corrupt bytes, the block's tag leads to the next valid fragment. Its offset says how many entries are missing. A
corrupt fragment of several entries has a checksum for each of them, so only those whose own bytes are corrupt are lost.
The lengths of the entries give their positions from the front and from the back, so a corrupt length costs nothing.
"""

from array import array
from itertools import accumulate

import msgspec
from xxhash import xxh32_digest

from octopii.walrus.format import (
    BEGIN,
    CONTINUES,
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
    Fragment,
    Slot,
    entry_seed,
    fragment_at,
    fragments_after,
    split_entries,
    truncate_times,
)


class IntactEntries(msgspec.Struct):
    """The intact contents of a block: entries by offset, and the pieces of entries that span blocks."""

    entries: dict[int, bytes] = {}
    head: bytes | None = None
    """Piece of an entry that begins in an earlier block."""
    head_ends: bool = False
    beginning: bytes | None = None
    """Piece of an entry that continues in the next block."""
    times: list[tuple[int, float]] = []
    """Offsets from which entries have another time, with that time in seconds."""


class _Gap(msgspec.Struct, frozen=True):
    """Corrupt fragments between two valid ones: their bytes, their offsets, and how many there are."""

    start: int
    stop: int
    offset: int
    next_offset: int
    fragments: int


def find_intact_entries(data: bytes, seed: int, slot: Slot, *, last_seq: int, next_offset: int) -> IntactEntries:
    """Return what is intact in a block that ends with fragment `last_seq` and with the entry before `next_offset`."""
    found = IntactEntries()
    view = memoryview(data)
    at, seq = 0, slot.first_seq - 1
    offset = lowest = slot.first_offset - bool(slot.flags & CONTINUES)
    truncations = 0
    before_gap: set[int] = set()  # entries that a corrupt truncation may have dropped
    while seq < last_seq:
        fragment = fragment_at(view, at, seed)
        if fragment is None or fragment.seq != seq + 1 or (fragment.offset != offset and not fragment.kind & REPLACE):
            later = fragments_after(data, at + 1, seed)
            fragment = next((each for each in later if seq < each.seq <= last_seq and each.offset >= lowest), None)
            before_gap = set(found.entries)
            stop, next_seq, end = len(data), last_seq + 1, next_offset
            if fragment is not None:
                stop, next_seq, end = fragment.at, fragment.seq, fragment.offset
            _search_gap(found, data, seed, _Gap(at, stop, offset, end, next_seq - seq - 1))
        if fragment is None:
            break
        if fragment.kind & REPLACE and fragment.at and (fragment.kind & BEGIN or fragment.seq != seq + 1):
            truncations += 1
        _take(found, data, fragment)
        if before_gap:
            before_gap = {each for each in before_gap if not 0 <= each - fragment.offset < fragment.count}
        at, seq, offset = (fragment.end + 7) & -8, fragment.seq, fragment.offset + fragment.count
    if truncations < slot.truncations:
        for dropped in [each for each in before_gap if each >= slot.truncation_offset]:
            found.entries.pop(dropped, None)
    return found


def _take(found: IntactEntries, data: bytes, fragment: Fragment) -> None:
    """Add the contents of a valid fragment."""
    if fragment.kind & REPLACE:
        found.entries = {offset: entry for offset, entry in found.entries.items() if offset < fragment.offset}
        found.beginning = None
        if found.times:
            found.times = truncate_times(found.times, fragment.offset)
    payload = data[fragment.at + HEADER_BYTES : fragment.end]
    match fragment.kind & KIND_MASK:
        case kind if kind in (MIDDLE, LAST):
            found.head, found.head_ends = payload, kind == LAST
        case kind if kind == ONE:
            found.entries[fragment.offset] = payload
        case kind if kind == MANY:
            found.entries.update(enumerate(split_entries(payload, 0, len(payload)) or (), fragment.offset))
        case kind if kind == TIME:
            found.times.append((fragment.offset, TIME_BODY.unpack(payload)[0] / 1000))
        case kind if kind == FIRST:
            found.beginning = payload


def _search_gap(found: IntactEntries, data: bytes, seed: int, gap: _Gap) -> None:
    """Add the intact entries of corrupt fragments, as long as their offsets are certain."""
    at, offset = gap.start, gap.offset
    while at + HEADER_BYTES < gap.stop:
        _, tag, kind_length, _, first, _ = HEADER.unpack_from(data, at)
        start = at + HEADER_BYTES
        stop = start + (kind_length & LENGTH_MASK)
        kind = kind_length >> 24 & KIND_MASK
        is_intact = tag == seed >> 32 and first == offset and kind_length >> 24 < REPLACE and stop <= gap.stop
        if not is_intact:
            kind, stop = MANY, gap.stop
        count = int(kind in (ONE, LAST))
        if kind == MANY:
            count = int.from_bytes(data[start : start + 4], "little")
            entries = _intact_items(data[start:stop], count, seed)
            if not entries and gap.fragments == 1:  # the count itself may be corrupt
                count = gap.next_offset - offset
                entries = _intact_items(data[start:stop], count, seed)
            found.entries.update((offset + number, entry) for number, entry in entries.items())
            count = count if entries else 0
        if not is_intact or (kind == MANY and not count):
            return
        offset += count
        at = (stop + 7) & -8


def _intact_items(payload: bytes, count: int, seed: int) -> dict[int, bytes]:
    """Return those of `count` entries in a corrupt payload whose own checksum is correct, by number."""
    first = 4 + 8 * count
    if count <= 0 or first > len(payload):
        return {}
    lengths = array("I", payload[4 : 4 + 4 * count])
    checks = [payload[at : at + 4] for at in range(4 + 4 * count, first, 4)]
    key = entry_seed(seed)
    intact: dict[int, bytes] = {}

    def check(number: int, low: int, high: int) -> bool:
        entry = payload[low:high]
        if low <= high <= len(payload) and xxh32_digest(entry, key) == checks[number]:
            intact[number] = entry
            return True
        return False

    starts = list(accumulate(lengths, initial=first))
    for number in range(count):
        check(number, starts[number], starts[number + 1])
    # A corrupt length moves all entries after it, so these are counted from the end.
    high = len(payload)
    for number in reversed(range(count)):
        low = high - lengths[number]
        if number in intact:
            break
        if not check(number, low, high):
            check(number, starts[number], high)
            break
        high = low
    return intact
