"""`Walrus`: which data is durable when a call returns, shared syncs, the background thread, and `close`."""

import _thread
import threading

import pytest

from octopii.errors import CorruptLogError, LogClosed, LogPoisoned
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, survive_none
from octopii.walrus import FsyncSchedule, Log, Milliseconds, NoFsync, SyncEach, Walrus
from tests.support.waiting import wait_until

DIRECTORY = "/log"


def _open(system: MemoryFileSystem, schedule: FsyncSchedule) -> Walrus:
    return Walrus(DIRECTORY, vfs=system, fsync_schedule=schedule, block_bytes=1024, segment_blocks=8)


def _memory() -> MemoryFileSystem:
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    return system


def _survivors(system: MemoryFileSystem) -> list[bytes]:
    with _open(system.after_crash(survive_none), SyncEach()) as log:
        return [entry.data for entry in log.read_from("t", 0, 1 << 20)]


def test_sync_each_is_durable_on_return() -> None:
    """Under `SyncEach`, every kind of write is on disk when its call returns."""
    system = _memory()
    log = _open(system, SyncEach())
    log.append_for_topic("t", b"a")
    assert _survivors(system) == [b"a"]
    log.batch_append_for_topic("t", [b"b", b"c"])
    assert _survivors(system) == [b"a", b"b", b"c"]
    log.replace_from("t", 1, [b"B"])
    assert _survivors(system) == [b"a", b"B"]
    log.truncate_from("t", 1)
    assert _survivors(system) == [b"a"]
    assert log.read_next("t", True) is not None
    with _open(system.after_crash(survive_none), SyncEach()) as again:
        assert again.read_next("t", True) is None
    log.close()


def test_no_fsync_is_durable_after_sync() -> None:
    """Under `NoFsync`, a power loss takes only what was written after the last `sync`."""
    system = _memory()
    log = _open(system, NoFsync())
    log.append_for_topic("t", b"a")
    log.sync()
    log.append_for_topic("t", b"b")
    assert [entry.data for entry in log.read_from("t", 0, 100)] == [b"a", b"b"]
    assert _survivors(system) == [b"a"]
    log.close()
    assert _survivors(system) == [b"a", b"b"]


def test_milliseconds_becomes_durable_by_itself() -> None:
    """Under `Milliseconds`, the background thread syncs."""
    system = _memory()
    log = _open(system, Milliseconds(1))
    log.append_for_topic("t", b"a")
    wait_until(lambda: not log.has_unsynced)
    assert _survivors(system) == [b"a"]
    log.close()


def test_syncs_are_shared() -> None:
    """Writes of many threads during one `fdatasync` share the next one."""
    system = _memory()
    log = _open(system, SyncEach())
    log.append_for_topic("t", b"first")
    running, release = threading.Event(), threading.Event()
    syncs = 0

    def hold_the_first(operation: DiskOperation) -> None:
        nonlocal syncs
        if operation.kind == "datasync":
            syncs += 1
            if syncs == 1:
                running.set()
                assert release.wait(20)

    system.faults.before = hold_the_first
    threads = [threading.Thread(target=log.append_for_topic, args=("t", b"leader"), daemon=True)]
    threads[0].start()
    assert running.wait(20)
    threads += [threading.Thread(target=log.append_for_topic, args=("t", b"x"), daemon=True) for _ in range(12)]
    for thread in threads[1:]:
        thread.start()
    wait_until(lambda: log.stats("t").next_offset == 14)
    assert log.stats("t").synced_offset == 1
    assert len(log.read_from("t", 0, 1000)) == 1  # readers see nothing that is not on disk
    release.set()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()
    assert syncs == 2
    assert len(_survivors(system)) == 14
    log.close()


def test_failed_sync_is_told_to_every_thread_that_waits() -> None:
    """Each waiting thread gets its own exception."""
    system = _memory()
    log = _open(system, SyncEach())
    log.append_for_topic("t", b"first")
    running, release = threading.Event(), threading.Event()

    def fail(operation: DiskOperation) -> None:
        if operation.kind == "datasync":
            running.set()
            assert release.wait(20)
            raise OSError(5, "Input/output error")

    system.faults.before = fail
    errors: list[LogPoisoned] = []

    def append() -> None:
        with pytest.raises(LogPoisoned) as caught:
            log.append_for_topic("t", b"x")
        errors.append(caught.value)

    threads = [threading.Thread(target=append, daemon=True) for _ in range(8)]
    threads[0].start()
    assert running.wait(20)
    for thread in threads[1:]:
        thread.start()
    wait_until(lambda: log.stats("t").next_offset == 9)
    release.set()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()
    assert len({id(error) for error in errors}) == 8
    assert {(error.path, error.error.errno) for error in errors} == {(DIRECTORY, 5)}
    log.close()


