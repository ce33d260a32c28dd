"""The offset below which all readers have finished, and the recipe of docs/walrus.md that trims to it."""

import contextlib
import itertools

import msgspec
import pytest

from octopii.errors import LogFull
from octopii.sim.filesystem import MemoryFileSystem, survive_all, survive_none
from octopii.walrus import AtLeastOnce, StrictlyAtOnce, TopicStats, Walrus
from tests.manual.documents import blocks


def open_log(disk, consistency):
    return Walrus("log", vfs=disk, consistency=consistency)


def read(log, cursor, count=10, *, checkpoint=True):
    """Read some of the entries, which have one byte each; return their offsets."""
    return [entry.offset for entry in log.batch_read_for_topic("orders", count, checkpoint, cursor=cursor)]


def free_space(log):
    """Run the page's function."""
    (source,) = [text for text in blocks("docs/walrus.md", "python") if "def free_space" in text]
    names = {}
    exec(source, names)
    names["free_space"](log)


@pytest.fixture
def disk():
    """A disk with a closed log of 100 entries."""
    disk = MemoryFileSystem()
    with open_log(disk, None) as log:
        log.extend("orders", [b"x"] * 100)
    return disk


@pytest.mark.parametrize("survivors", [survive_all, survive_none], ids=["kill", "power failure"])
@pytest.mark.parametrize("every", [1, 100])
def test_the_recipe_keeps_the_batch_that_a_crash_interrupts(disk, every, survivors):
    """It drops all that the slowest reader has finished, and that reader gets the rest after the crash."""
    with open_log(disk, AtLeastOnce(every)) as log:
        read(log, "mail", 100)
        assert not read(log, "mail")
        read(log, "billing")
        assert read(log, "billing") == list(range(10, 20))
        free_space(log)
        crashed = disk.after_crash(survivors)
    with open_log(crashed, AtLeastOnce(every)) as log:
        assert log.stats("orders").first_offset == 10
        assert read(log, "billing", 100) == list(range(10, 100))


def test_the_recipe_remembers_a_reader_that_crashed_in_its_first_batch(disk):
    """After the restart, the trim may come before that reader's next read."""
    with open_log(disk, AtLeastOnce(100)) as log:
        log.commit("orders", 100, cursor="mail")
        read(log, "billing")
        crashed = disk.after_crash(survive_all)
    with open_log(crashed, AtLeastOnce(100)) as log:
        free_space(log)
        assert read(log, "billing", 100) == list(range(100))


def test_the_recipe_waits_for_a_reader_that_has_committed_the_first_offset(disk):
    """That is how the page announces a reader that starts later, or that reads without a checkpoint."""
    with open_log(disk, AtLeastOnce(100)) as log:
        log.commit("orders", log.stats("orders").first_offset, cursor="billing")
        log.commit("orders", 100, cursor="mail")
        read(log, "billing", checkpoint=False)
        free_space(log)
        crashed = disk.after_crash(survive_none)
    with open_log(crashed, AtLeastOnce(100)) as log:
        free_space(log)
        assert read(log, "billing", 100) == list(range(100))


@pytest.mark.parametrize(("consistency", "processed"), [(AtLeastOnce(1), 0), (StrictlyAtOnce(), 10)])
def test_processed_offset_leaves_out_a_read_that_a_crash_would_repeat(disk, consistency, processed):
    """So does `cursors`, but `lag` counts that read."""
    with open_log(disk, consistency) as log:
        read(log, "billing")
        stats = log.stats("orders")
    assert stats.processed_offset == processed
    assert stats.cursors == {"billing": processed}
    assert stats.lag == {"billing": 90}


def test_a_trim_to_the_cursors_keeps_the_entries_in_work(disk):
    with open_log(disk, AtLeastOnce(1)) as log:
        read(log, "billing")
        read(log, "billing")
        log.trim("orders", min(log.stats("orders").cursors.values()))
        crashed = disk.after_crash(survive_all)
    with open_log(crashed, AtLeastOnce(1)) as log:
        assert read(log, "billing", 100) == list(range(10, 100))


def test_processed_offset_without_cursors_is_the_first_offset(disk):
    """A trim to it drops nothing."""
    with open_log(disk, None) as log:
        log.trim("orders", 30)
        assert log.stats("orders").processed_offset == 30
        assert log.stats("missing").processed_offset == 0


def test_processed_offset_stays_within_the_topic(disk):
    """A trim moves it up, and a truncation moves it back."""
    with open_log(disk, AtLeastOnce(1)) as log:
        read(log, "billing")
        log.trim("orders", 30)
        assert log.stats("orders").processed_offset == 30
        log.commit("orders", 90, cursor="billing")
        log.truncate_from("orders", 50)
        assert log.stats("orders").processed_offset == 50


def test_processed_offset_and_lag_are_optional_and_the_last_fields():
    """A program may build the statistics from the other fields, and finds these at their positions."""
    stats = TopicStats(name="t", first_offset=1, next_offset=3, synced_offset=2, bytes=9, blocks=4, cursors={})
    assert msgspec.structs.astuple(stats) == ("t", 1, 3, 2, 9, 4, {}, 0, {})


def test_the_first_read_of_a_cursor_needs_no_room(disk):
    """Under `AtLeastOnce` no save is due yet, so the read succeeds even if the blocks for cursors are used up."""
    log = open_log(disk, AtLeastOnce(100))
    disk.faults.capacity = disk.used_bytes()
    with contextlib.suppress(LogFull):
        while True:
            log.append("filler", bytes(10_000))
    with contextlib.suppress(LogFull):
        for number in itertools.count():
            log.commit("orders", 0, cursor=f"{number:0200}")
    assert read(log, "b" * 220) == list(range(10))
    disk.faults.capacity = None
    log.close()
