"""Under `AtLeastOnce`, a read confirms no entry on which another thread or task may still be working."""

import asyncio
import contextlib
import itertools
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from octopii.errors import LogFull
from octopii.sim.filesystem import MemoryFileSystem, survive_all
from octopii.walrus import AsyncWalrus, AtLeastOnce, NoFsync, SyncEach, Walrus
from octopii.walrus.catalog import MAX_OVERTAKING_BATCHES, MAX_OVERTAKING_ENTRIES

ENTRIES = 10

under_each_schedule = pytest.mark.parametrize("schedule", [SyncEach(), NoFsync()], ids=["SyncEach", "NoFsync"])


@pytest.fixture
def schedule():
    return NoFsync()


@pytest.fixture
def disk(monkeypatch):
    """The disk of every log, with entries of one byte."""
    disk = MemoryFileSystem()
    monkeypatch.setattr("octopii.walrus.async_walrus.Walrus", partial(Walrus, vfs=disk))
    with Walrus("/log", vfs=disk) as log:
        log.extend("t", [b"x"] * ENTRIES)
    return disk


@pytest.fixture
def log(disk, schedule):
    with Walrus("/log", vfs=disk, consistency=AtLeastOnce(1), fsync_schedule=schedule) as log:
        yield log


@pytest.fixture
def other():
    """Another thread, which lives until the test ends."""
    with ThreadPoolExecutor(1) as pool:
        yield pool


def read(log, count=1):
    return [entry.offset for entry in log.batch_read_for_topic("t", count)]


def read_on(thread, log, count=1):
    return thread.submit(read, log, count).result()


def drain(log):
    while read(log, 1 << 20):
        pass


def next_run(disk):
    """Return the offset at which the next run would begin if the program were killed now."""
    with Walrus("/log", vfs=disk.after_crash(survive_all)) as log:
        return log.stats("t").cursors["default"]


@under_each_schedule
@pytest.mark.parametrize("count", [1, 3], ids=["one entry", "batch"])
def test_a_kill_repeats_the_last_read_of_another_thread(disk, log, other, count):
    read(log, 2)
    read_on(other, log, count)
    drain(log)
    assert next_run(disk) == 2


def test_the_core_tells_threads_apart_too(disk, log, other):
    other.submit(log.core.read_next, "t").result()
    drain(log.core)
    assert next_run(disk) == 0


@under_each_schedule
def test_threads_that_take_turns_confirm_their_own_reads(disk, log, other):
    for offset in range(0, ENTRIES, 2):
        assert read_on(other, log) + read(log) == [offset, offset + 1]
        assert next_run(disk) == offset
    assert read_on(other, log) + read(log) == []
    assert next_run(disk) == ENTRIES


def test_a_thread_that_has_ended_holds_nothing_back(disk, log, other):
    """A living thread behind it still does, although it may have got the number of the first thread."""
    with ThreadPoolExecutor(1) as ended:
        read_on(ended, log)
    read_on(other, log)
    drain(log)
    assert next_run(disk) == 1


def test_a_read_with_another_cursor_confirms_nothing(disk, log, other):
    read_on(other, log)
    other.submit(log.read_next, "t", cursor="mail").result()
    drain(log)
    assert next_run(disk) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "distance"),
    [(1, MAX_OVERTAKING_ENTRIES), (1500, 1500 * MAX_OVERTAKING_BATCHES)],
    ids=["one entry", "large batch"],
)
def test_an_idle_thread_holds_the_cursor_back_only_so_far(disk, log, other, count, distance):
    log.extend("t", [b"x"] * (count + distance - 1 - ENTRIES))
    read_on(other, log, count)
    drain(log)
    assert next_run(disk) == 0
    log.append("t", b"x")
    drain(log)
    assert next_run(disk) == count + distance


def test_a_close_confirms_the_read_of_an_idle_thread(disk, log, other):
    read_on(other, log)
    drain(log)
    log.close()
    assert next_run(disk) == ENTRIES


def test_a_close_without_processed_keeps_the_read_of_another_thread(disk, log, other):
    read_on(other, log)
    drain(log)
    log.close(processed=False)
    assert next_run(disk) == 0