def test_corruption_that_a_sync_meets_is_told_with_its_place() -> None:
    """If both copies of a slot are corrupt, the sync fails with file and position, and so does the next one."""
    system = _memory()
    log = _open(system, SyncEach())
    for _ in range(2):
        log.append_for_topic("t", bytes(900))  # fills a block each: the next sync vouches for the first
    path = f"{DIRECTORY}/segment-00000001.wal"
    slots = [at for at in range(128, 1152, 128) if system.contents(path)[at + 8 : at + 12] == b"\1\0\0\0"]
    assert len(slots) == 2
    system.contents(path)[slots[0] + 20] ^= 1
    system.contents(path)[log.core._store.segments[1].table_bytes + slots[0] + 20] ^= 1
    for _ in range(2):
        with pytest.raises(CorruptLogError) as caught:
            log.append_for_topic("t", b"x")
        assert (caught.value.path, caught.value.position) == (path, slots[0])


def test_idle_log_writes_its_marks() -> None:
    """After one idle second, the log confirms its last records on disk, also under `SyncEach`."""
    system = _memory()
    log = _open(system, SyncEach())
    log.append_for_topic("t", b"last")
    assert log.has_unmarked
    wait_until(lambda: not log.has_unmarked)
    log.append_for_topic("t", b"goes on")
    assert _survivors(system) == [b"last", b"goes on"]
    log.close()


def test_close_waits_for_writers() -> None:
    """`close` loses no acknowledged write of another thread. Later writes raise `LogClosed`."""
    system = _memory()
    log = _open(system, SyncEach())
    acknowledged: list[bytes] = []
    started = threading.Semaphore(0)

    def write(name: int) -> None:
        number = 0
        while True:
            data = f"{name}:{number}".encode()
            try:
                log.append_for_topic("t", data)
            except LogClosed:
                return
            acknowledged.append(data)
            started.release()
            number += 1

    threads = [threading.Thread(target=write, args=(name,), daemon=True) for name in range(4)]
    for thread in threads:
        thread.start()
    with log:
        for _ in range(40):
            assert started.acquire(timeout=20)
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive()
    assert set(acknowledged) <= set(_survivors(system))


@pytest.mark.parametrize("schedule", [SyncEach(), Milliseconds(5), NoFsync()])
def test_close_ends_its_thread(schedule: FsyncSchedule) -> None:
    """A closed log has no threads."""
    before = _thread._count()
    with _open(_memory(), schedule) as log:
        log.append_for_topic("t", b"x")
    wait_until(lambda: _thread._count() <= before)


def test_close_repeats_an_interrupted_sync() -> None:
    """If a `KeyboardInterrupt` stops a sync, it is raised, and `close` syncs again."""
    system = _memory()
    log = Log(DIRECTORY, vfs=system, block_bytes=1024, segment_blocks=8)
    log.append_for_topic("t", b"a")
    ticket = log.begin_sync()
    assert ticket is not None

    def interrupt(operation: DiskOperation) -> None:
        if operation.kind == "datasync":
            raise KeyboardInterrupt

    system.faults.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        ticket.run()
    system.faults.before = None
    log.close()
    with _open(system.after_crash(survive_none), SyncEach()) as again:
        assert [entry.data for entry in again.read_from("t", 0, 1 << 20)] == [b"a"]


def test_the_defaults_lose_no_entry_and_repeat_no_read() -> None:
    """Without settings, appends and cursors are on disk when their calls return, in blocks of 64 KiB."""
    system = MemoryFileSystem()
    log = Walrus(DIRECTORY, vfs=system)
    log.extend("t", [b"read", b"x" * 100_000])
    assert log.read_next("t", True).data == b"read"
    system.crash(survive_none)
    with Walrus(DIRECTORY, vfs=system) as again:
        assert [entry.offset for entry in again.batch_read_for_topic("t", 1 << 20, True)] == [1]
        assert again.stats("t").blocks == 2
