"""The block format of snapshots, with a test for each rule."""

import msgspec
import pytest

from octopii.machine_api.snapshot_format import (
    MAX_BLOCK_ITEMS,
    TARGET_BLOCK_BYTES,
    copy_references,
    read_blocks,
    split_ranges,
    write_blocks,
)

NUMBERS = msgspec.msgpack.Decoder(list[int])


def read(data: bytes) -> list[list[int]]:
    return list(read_blocks("numbers/1", memoryview(data), NUMBERS))


def test_values_come_back_in_order() -> None:
    """Values are read in the order in which they were written, also if there are none."""
    for values in ([], [[1]], [[1, 2], [], [3]]):
        assert read(b"".join(write_blocks("numbers/1", values))) == values


def test_the_format_is_as_it_is_described() -> None:
    """A small snapshot has exactly these bytes. If they change, the format needs a new number."""
    assert b"".join(write_blocks("n/1", [[7]])) == (
        b"OMSB\x01\x00\x03\x00n/1\x02\x00\x00\x00\x91\x07\x00\x00\x00\x00" + b"\x01" + bytes(7)
    )


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b"OMSB", b"OMSX", "not a numbers/1 snapshot: it starts"),
        (b"B\x01\x00", b"B\x02\x00", "not a numbers/1 snapshot: it starts"),
        (b"numbers/1", b"numbers/2", "found 'numbers/2'"),
        (b"\x92\x01\x02", b"\x92\x01\xa0", "block 0 at byte 21 is corrupt"),
        (b"\x03\x00\x00\x00\x92", b"\x30\x00\x00\x00\x92", "ends within block 0"),
        (b"\x00\x00\x00\x00\x02", b"\x00\x00\x00\x00\x03", "2 blocks read, 3 expected"),
        (b"\x00\x00\x00\x00\x02", b"\x00\x00\x00\x00\x01", "2 blocks read, 1 expected"),
    ],
)
def test_each_rule_is_checked(old: bytes, new: bytes, message: str) -> None:
    """The error for an invalid snapshot names the rule."""
    whole = b"".join(write_blocks("numbers/1", [[1, 2], [3]]))
    assert whole.count(old) == 1
    with pytest.raises(ValueError, match=message):
        read(whole.replace(old, new))


def test_bytes_behind_the_end_are_refused() -> None:
    """No bytes may follow the end of a snapshot."""
    with pytest.raises(ValueError, match="bytes after the end"):
        read(b"".join(write_blocks("numbers/1", [[1]])) + b"\x00")


@pytest.mark.parametrize("size", [1, 100, 5_000, TARGET_BLOCK_BYTES, TARGET_BLOCK_BYTES * 3])
def test_ranges_cover_everything_once_and_stay_small(size: int) -> None:
    """Ranges have no gaps, and respect the limits of items and bytes, except for a single large item."""
    count = 3 * MAX_BLOCK_ITEMS + 5 if size < 5_000 else 200
    at = 0
    for start, end in split_ranges(count, lambda start, end: (end - start) * size):
        assert start == at < end
        assert end - start <= MAX_BLOCK_ITEMS
        assert end - start == 1 or (end - start) * size <= TARGET_BLOCK_BYTES
        at = end
    assert at == count
    assert list(split_ranges(0, lambda start, end: 0)) == []


def test_all_references_are_copied() -> None:
    """All items are copied in order, also if there are more than one slice."""
    assert copy_references(range(200_001)) == list(range(200_001))
    assert copy_references([]) == []