def test_a_commit_confirms_the_read_of_another_thread(disk, log, other):
    read_on(other, log)
    log.commit("t", 1)
    drain(log)
    assert next_run(disk) == ENTRIES


def test_a_read_that_fails_holds_nothing_back(disk, log, other, monkeypatch):
    def refuse(*_):
        raise LogFull("the disk is full", path=log.path, needed=1)

    read_on(other, log)
    with monkeypatch.context() as patch:
        patch.setattr(log.core._catalog, "save", refuse)
        with pytest.raises(LogFull):
            read_on(other, log)
    drain(log)
    assert next_run(disk) == ENTRIES


# --- dropped entries --------------------------------------------------------------------------------------------------


def test_a_trim_to_the_processed_offset_keeps_the_entry_of_another_thread(log, other):
    read(log, 2)
    read_on(other, log)
    drain(log)
    log.trim("t", log.stats("t").processed_offset)
    assert log.stats("t").first_offset == 2


@pytest.mark.parametrize(("first", "expected"), [(2, 2), (3, ENTRIES)], ids=["in part", "wholly"])
def test_a_trimmed_read_holds_back_only_what_is_left_of_it(disk, log, other, first, expected):
    read_on(other, log, 3)
    log.trim("t", first)
    drain(log)
    assert next_run(disk) == expected


@pytest.mark.parametrize(
    ("drop", "is_held"),
    [
        (lambda log: log.truncate_from("t", 3), True),
        (lambda log: log.truncate_from("t", 2), False),
        (lambda log: log.reset_topic("t", 3), False),
        (lambda log: log.delete_topic("t"), False),
    ],
    ids=["truncated in part", "truncated", "reset", "deleted"],
)
def test_a_dropped_read_does_not_hold_back_the_entries_that_reuse_its_offsets(disk, log, other, drop, is_held):
    read(log, 2)
    assert read_on(other, log, 3) == [2, 3, 4]
    drop(log)
    end = log.extend("t", [b"y"] * ENTRIES).stop
    drain(log)
    assert next_run(disk) == (2 if is_held else end)


# --- asyncio ----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def task_at_work(read_entry):
    """Run a task that reads, and then works until the block ends."""
    has_read, may_end = asyncio.Event(), asyncio.Event()

    async def work():
        await read_entry()
        has_read.set()
        await may_end.wait()

    task = asyncio.create_task(work())
    await has_read.wait()
    yield
    may_end.set()
    await task


@under_each_schedule
def test_the_read_of_another_task_is_confirmed_only_once_that_task_has_ended(disk, schedule):
    async def main():
        async with AsyncWalrus("/log", consistency=AtLeastOnce(1), fsync_schedule=schedule) as log:
            async with task_at_work(partial(log.read_next, "t")):
                while await log.read_next("t"):
                    pass
                assert next_run(disk) == 0
            await log.read_next("t")
            assert next_run(disk) == ENTRIES

    asyncio.run(main())


def test_tasks_that_call_the_blocking_log_are_told_apart(disk, log):
    async def read_entry():
        read(log)

    async def main():
        async with task_at_work(read_entry):
            drain(log)
            assert next_run(disk) == 0

    asyncio.run(main())


def test_a_task_may_read_through_changing_threads(disk, log, other):
    """That is what `to_thread` does. The task gets each entry once, and a kill repeats the last read of each thread."""

    async def main():
        loop = asyncio.get_running_loop()
        with ThreadPoolExecutor(1) as third:
            threads = itertools.islice(itertools.cycle([other, third]), ENTRIES)
            offsets = [await loop.run_in_executor(thread, read, log) for thread in threads]
            assert offsets == [[offset] for offset in range(ENTRIES)]
            assert next_run(disk) == ENTRIES - 2

    asyncio.run(main())


def test_a_task_that_has_ended_is_not_kept_in_memory(log, other):
    """It holds its result. Behind the read of an idle thread, there can be very many such tasks."""

    async def read_entry():
        return read(log)

    async def main():
        task = asyncio.create_task(read_entry())
        await task
        return weakref.ref(task)

    read_on(other, log)
    assert asyncio.run(main())() is None
