"""What a reader sees again and what it misses after a crash, for each read mode and schedule.

The program is killed with SIGKILL while it processes what it has read. Then the power fails, too: a copy of the log in
a simulated file system loses everything that was not synced.
"""

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.sim.filesystem import MemoryFileSystem, survive_all, survive_none
from octopii.walrus import (
    AtLeastOnce,
    Consistency,
    FsyncSchedule,
    Log,
    Milliseconds,
    NoFsync,
    StrictlyAtOnce,
    SyncEach,
    Walrus,
)

ENTRIES = 100
EVERY = 5
MINUTE = Milliseconds(60_000)  # so that only the test decides what is on disk

read_modes = [StrictlyAtOnce(), AtLeastOnce(EVERY)]
schedules = [SyncEach(), MINUTE, NoFsync()]


def _read_until(log: Walrus, offset: int, size: int) -> None:
    """Read batches of `size` entries; the last one ends at `offset`, and is not processed."""
    while log.batch_read_for_topic("t", size)[-1].offset + 1 < offset:
        pass


def _next_offset(log: Walrus) -> int:
    entry = log.read_next("t", checkpoint=False)
    return entry.offset if entry is not None else log.stats("t").next_offset


def _expect(found: int, *, mode: Consistency, read: int, last: int) -> None:
    """Check where a reader goes on that had read up to `read`, the last `last` entries without processing them."""
    if isinstance(mode, StrictlyAtOnce):
        assert found == read, "nothing is seen again, and the last read is lost"
    else:
        assert read - last - EVERY < found <= read - last, "nothing is lost, and few entries are seen again"


@pytest.mark.slow_variants
@pytest.mark.parametrize("schedule", schedules, ids=["SyncEach", "Milliseconds", "NoFsync"])
@pytest.mark.parametrize("mode", read_modes, ids=["StrictlyAtOnce", "AtLeastOnce"])
@pytest.mark.parametrize("size", [1, 20])
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_killed_reader(tmp_path: Path, mode: Consistency, schedule: FsyncSchedule, size: int) -> None:
    """After a kill, `StrictlyAtOnce` misses the last read, and `AtLeastOnce` sees it again, under every schedule."""
    path = str(tmp_path / "log")

    def run() -> None:
        log = Walrus(path, consistency=mode, fsync_schedule=schedule)
        log.batch_append_for_topic("t", [b"x"] * ENTRIES)
        _read_until(log, 60, size)

    _kill_after(run)
    with Walrus(path, consistency=mode) as log:
        _expect(_next_offset(log), mode=mode, read=60, last=size)


def _kill_after(run: Callable[[], None]) -> None:
    """Run a function in a child process that then kills itself."""
    child = os.fork()
    if child == 0:
        try:
            run()
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL


@pytest.mark.slow_variants
@pytest.mark.parametrize("schedule", schedules, ids=["SyncEach", "Milliseconds", "NoFsync"])
@pytest.mark.parametrize("mode", read_modes, ids=["StrictlyAtOnce", "AtLeastOnce"])
def test_a_reader_that_loses_power(mode: Consistency, schedule: FsyncSchedule) -> None:
    """After a power failure, a cursor is where the last sync found it. Only `SyncEach` syncs each read."""
    disk = MemoryFileSystem()
    log = Walrus("log", vfs=disk, consistency=mode, fsync_schedule=schedule)
    log.batch_append_for_topic("t", [b"x"] * ENTRIES)
    _read_until(log, 40, 10)
    log.sync()
    _read_until(log, 80, 10)
    after = Walrus("log", vfs=disk.after_crash(survive_none), consistency=mode)
    _expect(_next_offset(after), mode=mode, read=80 if schedule == SyncEach() else 40, last=10)
    after.close()
    log.close()


def test_a_read_that_finds_nothing_shows_that_all_was_processed() -> None:
    """A consumer that has read to the end and polls has processed everything; after a crash it gets little again."""
    disk = MemoryFileSystem()
    log = Walrus("log", vfs=disk, consistency=AtLeastOnce(EVERY))
    log.batch_append_for_topic("t", [b"x"] * ENTRIES)
    assert len(log.batch_read_for_topic("t", 1000)) == ENTRIES
    assert log.batch_read_for_topic("t", 1000) == []
    assert _next_offset(Walrus("log", vfs=disk.after_crash(survive_none))) == ENTRIES
    log.close()


def test_an_exception_while_processing_loses_nothing(tmp_path: Path) -> None:
    """The last read is given again if an exception has closed the log, and not after an orderly close."""
    path = str(tmp_path / "log")

    def process(entries: list[object]) -> None:
        raise RuntimeError(f"{len(entries)} entries cannot be processed")

    with Walrus(path, consistency=AtLeastOnce(EVERY)) as log:
        log.batch_append_for_topic("t", [b"x"] * 10)
    with pytest.raises(RuntimeError), Walrus(path, consistency=AtLeastOnce(EVERY)) as log:
        process(list(log.batch_read_for_topic("t", 10)))
    with Walrus(path, consistency=AtLeastOnce(EVERY)) as log:
        assert len(log.batch_read_for_topic("t", 10)) == 10
    with Walrus(path, consistency=AtLeastOnce(EVERY)) as log:
        assert log.batch_read_for_topic("t", 10) == []


def test_a_truncation_forgets_what_was_processed() -> None:
    """New entries at offsets whose old entries were processed are not skipped."""
    disk = MemoryFileSystem()
    log = Log("log", vfs=disk, consistency=AtLeastOnce(1), fsync_schedule=NoFsync())
    log.batch_append_for_topic("t", [b"old"] * 10)
    log.batch_read_for_topic("t", 30)
    log.truncate_from("t", 4)
    log.batch_append_for_topic("t", [b"new"] * 6)
    log.batch_read_for_topic("t", 1)
    log.batch_read_for_topic("t", 1)
    entry = Log("log", vfs=disk.after_crash(survive_all)).read_next("t", checkpoint=False)
    assert entry is not None
    assert entry.offset == 5


def test_the_name_of_a_cursor_is_not_taken_for_checkpoint(tmp_path: Path) -> None:
    """Two consumers would share the default cursor, and each would miss entries."""
    with Log(tmp_path) as log, pytest.raises(TypeError, match="cursor='billing'"):
        log.read_next("orders", "billing")  # type: ignore[arg-type]
