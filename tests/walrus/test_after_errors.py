"""What a call of a log reports is true, also if the program has caught an error and goes on."""

import asyncio
import contextlib
import errno
import gc
import logging
import random
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock

import pytest

from octopii.errors import LogClosed, LogPoisoned
from octopii.sim.filesystem import MemoryFileSystem, survive_all, survive_none
from octopii.walrus import AsyncWalrus, AtLeastOnce, Milliseconds, NoFsync, StrictlyAtOnce, SyncEach, Walrus
from tests.support.waiting import until, wait_until
from tests.walrus.careless_program import CarelessProgram


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(20), id="few"),
        pytest.param(range(20, 50), id="more", marks=pytest.mark.slow),
        pytest.param(range(50, 800), id="many", marks=pytest.mark.heavy),
    ],
)
@pytest.mark.parametrize(
    "consistency",
    [StrictlyAtOnce(), AtLeastOnce(1), pytest.param(AtLeastOnce(3), marks=pytest.mark.slow)],
    ids=["strict", "every1", "every3"],
)
@pytest.mark.parametrize("schedule", [SyncEach(), Milliseconds(250), NoFsync()], ids=["each", "milliseconds", "none"])
@pytest.mark.parametrize("kind", [Walrus, AsyncWalrus])
def test_generated_calls_report_what_is_stored(kind, schedule, consistency, seeds):
    """What is done is stored once, what is refused is absent, and what is unknown is stored at most once.

    `AtLeastOnce` confirms no entry that nobody got. A failure shows the seeds that break each rule.
    """
    broken = {}
    for seed in seeds:
        program = CarelessProgram(schedule, consistency, seed)
        try:
            program.run(kind)
            for rule in program.broken_rules():
                broken.setdefault(rule, []).append(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    assert broken == {}


@pytest.mark.heavy
def test_generated_calls_report_what_is_stored_with_new_seeds(sweep):
    """The seed chooses the class and the settings too."""

    def check(seed):
        rng = random.Random(seed)
        program = CarelessProgram(
            rng.choice([SyncEach(), Milliseconds(250), NoFsync()]),
            rng.choice([StrictlyAtOnce(), AtLeastOnce(1), AtLeastOnce(3)]),
            seed,
        )
        program.run(rng.choice([Walrus, AsyncWalrus]))
        assert not list(program.broken_rules())

    sweep(check)


# --- one case each --------------------------------------------------------------------------------------------------


class Disk(MemoryFileSystem):
    """A disk with three entries, whose next sync a test can fail."""

    def __init__(self):
        super().__init__()
        with self.walrus() as log:
            log.extend("t", [b"0", b"1", b"2"])

    def walrus(self, **settings):
        """Open the log."""
        return Walrus("/orders", vfs=self, block_bytes=1024, segment_blocks=8, **settings)

    def fail_next_sync(self, error=None, after=None):
        """Let one sync raise the error, by default EIO. If `after` is an event, the sync waits for it first."""

        def hook(operation):
            if operation.kind == "datasync":
                self.faults.before = None
                assert after is None or after.wait(60)
                raise error or OSError(errno.EIO, "Input/output error")

        self.faults.before = hook

    def stored(self):
        """Return the entries that a power failure would leave."""
        with Walrus("/orders", vfs=self.after_crash(survive_none)) as log:
            return [entry.data for entry in log.read("t")]

    def cursor(self):
        """Return where the default cursor would be after a crash of the process."""
        with Walrus("/orders", vfs=self.after_crash(survive_all)) as log:
            return log.stats("t").cursors.get("default", 0)


@pytest.fixture
def disk(monkeypatch):
    """The disk of every `AsyncWalrus`."""
    disk = Disk()
    monkeypatch.setattr("octopii.walrus.async_walrus.Walrus", partial(Walrus, vfs=disk))
    return disk


async def cancel_once_started(call):
    """Cancel a call at the first point where it waits."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    assert task.cancel()
    await asyncio.wait([task])


def close_before_next_wait(log, monkeypatch):
    """Close the log between the next write and its wait for a sync, as another thread can."""
    wait = log._wait

    def close_and_wait(group):
        with contextlib.suppress(LogPoisoned, KeyboardInterrupt):
            log.close()
        wait(group)

    monkeypatch.setattr(log, "_wait", close_and_wait)


@pytest.mark.parametrize("max_bytes", [0, 100], ids=["one entry", "batch"])
def test_a_cancelled_read_confirms_only_what_was_read_before(disk, max_bytes):
    """After a consumer is cancelled and the log is closed, the next run begins with the entry that nobody got."""

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            await log.read_next("t")
            await cancel_once_started(log.batch_read_for_topic("t", max_bytes) if max_bytes else log.read_next("t"))

    asyncio.run(main())
    assert disk.cursor() == 1


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_close_confirms_no_entry_whose_consumer_was_cancelled_at_work(disk, is_replaced):
    """A service stops like this, and its block sees no exception. A later consumer's entry counts as usual."""

    async def consume(log, is_working):
        await log.read_next("t")
        await log.read_next("t")
        is_working.set()
        await asyncio.Future()

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            is_working = asyncio.Event()
            consumer = asyncio.create_task(consume(log, is_working))
            await is_working.wait()
            consumer.cancel()
            await asyncio.wait([consumer])
            if is_replaced:
                await log.read_next("t")

    asyncio.run(main())
    assert disk.cursor() == (3 if is_replaced else 1)


def close_beside_consumer(last_step, *, cancels=False, looks_first=False):
    """Close the log while a task that has read all three entries awaits `last_step(log)`."""

    async def consume(log, has_read):
        for _ in range(3):
            await log.read_next("t")
        if looks_first:
            await log.wait("t", 0)
        has_read.set()
        await last_step(log)

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            has_read = asyncio.Event()
            consumer = asyncio.create_task(consume(log, has_read))
            await has_read.wait()
            if cancels:
                consumer.cancel()
        consumer.cancel()
        await asyncio.gather(consumer, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.parametrize("looks_first", [False, True])
@pytest.mark.parametrize("work", [lambda _log: asyncio.Future(), lambda log: log.wait("other")], ids=["plain", "wait"])
def test_a_close_confirms_no_entry_whose_consumer_is_still_at_work(disk, work, looks_first):
    close_beside_consumer(work, looks_first=looks_first)
    assert disk.cursor() == 2


def test_a_consumer_gets_no_entry_once_the_close_has_begun(disk, monkeypatch):
    """The close has found nobody at work, so it would confirm that entry."""
    may_close = threading.Event()
    close = Walrus.close
    monkeypatch.setattr(Walrus, "close", lambda *args, **options: may_close.wait(60) and close(*args, **options))

    async def consume(log):
        asyncio.get_running_loop().call_soon(may_close.set)
        return await log.read_next("t")

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            consumer = asyncio.create_task(consume(log))
        with pytest.raises(LogClosed):
            await consumer

    asyncio.run(main())


@pytest.mark.parametrize("timeout", [None, 60])
def test_a_close_confirms_the_entry_of_a_consumer_that_waits_for_the_next(disk, timeout):
    """Otherwise each run of an idle service would repeat its last entry."""
    close_beside_consumer(lambda log: log.wait("t", timeout))
    assert disk.cursor() == 3


@pytest.mark.parametrize("timeout", [None, 60])
def test_a_close_confirms_no_entry_whose_consumer_was_cancelled_in_a_wait(disk, timeout):
    """Such a consumer may have meant to process its entry afterwards."""
    close_beside_consumer(lambda log: log.wait("t", timeout), cancels=True)
    assert disk.cursor() == 2


def run_consumer(work):
    """Let a task of its own read two entries and then call `work`. Nobody looks at its outcome."""

    async def consume(log):
        await log.read_next("t")
        await log.read_next("t")
        work()

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            await asyncio.wait([asyncio.create_task(consume(log))])

    asyncio.run(main())


@pytest.mark.parametrize(("work", "cursor"), [(lambda: 1 / 0, 1), (lambda: None, 2)], ids=["raises", "returns"])
def test_a_close_confirms_the_entry_of_an_ended_consumer_unless_it_has_failed(disk, work, cursor):
    run_consumer(work)
    assert disk.cursor() == cursor


def test_the_exception_of_a_failed_consumer_is_still_logged(disk, caplog):
    """Asyncio no longer logs it, because the close has looked at it."""
    run_consumer(lambda: 1 / 0)
    assert "ZeroDivisionError" in caplog.text


def test_a_sync_that_nobody_awaits_leaves_no_traceback_after_a_close(disk, caplog):
    """Its `LogClosed` concerns nobody."""

    async def main():
        async with AsyncWalrus("/orders") as log:
            sync = asyncio.create_task(log.sync())
            await asyncio.sleep(0)
            sync.cancel()
            log._walrus.close()
            await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    gc.collect()  # tasks that earlier tests have left would log the same words
    caplog.clear()
    asyncio.run(main())
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_a_cancelled_read_leaves_its_entry_to_the_other_consumer(disk):
    """If two tasks wait at one cursor and the first is cancelled, the second gets the next entry."""

    async def main():
        async with AsyncWalrus("/orders", consistency=AtLeastOnce(1)) as log:
            await log.read_next("t")
            _, entry = await asyncio.gather(cancel_once_started(log.read_next("t")), read_later(log))
            return entry.offset

    async def read_later(log):
        await asyncio.sleep(0)
        return await log.read_next("t")

    assert asyncio.run(main()) == 1


def test_an_interrupted_read_is_repeated(disk):
    """A `KeyboardInterrupt` while a read waits for its sync skips no entry under `AtLeastOnce`."""
    with disk.walrus(consistency=AtLeastOnce(1)) as log:
        log.read_next("t")
        disk.fail_next_sync(KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            log.read_next("t")
        assert log.read_next("t").offset == 1


def test_a_close_in_finally_does_not_confirm_failed_work(disk):
    """`await log.close()` sees the exception that its task is handling."""

    async def main():
        log = await AsyncWalrus("/orders", consistency=AtLeastOnce(1)).__aenter__()
        try:
            await log.read_next("t")
            raise ZeroDivisionError
        finally:
            await log.close()

    with pytest.raises(ZeroDivisionError):
        asyncio.run(main())
    assert disk.cursor() == 0


def test_an_append_that_the_close_has_synced_returns(disk, monkeypatch):
    """A thread whose entry is stored gets its offset, not `LogClosed`."""
    log = disk.walrus()
    close_before_next_wait(log, monkeypatch)
    assert log.append("t", b"3") == 3
    assert disk.stored()[3:] == [b"3"]


def test_an_async_append_that_the_close_has_synced_returns(disk):
    """A task whose entry is stored gets its offset, not `LogClosed`."""

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))  # the close runs before the sync
        async with AsyncWalrus("/orders") as log:
            append = asyncio.create_task(log.append("t", b"3"))
            await asyncio.sleep(0)
        return await append

    assert asyncio.run(main()) == 3
    assert disk.stored()[3:] == [b"3"]


@pytest.mark.parametrize("error", [None, KeyboardInterrupt()], ids=["failed", "interrupted"])
def test_an_append_that_the_close_has_not_synced_is_unknown(disk, monkeypatch, error):
    """The entry may be stored, so the append raises `LogPoisoned`, not `LogClosed`."""
    log = disk.walrus()
    close_before_next_wait(log, monkeypatch)
    disk.fail_next_sync(error)
    with pytest.raises(LogPoisoned, match="closed before a write was synced"):
        log.append("t", b"3")


def test_an_append_after_the_last_sync_is_refused(disk, monkeypatch):
    """No thread can write between the last sync of `close` and the release of the files."""
    log = disk.walrus(fsync_schedule=NoFsync())
    abandon = log.core.abandon

    def append_and_abandon():
        with pytest.raises(LogClosed):
            log.append("t", b"3")
        abandon()

    monkeypatch.setattr(log.core, "abandon", append_and_abandon)
    log.close()


def logged_errors(caplog):
    """Return the errors that Walrus has logged about `/orders`; other tests may have left a log open."""
    errors = [text for name, level, text in caplog.record_tuples if (name, level) == ("octopii.walrus", logging.ERROR)]
    return [text for text in errors if "/orders" in text]


def fail_in_background(disk, caplog):
    """Return a log whose background sync has failed, and has logged that."""
    log = disk.walrus(fsync_schedule=Milliseconds(1))
    disk.fail_next_sync()
    log.append("t", b"3")
    wait_until(lambda: logged_errors(caplog))
    return log


def test_a_failed_background_sync_is_logged(disk, caplog):
    """The line is an error that names the directory and the cause."""
    fail_in_background(disk, caplog)
    [text] = logged_errors(caplog)
    assert "Input/output error" in text


def test_a_background_failure_that_repeats_itself_is_logged_once(disk, caplog, monkeypatch):
    """A lack of file descriptors fails each attempt, but does not flood the log output."""
    with disk.walrus(fsync_schedule=Milliseconds(1)) as log:
        begin_sync = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
        monkeypatch.setattr(log.core, "begin_sync", begin_sync)
        log.append("t", b"3")
        wait_until(lambda: begin_sync.call_count > 3)
    assert len(logged_errors(caplog)) == 1


def test_close_raises_a_background_failure_once(disk, caplog):
    """The first `close` raises the error that no caller has seen, and closes the log."""
    failed_log = fail_in_background(disk, caplog)
    with pytest.raises(LogPoisoned, match="the last writes may be lost") as caught:
        failed_log.close()
    assert caught.value.error.errno == errno.EIO
    failed_log.close()


def test_close_does_not_repeat_a_failure_that_a_caller_has_seen(disk, caplog):
    """A program that closes the log because of `LogPoisoned` gets no second error."""
    failed_log = fail_in_background(disk, caplog)
    with pytest.raises(LogPoisoned):
        failed_log.append("t", b"4")
    failed_log.close()


def test_close_raises_the_failure_of_a_cancelled_sync(disk):
    """A sync that no task waits for any more counts as a background sync."""

    async def main():
        log = await AsyncWalrus("/orders", fsync_schedule=NoFsync()).__aenter__()
        await log.append("t", b"3")
        disk.fail_next_sync()
        await cancel_once_started(log.sync())
        await until(lambda: not log.stats().is_writable)
        with pytest.raises(LogPoisoned):
            await log.close()

    asyncio.run(main())


def test_close_does_not_repeat_the_failure_of_an_awaited_sync(disk):
    """The task that has waited for the sync has seen the error."""

    async def main():
        async with AsyncWalrus("/orders") as log:
            disk.fail_next_sync()
            with pytest.raises(LogPoisoned):
                await log.append("t", b"3")

    asyncio.run(main())


def test_a_repeated_close_raises_the_failure_of_a_cancelled_close(disk):
    """The second call does not report success, even on another event loop."""
    log = AsyncWalrus("/orders", fsync_schedule=NoFsync())

    async def main():
        await log.__aenter__()
        await log.append("t", b"3")
        # On Python 3.15, `close()` would not wait at all if its thread ended first.
        is_cancelled = threading.Event()
        disk.fail_next_sync(after=is_cancelled)
        await cancel_once_started(log.close())
        is_cancelled.set()
        await until(lambda: not disk.locked)

    asyncio.run(main())
    with pytest.raises(LogPoisoned):
        asyncio.run(log.close())


def test_an_append_works_after_all_tasks_were_cancelled(disk):
    """A program that stops in this way also cancels the task of the next sync."""

    async def main():
        async with AsyncWalrus("/orders") as log:
            append = asyncio.create_task(log.append("t", b"3"))
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await asyncio.wait([append])
            return await log.append("t", b"4")

    assert asyncio.run(main()) == 4


def test_an_append_works_while_the_next_sync_is_being_cancelled(disk):
    """A task that has cancelled all others need not wait for them to end."""

    async def main():
        async with AsyncWalrus("/orders") as log:
            append = asyncio.create_task(log.append("t", b"3"))
            await asyncio.sleep(0)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            await log.append("t", b"4")
            assert append.cancelled()
            return disk.stored()[3:]

    assert asyncio.run(main()) == [b"3", b"4"]


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs eager tasks")
def test_each_append_is_synced_under_eager_tasks(disk):
    """Such a task starts to run before `create_task` returns."""

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncWalrus("/orders") as log:
            await log.append("t", b"3")
            await log.append("t", b"4")
            return disk.stored()[3:]

    assert asyncio.run(main()) == [b"3", b"4"]


def test_a_deleted_directory_is_logged(tmp_path, caplog, monkeypatch):
    """The background thread closes the log, so a program that only calls `close` afterwards gets no error."""
    monkeypatch.setattr("octopii.walrus.walrus._IDLE_SECONDS", 0.01)
    with Walrus(tmp_path / "orders"):
        shutil.rmtree(tmp_path / "orders")
        wait_until(lambda: any("the directory was deleted" in text for text in logged_errors(caplog)))


def test_a_logging_handler_may_store_a_background_failure_in_the_log(disk, monkeypatch):
    """The background thread has left its sync by then, so the handler may wait for another sync."""

    class Handler(logging.Handler):
        def emit(self, record):
            if "/orders" in record.getMessage():
                log.append("t", b"failed")
                log.sync()
                synced.append(record)

    def fail_once(**_options):
        del log.core.begin_sync
        raise OSError(errno.EMFILE, "Too many open files")

    synced = []
    monkeypatch.setattr(logging.getLogger("octopii.walrus"), "handlers", [Handler()])
    with disk.walrus(fsync_schedule=Milliseconds(1)) as log:
        log.core.begin_sync = fail_once
        log.append("t", b"3")
        wait_until(lambda: synced)
        assert disk.stored()[3:] == [b"3", b"failed"]
