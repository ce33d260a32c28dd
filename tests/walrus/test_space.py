"""A log that is written, read and trimmed for a long time needs limited disk space and constant memory."""

import gc
import os
import random
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from octopii.errors import CorruptLogError
from octopii.walrus import Log, NoFsync, Walrus
from octopii.walrus.settings import DEFAULT_BLOCK_BYTES
from tests.support.linux import require_linux

TOPICS = ("orders", "events", "audit")


class Usage(NamedTuple):
    """Sizes in bytes at one moment."""

    written: int
    disk: int
    memory: int


def disk_bytes(path: str) -> int:
    """Return the disk space of the directory."""
    return sum(os.stat(os.path.join(path, name)).st_blocks * 512 for name in os.listdir(path))


def memory_bytes() -> int:
    """Return the private memory of the process, without mapped files."""
    require_linux("/proc")
    fields = Path("/proc/self/statm").read_text(encoding="ascii").split()
    return (int(fields[1]) - int(fields[2])) * os.sysconf("SC_PAGE_SIZE")


def churn(log: Walrus, path: str, *, total: int, live: int, entry: int, samples: int) -> list[Usage]:
    """Write `total` bytes in entries of about `entry` bytes, read them, and keep about `live` bytes."""
    rng = random.Random(1)
    block = rng.randbytes(2 * entry)
    sizes: dict[str, list[int]] = {topic: [] for topic in TOPICS}  # of the live entries
    held = dict.fromkeys(TOPICS, 0)
    usages: list[Usage] = []
    written = 0
    while written < total:
        topic = rng.choice(TOPICS)
        batch = [block[: rng.randrange(entry // 2, entry * 3 // 2)] for _ in range(16)]
        offsets = log.batch_append_for_topic(topic, batch)
        sizes[topic] += map(len, batch)
        held[topic] += sum(map(len, batch))
        written += sum(map(len, batch))
        read = log.batch_read_for_topic(topic, 64 * entry, True)
        assert read[-1].offset == offsets[-1]
        assert bytes(read[-1].data) == batch[-1]
        drop = 0
        while held[topic] > live // len(TOPICS):
            held[topic] -= sizes[topic][drop]
            drop += 1
        if drop:
            del sizes[topic][:drop]
            log.trim(topic, offsets[-1] + 1 - len(sizes[topic]))
        if written * samples // total > len(usages):
            log.sync()
            usages.append(Usage(written, disk_bytes(path), memory_bytes()))
    return usages


@pytest.mark.integration
def test_disk_use_is_bounded(tmp_path: Path) -> None:
    """With 4 MiB of live data and 200 MiB written, the log needs at most the live blocks and two segments."""
    path = str(tmp_path / "log")
    block_bytes, segment_blocks = 16 * 1024, 64
    live = 4 << 20
    with Walrus(path, fsync_schedule=NoFsync(), block_bytes=block_bytes, segment_blocks=segment_blocks) as log:
        usages = churn(log, path, total=200 << 20, live=live, entry=4096, samples=40)
    peak = max(usage.disk for usage in usages)
    # live entries with their share of block ends and headers, an active block for each topic and for the catalog
    live_blocks = live * 1.25 + (2 * len(TOPICS) + 8) * block_bytes
    assert peak <= live_blocks + 3 * segment_blocks * block_bytes
    gc.collect()
    assert usages[-1].memory - usages[len(usages) // 4].memory < 8 << 20


def test_trimmed_log_gives_its_disk_back(tmp_path: Path) -> None:
    """After a large log was emptied, only about two segments are left, while it runs."""
    path = str(tmp_path / "log")
    with Walrus(path, fsync_schedule=NoFsync(), block_bytes=4096, segment_blocks=64) as log:
        for _ in range(40):
            log.batch_append_for_topic("t", [bytes(1000)] * 500)
        log.sync()
        large = disk_bytes(path)
        assert large > 20_000_000
        log.trim("t", log.stats("t").next_offset)
        log.sync()
        log.append_for_topic("t", b"x")
        log.sync()
        assert disk_bytes(path) <= 4 * 64 * 4096


@pytest.mark.slow
@pytest.mark.parametrize("trimmed", ["before closing", "after reopening", "before a crash"])
def test_small_topics_do_not_keep_the_space_of_a_peak(tmp_path: Path, trimmed: str) -> None:
    """After a peak, 4 times the live blocks and two segments are left, although each segment has a live topic."""
    path = str(tmp_path / "log")
    block_bytes, segment_blocks, topics = 16384, 64, 40
    with Walrus(path, fsync_schedule=NoFsync(), block_bytes=block_bytes, segment_blocks=segment_blocks) as log:
        for number in range(topics):
            log.append_for_topic(f"small {number}", b"x")
            log.batch_append_for_topic("peak", [bytes(4000)] * segment_blocks * 4)
        log.sync()
        assert disk_bytes(path) > topics * segment_blocks * block_bytes
        if trimmed != "after reopening":
            log.trim("peak", log.stats("peak").next_offset)
        if trimmed == "before a crash":
            log.core.abandon()
    if trimmed == "before a crash":
        Walrus(path).close()
    elif trimmed == "after reopening":
        with Walrus(path) as log:
            log.trim("peak", log.stats("peak").next_offset)
    assert disk_bytes(path) <= 4 * (topics + 2) * block_bytes + 2 * segment_blocks * block_bytes
    with Walrus(path) as log:
        log.batch_append_for_topic("peak", [bytes(4000)] * segment_blocks * 8)  # into the holes
        assert [log.read_from(f"small {number}", 0, 1)[0].data for number in range(topics)] == [b"x"] * topics
        assert log.verify() == []


@pytest.mark.heavy
@pytest.mark.timeout(1800)
def test_twenty_gib_through_a_hundred_mib(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """With 100 MiB of live data and 20 GiB written, disk space and memory stay within the limits."""
    path = str(tmp_path / "log")
    live = 100 << 20
    start = time.monotonic()
    with Walrus(path, fsync_schedule=NoFsync()) as log:
        usages = churn(log, path, total=20 << 30, live=live, entry=16 * 1024, samples=20)
    with capsys.disabled():
        print(f"\n20 GiB in {time.monotonic() - start:.0f} s")
        for usage in usages:
            print(
                f"written {usage.written / 2**30:5.1f} GiB   disk {usage.disk / 2**20:7.1f} MiB"
                f"   memory {usage.memory / 2**20:6.1f} MiB"
            )
    # 16 KiB entries of varying size fill 64 KiB blocks as fragments: headers and the active blocks are all that is lost
    assert max(usage.disk for usage in usages) <= live * 1.1 + 2 * (64 << 20) + (4 << 20)
    assert usages[-1].memory - usages[4].memory < 16 << 20


def test_a_copy_with_holes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program that copies a log may leave holes for its zeros. The log fills them before it stores into them."""
    monkeypatch.setattr("octopii.walrus.segments.is_copy_on_write", lambda *_: False)  # there, holes do no harm
    path = tmp_path / "log"
    with Walrus(path) as log:
        log.append_for_topic("t", b"x")
    for segment in path.glob("*.wal"):
        data = segment.read_bytes()
        segment.unlink()
        with segment.open("wb") as copy:
            for start in range(0, len(data), 4096):
                if any(page := data[start : start + 4096]):
                    copy.seek(start)
                    copy.write(page)
            copy.truncate(len(data))
        assert segment.stat().st_blocks * 512 < len(data) / 2
    with Walrus(path) as log:
        for segment in path.glob("*.wal"):
            assert segment.stat().st_blocks * 512 >= 2 * DEFAULT_BLOCK_BYTES  # those of the topic and of the catalog
        assert log.append_for_topic("t", b"y") == 1
    with Walrus(path) as log:
        assert [entry.data for entry in log.read_from("t", 0, 100)] == [b"x", b"y"]


def test_a_segment_that_is_too_short(tmp_path: Path) -> None:
    """The log refuses a truncated segment, because a store into the missing part would kill the process."""
    with Walrus(tmp_path / "log") as log:
        log.append_for_topic("t", b"x")
    os.truncate(tmp_path / "log/segment-00000001.wal", 100_000)
    with pytest.raises(CorruptLogError, match="has 100000 bytes instead of"):
        Log(tmp_path / "log")
