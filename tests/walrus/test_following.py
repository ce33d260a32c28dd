"""Reading without a cursor, waiting for entries, and the log in asyncio."""

import asyncio
import threading
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from octopii.errors import LogClosed
from octopii.walrus import AsyncWalrus, AtLeastOnce, FsyncSchedule, Log, Milliseconds, NoFsync, SyncEach, Walrus

SCHEDULES = [SyncEach(), Milliseconds(60_000), NoFsync()]


@pytest.fixture(params=SCHEDULES, ids=["SyncEach", "Milliseconds", "NoFsync"])
def log(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Walrus]:
    """An open log of each schedule."""
    schedule: FsyncSchedule = request.param
    with Walrus(tmp_path / "log", fsync_schedule=schedule) as log:
        yield log


def test_short_names(log: Walrus) -> None:
    """`append`, `extend` and `read` need one line each, and `read` moves no cursor."""
    assert log.append("t", b"0") == 0
    assert log.extend("t", [b"1", b"2"]) == range(1, 3)
    assert [entry.data for entry in log.read("t")] == [b"0", b"1", b"2"]
    assert [entry.data for entry in log.read("t", 1)] == [b"1", b"2"]
    log.trim("t", 1)
    assert [entry.offset for entry in log.read("t")] == [1, 2]
    assert log.stats("t").cursors == {}


def test_a_missing_topic_is_not_an_empty_one(log: Walrus) -> None:
    """`in` tells them apart; both read as empty."""
    log.append("t", b"x")
    log.trim("t", 1)
    assert "t" in log
    assert "other" not in log
    assert list(log.read("t")) == list(log.read("other")) == []


def test_waiting_for_entries(log: Walrus) -> None:
    """A consumer gets every entry of another thread, however it appends, and sleeps in between."""
    count = 300
    read: list[bytes] = []

    def consume() -> None:
        while len(read) < count and log.wait("t"):
            entry = log.read_next("t", True)
            assert entry is not None
            read.append(entry.data)

    consumer = threading.Thread(target=consume)
    consumer.start()
    for number in range(count):
        log.append("t", b"%d" % number)
    consumer.join(60)
    assert read == [b"%d" % number for number in range(count)]
    assert log.wait("t", timeout=0.01) is False
    assert log.core.watchers == set()


def test_a_follower_ends_with_the_log(log: Walrus) -> None:
    """`for entry in log.follow(topic)` gives what is there and what comes, until the log is closed."""
    log.append("t", b"0")
    read = []
    entries = log.follow("t")

    def append_and_close() -> None:
        with log:
            log.append("t", b"1")

    with pytest.raises(LogClosed):  # noqa: PT012  (the loop is the statement)
        for entry in entries:
            read.append(entry.data)
            if entry.offset == 0:
                threading.Thread(target=append_and_close).start()
    assert read[0] == b"0"


def test_following_a_topic_whose_entries_are_trimmed(log: Walrus) -> None:
    """A follower sleeps until there is a new entry, although the topic is empty at an offset above 0."""
    log.extend("t", [b"0", b"1"])
    log.trim("t", 2)
    offsets: list[int] = []
    looks = []

    def watch(*args: Any, **kwargs: Any) -> bool:
        looks.append(Log.watch(log.core, *args, **kwargs))
        if len(looks) == 1:  # wait for the thread: to a busy log, this function would look like a signal handler
            producer = threading.Thread(target=log.append, args=("t", b"2"))
            producer.start()
            producer.join()
        return looks[-1]

    log.core.watch = watch  # type: ignore[method-assign]
    for entry in log.follow("t"):
        offsets.append(entry.offset)
        break
    assert offsets == [2]
    assert looks == [False, True]


def test_follower_notices_a_truncation_just_before_it_sleeps(log: Walrus) -> None:
    """It would otherwise wait for an offset beyond the new entry."""
    log.extend("t", [b"0", b"1"])

    def watch(*args: Any, **kwargs: Any) -> bool:
        del log.core.watch
        producer = threading.Thread(target=log.replace_from, args=("t", 0, [b"new"]))
        producer.start()
        producer.join()
        return log.core.watch(*args, **kwargs)

    log.core.watch = watch  # type: ignore[method-assign]
    assert next(iter(log.follow("t", 2))).data == b"new"


def test_following_in_asyncio(log: Walrus) -> None:
    """The same object works in `async for`, with a producer on another thread."""

    async def follow() -> list[bytes]:
        read = []
        async for entry in log.follow("t", 1):
            read.append(entry.data)
            if len(read) == 50:
                break
        return read

    def produce() -> None:
        for number in range(51):
            log.append("t", b"%d" % number)

    producer = threading.Thread(target=produce)
    producer.start()
    assert asyncio.run(asyncio.wait_for(follow(), 60)) == [b"%d" % number for number in range(1, 51)]
    producer.join()


@pytest.mark.parametrize("schedule", SCHEDULES, ids=["SyncEach", "Milliseconds", "NoFsync"])
def test_the_log_in_asyncio(tmp_path: Path, schedule: FsyncSchedule, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks append together with few syncs, and another one follows them."""
    syncs = 0
    real = Walrus.sync

    def sync(log: Walrus) -> None:
        nonlocal syncs
        syncs += 1
        real(log)

    monkeypatch.setattr(Walrus, "sync", sync)

    async def run() -> None:
        async with AsyncWalrus(tmp_path / "log", fsync_schedule=schedule) as log:

            async def follow() -> set[bytes]:
                read = set()
                async for entry in log.follow("t"):
                    read.add(entry.data)
                    if len(read) == 200:
                        break
                return read

            follower = asyncio.create_task(follow())
            offsets = await asyncio.gather(*(log.append("t", b"%d" % number) for number in range(200)))
            assert sorted(offsets) == list(range(200))
            assert await follower == {b"%d" % number for number in range(200)}
            assert await log.wait("t", 0)
            entry = await log.read_next("t", True)
            assert entry is not None
            assert (await log.batch_read_for_topic("t", 5, True))[0].offset == 1
            assert await log.wait("other", 0.01) is False
            assert "t" in log

    asyncio.run(run())
    assert syncs <= (10 if isinstance(schedule, SyncEach) else 0)
    with Walrus(tmp_path / "log") as log:
        assert len(list(log.read("t"))) == 200


def test_an_exception_in_asyncio_loses_nothing(tmp_path: Path) -> None:
    """Entries that were read, but not processed because of an exception, come again under `AtLeastOnce`."""

    async def run(*, fail: bool) -> int:
        async with AsyncWalrus(tmp_path / "log", consistency=AtLeastOnce(1)) as log:
            entries = await log.batch_read_for_topic("t", 100)
            if fail:
                raise RuntimeError
            return len(entries)

    with Walrus(tmp_path / "log") as log:
        log.extend("t", [b"x"] * 10)
        assert len(list(islice(log.follow("t"), 10))) == 10
    with pytest.raises(RuntimeError):
        asyncio.run(run(fail=True))
    assert asyncio.run(run(fail=False)) == 10
    assert asyncio.run(run(fail=False)) == 0


def test_an_asyncio_log_that_was_not_opened(tmp_path: Path) -> None:
    """A forgotten `async with` is named."""
    log = AsyncWalrus(tmp_path / "log")
    with pytest.raises(RuntimeError, match="async with"):
        asyncio.run(log.append("t", b"x"))
