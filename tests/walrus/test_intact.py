"""Corruption affects only the entries whose bytes were changed, and never another topic."""

import errno
import os
import random
from collections.abc import Iterator

import pytest

from octopii.errors import CorruptLogError
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, survive_all
from octopii.walrus import Log, NoFsync, SyncEach, Walrus
from octopii.walrus.format import SLOT_BYTES, table_bytes
from octopii.walrus.inspect import ReadOnlyLog
from octopii.walrus.salvage import salvage_topics

BLOCK_BYTES = 1024
SAMPLE = 100
"""Corrupt places to try of each log."""


def _contents(topic: str, offset: int) -> bytes:
    """Return the data of an entry. Some entries span blocks."""
    size = 2500 if offset % 23 == 7 else 5 + offset * 7 % 60
    return f"{topic}{offset:04}|".encode().ljust(size, b"-")


def _sync(log: Log) -> None:
    ticket = log.begin_sync()
    if ticket is not None:
        ticket.run()
        log.finish_sync(ticket)


def _write(*, closed: bool) -> MemoryFileSystem:
    """Write a log with single entries, batches, a trim, and truncations within a block."""
    disk = MemoryFileSystem()
    log = Log("log", vfs=disk, fsync_schedule=SyncEach(), block_bytes=BLOCK_BYTES, segment_blocks=16)
    for number in range(40):
        log.append_for_topic("single", _contents("single", number))
        first = log.next_offset("batch")
        log.batch_append_for_topic("batch", [_contents("batch", first + n) for n in range(8)])
        log.append_for_topic("cut", b"old" * 5)
        log.truncate_from("cut", number)
        log.append_for_topic("cut", _contents("cut", number))
        _sync(log)
    log.trim("single", 9)
    _sync(log)
    if closed:
        log.close()
    return disk.after_crash(survive_all)


def _intact(log: Log, topic: str, *, contents: str = "") -> Iterator[int]:
    """Return the offsets that can be read, and check the data of each entry."""
    offset, end = log.first_offset(topic), log.next_offset(topic)
    while offset < end:
        gap: CorruptLogError | None = None
        entries = []
        try:
            entries = log.read_from(topic, offset, 1 << 20)
        except CorruptLogError as error:
            gap = error
        if gap is not None:
            assert gap.topic == topic
            assert gap.offsets is not None
            assert gap.offsets.start == offset
            offset = gap.offsets.stop
            continue
        for entry in entries:
            assert entry.offset == offset
            assert entry.data == _contents(contents or topic, offset)
            yield offset
            offset += 1


def _lost(disk: MemoryFileSystem) -> set[tuple[str, int]]:
    log = Log("log", vfs=disk, strict=False, fsync_schedule=NoFsync())
    wanted = {"single": range(9, 40), "batch": range(320), "cut": range(40)}
    lost = set()
    for topic, offsets in wanted.items():
        lost |= {(topic, offset) for offset in set(offsets) - set(_intact(log, topic))}
        log.append_for_topic(topic, b"more")
        entry = log.read_from(topic, log.next_offset(topic) - 1, 1)[0]
        assert entry.data == b"more"
    return lost


@pytest.mark.slow
@pytest.mark.parametrize("closed", [True, False], ids=["closed", "killed"])
def test_one_corrupt_byte_costs_one_entry(closed: bool) -> None:
    """Wherever it is, all topics can still be read and written."""
    disk = _write(closed=closed)
    rng = random.Random(5)
    path = next(f"log/{name}" for name in disk.list_directory("log") if name.startswith("segment"))
    contents = bytes(disk.contents(path))
    used = [position for position, byte in enumerate(contents) if byte]
    for position in rng.sample(used, SAMPLE):
        corrupt = disk.clone()
        corrupt.contents(path)[position] ^= 1 << rng.randrange(8)
        lost = _lost(corrupt)
        assert len(lost) <= 1, f"byte {position} costs {sorted(lost)}"


