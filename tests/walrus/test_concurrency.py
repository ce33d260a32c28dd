"""Sixteen writers and four readers share topics: no entry is lost, repeated, out of order, or visible too early."""

import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, survive_none
from octopii.walrus import Entry, FsyncSchedule, Milliseconds, NoFsync, SyncEach, Walrus
from tests.walrus.crashing import DIRECTORY, SMALL_BLOCK_BYTES, SMALL_SEGMENT_BLOCKS

WRITERS = 16
READERS = 4
TOPICS = ("a", "b", "ü")


def _run_all(writers: Sequence["Writer"], readers: Sequence["Reader"] = ()) -> None:
    """Run each on its own thread. Raise the first error at once, as readers would wait for a failed writer for ever."""
    outcomes: queue.SimpleQueue[BaseException | None] = queue.SimpleQueue()

    def run(task: Callable[[], None]) -> None:
        try:
            task()
        except BaseException as error:  # noqa: BLE001 - handed to the caller below
            outcomes.put(error)
        else:
            outcomes.put(None)

    tasks = [each.run for each in (*writers, *readers)]
    for task in tasks:
        threading.Thread(target=run, args=(task,), daemon=True).start()
    try:
        for _ in tasks:
            # If a thread hangs, pytest's time limit ends this wait, and prints the stacks of all threads.
            if (error := outcomes.get()) is not None:
                raise error
    finally:
        for reader in readers:
            reader.is_stopped = True


class Writer:
    """Writes numbered entries to all topics in turn, alone and in batches, and records their offsets."""

    def __init__(self, log: Walrus, name: int, *, steps: int) -> None:
        self.log = log
        self.name = name
        self.steps = steps
        self.given: dict[tuple[str, int], bytes] = {}
        self.batches: list[tuple[str, range]] = []

    def run(self) -> None:
        number = 0
        for step in range(self.steps):
            topic = TOPICS[(self.name + step) % len(TOPICS)]
            if step % 4 == 3:
                batch = [self._entry(number + each, size=200 * each) for each in range(5)]
                offsets = self.log.batch_append_for_topic(topic, batch)
                assert len(offsets) == 5
                self.batches.append((topic, offsets))
            else:
                batch = [self._entry(number, size=40)]
                offset = self.log.append_for_topic(topic, batch[0])
                offsets = range(offset, offset + 1)
            number += len(batch)
            self.given.update(((topic, offset), data) for offset, data in zip(offsets, batch, strict=True))

    def _entry(self, number: int, *, size: int) -> bytes:
        return f"{self.name}:{number}|".encode().ljust(size, b".")


class Reader:
    """Reads all topics until it has `total` entries: the first two with a cursor, the others by offset."""

    def __init__(self, log: Walrus, name: str, *, total: int) -> None:
        self.log = log
        self.cursor = name
        self.total = total
        self.is_stopped = False
        self.seen: dict[str, list[Entry]] = {topic: [] for topic in TOPICS}

    def run(self) -> None:
        while (before := sum(map(len, self.seen.values()))) < self.total and not self.is_stopped:
            for topic in TOPICS:
                if self.cursor == "reader-0":
                    entry = self.log.read_next(topic, True, cursor=self.cursor)
                    self.seen[topic] += [entry] if entry else []
                elif self.cursor in ("reader-2", "reader-3"):
                    self.seen[topic] += self.log.read_from(topic, len(self.seen[topic]), 3000)
                else:
                    self.seen[topic] += self.log.batch_read_for_topic(topic, 3000, True, cursor=self.cursor)
            if sum(map(len, self.seen.values())) == before:
                time.sleep(0.0005)  # a reader that spins keeps the interpreter from the writers


