"""The times of entries, and what is dropped because of age, size or number."""

import random
import time
from pathlib import Path

import pytest

from octopii.errors import InvalidTopic
from octopii.sim.filesystem import MemoryFileSystem, survive_all
from octopii.walrus import Log, NoFsync, Walrus
from octopii.walrus.retention import Retention
from tests.walrus.closed_log_reader import ClosedLog


def _open(disk: MemoryFileSystem) -> Log:
    return Log("log", vfs=disk, fsync_schedule=NoFsync(), block_bytes=1024, segment_blocks=16)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(8))
def test_entries_carry_their_time(seed: int) -> None:
    """Every entry has the time at which it was appended, after truncations, across blocks, and after a crash."""
    rng = random.Random(seed)
    disk = MemoryFileSystem()
    log = _open(disk)
    times: list[float] = []
    now = 1_700_000_000.0
    for _ in range(120):
        if rng.random() < 0.4:
            now += rng.choice((0.25, 1, 60))
            log.set_time(now)
        step = rng.random()
        if step < 0.15:
            offset = rng.randint(max(0, len(times) - 9), len(times))
            log.replace_from("t", offset, [b"r"] * 2)
            times[offset:] = [now] * 2
        elif step < 0.5:
            log.batch_append_for_topic("t", [bytes(rng.randrange(300))] * 4)
            times += [now] * 4
        else:
            log.append_for_topic("t", bytes(rng.choice((3, 60, 2500))))
            times.append(now)
    if times[0] == 1_700_000_000.0:
        times = [time if time != 1_700_000_000.0 else 0.0 for time in times]  # the clock was not set yet
    for reader in (log, _open(disk.after_crash(survive_all))):
        read = [reader.read_from("t", offset, 0)[0].time for offset in range(len(times))]
        assert read == times
        assert [entry.time for entry in reader.read_from("t", 0, 1 << 20)] == times
        for moment in {0.0, now + 1, *(each + extra for each in times for extra in (-0.1, 0, 0.1))}:
            expected = next((offset for offset, each in enumerate(times) if each >= moment), len(times))
            assert reader.offset_for_time("t", moment) == expected
    entries = [entry.data for entry in log.read_from("t", 0, 1 << 20)]
    log.close()
    files = {name: bytes(disk.contents(f"log/{name}")) for name in disk.list_directory("log")}
    assert ClosedLog(files).topics["t"] == (0, entries)


def test_an_intact_entry_of_a_corrupt_block_does_not_get_the_time_of_the_entry_that_it_has_replaced():
    disk = MemoryFileSystem()
    log = _open(disk)
    log.set_time(1000.0)
    log.append_for_topic("t", b"to be corrupted")
    log.batch_append_for_topic("t", [b"kept", b"dropped"])
    log.set_time(2000.0)
    log.append_for_topic("t", b"dropped")
    log.replace_from("t", 2, [b"new"])
    log.close()
    paths = [f"log/{name}" for name in disk.list_directory("log")]
    (path,) = [each for each in paths if b"to be corrupted" in disk.contents(each)]
    disk.flip(path, disk.contents(path).index(b"to be corrupted"), 1)

    entries = _open(disk).read_from("t", 1, 1000)
    assert [(entry.data, entry.time) for entry in entries] == [(b"kept", 1000.0), (b"new", 2000.0)]


def test_a_log_without_a_clock_stores_no_times() -> None:
    """The log of a Raft node does not pay for times."""
    log = _open(MemoryFileSystem())
    log.append_for_topic("t", b"12345678")
    before = log.stats("t").bytes
    log.append_for_topic("t", b"12345678")
    assert log.stats("t").bytes - before == 48
    assert log.read_from("t", 0, 1)[0].time == 0.0


def test_the_clock_of_an_open_log(tmp_path: Path) -> None:
    """Entries of a `Walrus` have the time of the day, to the second."""
    start = time.time()
    with Walrus(tmp_path / "log", fsync_schedule=NoFsync()) as log:
        log.append("t", b"x")
        (entry,) = log.read("t")
        assert start - 1 <= entry.time <= time.time()
        assert log.offset_for_time("t", start - 1) == 0
        assert log.offset_for_time("t", time.time() + 1) == 1


def test_what_is_retained(tmp_path: Path) -> None:
    """A topic is trimmed at once to the entries, bytes or age that it may keep."""
    with Walrus(tmp_path / "log", fsync_schedule=NoFsync(), block_bytes=4096) as log:
        log.extend("t", [bytes(100)] * 1000)
        log.retain("t", entries=400)
        assert log.stats("t").entries == 400
        log.retain("t", bytes=8192)
        assert log.stats("t").blocks == 2
        assert 0 < log.stats("t").entries < 100
        log.retain("t", age=3600)
        assert log.stats("t").entries > 0
        log.core.set_time(time.time() - 7200)
        log.reset_topic("t", 0)
        log.append("t", b"two hours ago")
        log.core.set_time(time.time())
        log.append("t", b"now")
        log._work_each_second()
        assert [entry.data for entry in log.read("t")] == [b"now"]
        log.retain("missing", entries=1)
        with pytest.raises(ValueError, match="age has to be"):
            log.retain("t", age=-1)
        with pytest.raises(ValueError, match="entries has to be a whole number"):
            log.retain("t", entries=0.5)  # type: ignore[arg-type]
        with pytest.raises(InvalidTopic):
            log.retain("", entries=1)
        log._work_each_second()
    assert Retention(entries=0).entries == 0


def test_statistics_for_metrics(tmp_path: Path) -> None:
    """One call has the numbers of all topics, the unread entries of each cursor, and whether the log can be written."""
    with Walrus(tmp_path / "log") as log:
        log.extend("t", [b"x"] * 5)
        log.read_next("t", True, cursor="mail")
        log.append("u", b"x")
        stats = log.stats()
        assert stats.topics == {"t": log.stats("t"), "u": log.stats("u")}
        assert stats.topics["t"].lag == {"mail": 4}
        assert stats.topics["t"].entries == 5
        assert stats.is_writable
        assert stats.syncs >= 3
        assert stats.file_bytes >= 1 << 20


def _append_at(log: Log, time: float, count: int) -> None:
    log.set_time(time)
    for _ in range(count):
        log.append_for_topic("t", bytes(100))


def test_retention_by_age_keeps_new_entries_while_the_clock_is_behind() -> None:
    """They look like entries from a clock that was ahead, even to the older times that follow them."""
    now = 1_700_000_000.0
    with _open(MemoryFileSystem()) as log:
        _append_at(log, now, 30)
        _append_at(log, 60, 30)  # the host has started without a date
        assert Retention(age=3600).first_offset(log, "t", now - 86_400) == 0


def test_retention_by_bytes_passes_an_entry_from_a_clock_that_was_ahead() -> None:
    """The limit of age stops at that entry, and works again after the limit of bytes has dropped it."""
    now = 1_700_000_000.0
    by_age = Retention(age=3600)
    with _open(MemoryFileSystem()) as log:
        _append_at(log, now + 365 * 86_400, 1)
        _append_at(log, now - 7200, 100)
        _append_at(log, now, 5)
        assert by_age.first_offset(log, "t", now) == 0
        log.trim("t", Retention(age=3600, bytes=4096).first_offset(log, "t", now))
        assert log.stats("t").bytes <= 4096
        assert by_age.first_offset(log, "t", now) == 101
