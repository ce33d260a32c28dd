"""Followers of a topic whose entries are dropped, so that new entries get the same offsets."""

import random
from contextlib import suppress

import pytest

from octopii.errors import LogFull, OffsetTrimmedError
from octopii.sim.filesystem import MemoryFileSystem
from octopii.walrus import Follower, Log, NoFsync, SyncEach, follower
from octopii.walrus.writer import Writer

OLD = [b"old %d" % number for number in range(20)]
NEW = [b"new %d" % number for number in range(30)]

DROPS = {
    "delete": lambda log: log.delete_topic("t"),
    "truncate": lambda log: log.truncate_from("t", 3),
    "reset": lambda log: log.reset_topic("t", 3),
}
each_drop = pytest.mark.parametrize("drop", DROPS.values(), ids=DROPS)


class Asleep(Exception):
    """The follower waits, and nothing has woken it."""


class Reader:
    """Drives `for` or `async for` on one thread. `meanwhile` has what other threads do while the follower waits."""

    def __init__(self, log, monkeypatch, *, is_async):
        self.log = log
        self.is_async = is_async
        self.meanwhile = []
        self.begin(None)

        async def wait_async(*args, **kwargs):
            self._wait(*args, **kwargs)

        monkeypatch.setattr(follower, "wait_for_entry", self._wait)
        monkeypatch.setattr(follower, "wait_for_entry_async", wait_async)

    def begin(self, start):
        self._entries = (aiter if self.is_async else iter)(Follower(self.log, "t", start))

    def take(self, count):
        return [self._next().data for _ in range(count)]

    def _next(self):
        if not self.is_async:
            return next(self._entries)
        with pytest.raises(StopIteration) as stop:
            anext(self._entries).send(None)
        return stop.value.value

    def _wait(self, log, topic, *, position):
        woken = []
        while not follower._watch(log, topic, lambda: woken.append(True), position, "default"):
            while not woken:
                if not self.meanwhile:
                    raise Asleep
                self.meanwhile.pop(0)(log)
            woken.clear()


def sync(log):
    """Under `SyncEach`, let readers see the entries."""
    if isinstance(log.fsync_schedule, SyncEach) and (ticket := log.begin_sync()):
        ticket.run()
        log.finish_sync(ticket)


def refill(log, entries=NEW):
    for data in entries:
        log.append_for_topic("t", data)
    sync(log)


@pytest.fixture(params=[(SyncEach(), False), (NoFsync(), True)], ids=["SyncEach, for", "NoFsync, async for"])
def reader(request, monkeypatch):
    """A follower of a topic with the old entries."""
    schedule, is_async = request.param
    with Log("/log", vfs=MemoryFileSystem(), fsync_schedule=schedule, block_bytes=4096, segment_blocks=16) as log:
        refill(log, OLD)
        yield Reader(log, monkeypatch, is_async=is_async)


@each_drop
def test_follower_that_waits_gets_the_first_new_entry(reader, drop):
    """That entry wakes it, although the topic is still shorter than before."""
    reader.take(20)
    reader.meanwhile = [drop, lambda log: refill(log, NEW[:1])]
    assert reader.take(1) == NEW[:1]


@each_drop
@pytest.mark.parametrize("taken", [5, 20], ids=["within its batch", "after its batch"])
def test_follower_that_is_busy_gets_all_new_entries(reader, drop, taken):
    """It yields no dropped entry at their offsets, although it has read these already."""
    reader.take(taken)
    drop(reader.log)
    refill(reader.log)
    assert reader.take(30) == NEW


def test_follower_goes_back_to_the_lowest_of_several_truncations(reader):
    """It first yields the rest of its batch below that offset."""
    reader.take(2)
    for offset in (10, 4, 25):
        reader.log.truncate_from("t", offset)
        refill(reader.log)
    assert reader.take(53) == OLD[2:4] + NEW[:21] + NEW