def _check_topic(entries: list[bytes]) -> None:
    """Check that each entry appears once, and that the order of each writer is kept."""
    latest: dict[str, int] = {}
    for data in entries:
        name, number = data.split(b"|")[0].decode().split(":")
        assert int(number) > latest.get(name, -1)
        latest[name] = int(number)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "steps"), [(SyncEach(), 25), (Milliseconds(2), 60), (NoFsync(), 60)], ids=["each", "ms", "none"]
)
def test_writers_and_readers(tmp_path: Path, schedule: FsyncSchedule, steps: int) -> None:
    """Every reader sees every entry once, with the right offset and complete batches. So does a reopened log."""
    path = str(tmp_path / "log")
    log = Walrus(path, fsync_schedule=schedule)
    all_writers = [Writer(log, number, steps=steps) for number in range(WRITERS)]
    total = WRITERS * sum(5 if step % 4 == 3 else 1 for step in range(steps))
    all_readers = [Reader(log, f"reader-{number}", total=total) for number in range(READERS)]
    _run_all(all_writers, all_readers)
    given: dict[tuple[str, int], bytes] = {}
    for writer in all_writers:
        assert not given.keys() & writer.given.keys()
        given |= writer.given
        for _, offsets in writer.batches:
            assert list(offsets) == list(range(offsets[0], offsets[0] + 5))
    assert len(given) == total
    for reader in all_readers:
        for topic, entries in reader.seen.items():
            assert [entry.offset for entry in entries] == list(range(len(entries)))
            assert all(bytes(entry.data) == given[topic, entry.offset] for entry in entries)
            _check_topic([bytes(entry.data) for entry in entries])
    log.close()
    with Walrus(path) as again:
        for topic in TOPICS:
            entries = again.read_from(topic, 0, 1 << 30)
            assert [bytes(entry.data) for entry in entries] == [given[topic, number] for number in range(len(entries))]
            assert Counter(name for name, _ in given)[topic] == len(entries)
            assert again.read_next(topic, False, cursor="reader-1") is None


@pytest.mark.slow
def test_no_reader_sees_what_a_crash_takes_back() -> None:
    """Under `SyncEach`, every entry that a reader has seen is on disk."""
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    log = Walrus(DIRECTORY, vfs=system, block_bytes=SMALL_BLOCK_BYTES, segment_blocks=SMALL_SEGMENT_BLOCKS)
    steps = 12
    total = WRITERS * sum(5 if step % 4 == 3 else 1 for step in range(steps))
    all_writers = [Writer(log, number, steps=steps) for number in range(WRITERS)]
    all_readers = [Reader(log, f"reader-{number}", total=total) for number in range(READERS)]
    moments: list[tuple[dict[str, int], MemoryFileSystem]] = []

    disk = threading.Event()  # never set: waiting for it lets the other threads run, as waiting for a disk does

    def note_moment(operation: DiskOperation) -> None:
        if operation.kind == "datasync":
            disk.wait(0.001)
            seen = {topic: max(len(reader.seen[topic]) for reader in all_readers) for topic in TOPICS}
            moments.append((seen, system.after_crash(survive_none)))

    system.faults.before = note_moment
    _run_all(all_writers, all_readers)
    system.faults.before = None
    assert len(moments) > 10
    assert any(total / 4 < sum(seen.values()) < total for seen, _ in moments)
    for seen, crashed in moments[::4]:
        after = Walrus(DIRECTORY, vfs=crashed, block_bytes=SMALL_BLOCK_BYTES, segment_blocks=SMALL_SEGMENT_BLOCKS)
        for topic, count in seen.items():
            if count:
                found = after.read_from(topic, 0, 1 << 30)
                assert len(found) >= count
                shown = max((reader.seen[topic] for reader in all_readers), key=len)[:count]
                assert [bytes(entry.data) for entry in found[:count]] == [bytes(entry.data) for entry in shown]
        after.close()
    log.close()


def test_writers_share_a_sync() -> None:
    """Writers that wait during a sync share the next one, so there are far fewer syncs than appends."""
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    log = Walrus(DIRECTORY, vfs=system)
    syncs = 0
    gate = threading.Semaphore(0)

    def count_syncs(operation: DiskOperation) -> None:
        nonlocal syncs
        if operation.kind == "datasync":
            syncs += 1
            gate.acquire(timeout=0.01)  # long enough for all the others to arrive

    system.faults.before = count_syncs
    all_writers = [Writer(log, number, steps=8) for number in range(WRITERS)]
    _run_all(all_writers)
    system.faults.before = None
    log.close()
    assert syncs < WRITERS * 8 / 3


@pytest.mark.parametrize("schedule", [SyncEach(), NoFsync()], ids=["each", "none"])
def test_a_batch_that_reads_the_log(tmp_path: Path, schedule: FsyncSchedule) -> None:
    """A generator of entries may use the log to which they are appended, also while other threads use it."""
    with Walrus(tmp_path / "log", fsync_schedule=schedule) as log:
        core = log.core

        class Waiting(deque[Callable[[], None]]):
            """Ends the call of the other thread as soon as this one waits for it."""

            def append(self, wake: Callable[[], None]) -> None:
                super().append(wake)
                core.lock_token.append(None)

        log.extend("from", [b"a", b"b"])
        core.waiting = Waiting()

        def copies() -> Iterator[bytes]:
            for entry in log.read("from"):
                core.lock_token.clear()  # another thread is inside a call
                assert "from" in log
                yield entry.data

        log.extend("to", copies())
        assert [entry.data for entry in log.read("to")] == [b"a", b"b"]