@pytest.mark.parametrize("seed", range(4))
def test_salvage_keeps_every_intact_entry(seed: int) -> None:
    """Without several sectors and the superblock, the new log has every entry that was not in them, in order."""
    disk = _write(closed=seed % 2 == 0)
    rng = random.Random(seed)
    path = next(f"log/{name}" for name in disk.list_directory("log") if name.startswith("segment"))
    contents = disk.contents(path)
    used = range(4 * BLOCK_BYTES, max(at for at, byte in enumerate(contents) if byte))
    hit = set()
    for start in rng.sample(range(used.start // 512, used.stop // 512), 5):
        hit |= {
            (topic, offset) for topic in ("single", "batch") for offset in _entries_in(contents, topic, start * 512)
        }
        contents[start * 512 : start * 512 + 512] = bytes(512)
    disk.contents("log/superblock")[8:16] = bytes(8)
    disk.contents("log/superblock")[4096 + 8 : 4096 + 16] = bytes(8)
    with ReadOnlyLog("log", vfs=disk) as source, Log("new", vfs=disk, fsync_schedule=NoFsync()) as target:
        salvaged = {topic.name: topic for topic in salvage_topics(source, target)}
        for number, topic, offsets in ((1, "single", range(9, 40)), (2, "batch", range(320))):
            # The catalog may have lost the name.
            found = salvaged.get(topic) or salvaged[f"recovered-{number}"]
            lost = [offset for gap in found.lost for offset in gap]
            kept = [_contents(topic, offset) for offset in offsets if offset not in lost]
            assert len(kept) == found.entries
            first = target.stats(found.name).first_offset
            assert [entry.data for entry in target.read_from(found.name, first, 1 << 20)] == kept
            assert target.stats(found.name).next_offset == offsets.stop
            assert {(topic, offset) for offset in lost} <= hit


def _entries_in(contents: bytes | bytearray, topic: str, sector: int) -> list[int]:
    """Return the offsets of the entries that need a sector: for their data, their header, or their table."""
    found = []
    for offset in range(320 if topic == "batch" else 40):
        entry = _contents(topic, offset)
        at = contents.find(entry[:11])
        if at >= 0 and sector - len(entry) - 1024 <= at < sector + 1024:
            found.append(offset)
    return found


def test_corruption_is_logged_when_the_log_is_opened(caplog: pytest.LogCaptureFixture) -> None:
    """A log with corrupt data opens with a warning."""
    disk = _write(closed=False)
    segments = [disk.contents(f"log/{name}") for name in disk.list_directory("log") if name.startswith("segment")]
    (contents,) = (each for each in segments if b"single0038" in each)
    contents[contents.index(b"single0038")] ^= 1
    with Walrus("log", vfs=disk) as log:
        assert "single" in caplog.text
        assert "corrupt" in caplog.text
        assert [each.topic for each in log.corruption] == ["single"]


def _garble(disk: MemoryFileSystem, rng: random.Random) -> None:
    """Replace a few sectors of a segment by zeros, random bytes, or other sectors.

    One of the two tables stays. Without both, a truncation can get lost together with its block.
    """
    path = rng.choice([f"log/{name}" for name in disk.list_directory("log") if name.startswith("segment")])
    contents = disk.contents(path)
    blocks = contents[8 + 20]  # in the header
    first = table_bytes(blocks, BLOCK_BYTES) // 512
    sectors = max(at for at, byte in enumerate(contents) if byte) // 512
    for _ in range(rng.choice((1, 2, 5, 12))):
        at, other = rng.randrange(first, sectors) * 512, rng.randrange(sectors) * 512
        contents[at : at + 512] = rng.choice((bytes(512), rng.randbytes(512), bytes(contents[other : other + 512])))


def _ends_with(log: Log, topic: str, offset: int, data: bytes) -> bool:
    try:
        return [entry.data for entry in log.read_from(topic, offset, 1 << 20)] == [data]
    except CorruptLogError:
        return False


def _open_garbled(seed: int) -> None:
    rng = random.Random(seed)
    disk = _write(closed=seed % 2 == 0)
    _garble(disk, rng)
    log = Log("log", vfs=disk, strict=False, fsync_schedule=NoFsync())
    ends = {}
    for number, topic in enumerate(("single", "batch", "cut"), 1):
        name = topic if log.has_topic(topic) else f"recovered-{number}"
        if seed % 2 and topic == "cut" and _ends_with(log, name, 39, b"old" * 5):
            log.truncate_from(name, 39)  # nothing confirms the last write before a crash, so it looks like a torn one
        for _ in _intact(log, name, contents=topic):
            pass
        log.append_for_topic(name, b"more")
        ends[name] = log.next_offset(name)
        assert log.read_from(name, ends[name] - 1, 1)[0].data == b"more"
    again = Log("log", vfs=disk.after_crash(survive_all), strict=False)
    assert {name: again.next_offset(name) for name in ends} == ends
    log.close()


@pytest.mark.parametrize("seed", [1, 2, 5, 202, 223])
def test_garbled_sectors(seed: int) -> None:
    """The log opens, shows no wrong entry, and accepts new ones in every topic, also after a crash."""
    _open_garbled(seed)


@pytest.mark.heavy
def test_many_garbled_sectors() -> None:
    """The same with many logs."""
    for seed in range(1000):
        _open_garbled(seed)


def test_a_disk_that_reads_again() -> None:
    """Entries that could not be read because of an error of the disk are there once the error has passed."""
    disk = _write(closed=True)
    log = Log("log", vfs=disk, fsync_schedule=NoFsync())

    def fail(operation: DiskOperation) -> None:
        if operation.size > SLOT_BYTES:  # the tables can be read
            raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)

    disk.faults.before_read = fail
    with pytest.raises(CorruptLogError) as caught:
        log.read_from("single", 20, 1)
    assert caught.value.offsets is not None
    assert caught.value.offsets.start == 20
    disk.faults.before_read = None
    assert log.read_from("single", 20, 1)[0].data == _contents("single", 20)