def test_follower_stays_if_the_truncation_fails(reader, monkeypatch):
    """It repeats no entry."""

    def refuse(*_args, **_kwargs):
        raise LogFull("full", path="/log", needed=1)

    reader.take(5)
    monkeypatch.setattr(Writer, "replace", refuse)
    with pytest.raises(LogFull):
        reader.log.replace_from("t", 0, NEW)
    assert reader.take(15) == OLD[5:]


@each_drop
def test_follower_moves_back_after_an_interrupted_call(reader, monkeypatch, drop):
    """A signal can arrive between the write and the move."""

    def interrupt(*_args):
        raise KeyboardInterrupt

    reader.take(20)
    with monkeypatch.context() as patch:
        patch.setattr(Log, "_move_followers_back", interrupt)
        with pytest.raises(KeyboardInterrupt):
            drop(reader.log)
    refill(reader.log)
    assert reader.take(30) == NEW


def test_follower_stays_with_its_own_topic(reader):
    """The deletion of another topic does not move it."""
    reader.take(5)
    reader.log.append_for_topic("other", b"")
    reader.log.delete_topic("other")
    assert reader.take(15) == OLD[5:]


def test_follower_that_starts_beyond_the_end_keeps_its_start(reader):
    """The program has not asked for the entries before it."""
    reader.begin(25)
    reader.meanwhile = [DROPS["delete"], refill]
    assert reader.take(5) == NEW[25:]


def test_follower_that_starts_at_the_end_moves_back(reader):
    """It does so before it has yielded anything."""
    reader.begin(20)
    reader.meanwhile = [DROPS["delete"], refill]
    assert reader.take(30) == NEW


def test_follower_raises_nothing_because_it_has_moved_back(reader):
    """Like a cursor, it continues at the oldest entry if those at its new offset are trimmed."""
    reader.take(20)
    reader.log.delete_topic("t")
    refill(reader.log)
    reader.log.trim("t", 10)
    assert reader.take(20) == NEW[10:]


@pytest.mark.parametrize("drop", [Log.trim, Log.reset_topic])
def test_follower_raises_if_the_topic_begins_beyond_what_it_has_read(reader, drop):
    """The program learns that it has missed entries."""
    reader.take(20)
    refill(reader.log)
    drop(reader.log, "t", 50)
    with pytest.raises(OffsetTrimmedError):
        reader.take(1)


@pytest.mark.parametrize(
    "change",
    [lambda log: log.trim("t", 20), lambda log: log.reset_topic("t", 20), lambda log: log.replace_from("t", 19, [b""])],
    ids=["trim", "reset", "replace"],
)
def test_cursor_that_waits_is_woken_after_a_change_of_its_topic(reader, change):
    """Without a sync, only an append that takes the long way wakes it."""
    log = reader.log
    log.commit("t", 20)
    woken = []
    assert not log.watch("t", lambda: woken.append(True))
    change(log)
    refill(log, NEW[:1])
    assert woken


def test_follower_yields_what_a_cursor_reads(reader):
    """That holds for any order of appends, truncations, resets and deletions."""
    log = reader.log
    generator = random.Random(1)
    for step in range(150):
        first = log.first_offset("t")
        end = log.next_offset("t")
        offset = generator.randint(first, end)
        match generator.randrange(8):
            case 0:
                log.delete_topic("t")
            case 1:
                log.reset_topic("t", 0)
            case 2 | 3:
                log.replace_from("t", offset, [b"%d" % step] * generator.randrange(2))
        refill(log, [b"%d %d" % (step, number) for number in range(generator.randrange(9))])
        for _ in range(generator.randrange(6)):
            if entry := log.read_next("t", True):
                assert reader.take(1) == [entry.data], step


def test_follower_is_forgotten_when_its_loop_ends(reader):
    """A program may follow a topic any number of times."""
    with suppress(Asleep):
        reader.take(21)
    reader.begin(None)
    assert not reader.log._followers
