"""A generated program whose threads or tasks share a log, catch every error, and note what each call has reported.

After an error, a worker goes on, repeats the call, or closes the log. The seed determines the calls, the faults and the
order of all threads; see `turns`.
"""

import _thread
import asyncio
import contextlib
import enum
import errno
import inspect
import os
import random
from collections import Counter, defaultdict
from functools import partial

import pytest

from octopii.errors import LogClosed, LogFull, LogPoisoned, WalrusError
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, survive_all, survive_none
from octopii.walrus import AsyncWalrus, AtLeastOnce, Consistency, Entry, FsyncSchedule, SyncEach, Walrus
from tests.walrus.turns import TurnExecutor, Turns

DIRECTORY = "/log"
TOPIC = "t"
GEOMETRY = {"block_bytes": 1024, "segment_blocks": 8}
BACKLOG = [b"old %d" % number for number in range(20)]
WORKERS = 3
CALLS = 8  # of each worker

ERRORS = (WalrusError, OSError, KeyboardInterrupt, asyncio.CancelledError)


class Outcome(enum.Enum):
    """What a call has told the program."""

    DONE = enum.auto()
    NOT_DONE = enum.auto()
    UNKNOWN = enum.auto()


def outcome_from_error(error: BaseException) -> Outcome:
    """Return what the manual says about a call that has raised this error."""
    return Outcome.NOT_DONE if isinstance(error, LogClosed | LogFull) else Outcome.UNKNOWN


class WorkFailed(Exception):
    """The program cannot process an entry."""


class CarelessProgram:
    """Runs on one log, and then compares what is stored with what its calls have reported."""

    def __init__(self, schedule: FsyncSchedule, consistency: Consistency, seed: int) -> None:
        self.settings = {"fsync_schedule": schedule, "consistency": consistency}
        self.rng = rng = random.Random(seed)
        self.turns = Turns(rng)
        self.disk = MemoryFileSystem()
        # Each run has few kinds of trouble, because a poisoned log would hide the others.
        self.codes = rng.sample([errno.EIO, errno.ENOSPC, errno.EMFILE], rng.choice([0, 1, 1]))
        self.fault_rate = rng.choice([0.03, 0.2])
        self.interruption_rate = rng.choice([0, 0.05, 0.2])
        self.close_rate = rng.choice([0, 0.1])
        self.interruptible: set[int] = set()  # threads in which a signal handler may raise
        self.timeouts: dict[asyncio.Task, asyncio.Timeout] = {}  # of the tasks that are inside a call

        self.outcomes: dict[bytes, Counter[Outcome]] = defaultdict(Counter)  # of all attempts to append each entry
        self.durable: set[bytes] = set()  # entries that were reported to be on disk
        self.received: dict[str, Counter[int]] = defaultdict(Counter)  # the offsets that each cursor has delivered
        self.unknown_reads: set[str] = set()  # cursors with a read whose outcome is unknown
        self.failed_work: dict[str, int] = {}  # by cursor, the offset of an entry that must not be confirmed
        self.closers: set[int] = set()  # workers that have called `close`
        self.knows_of_failure = False  # whether the program was told that `close` cannot make everything durable

        with Walrus(DIRECTORY, vfs=self.disk, **GEOMETRY) as log:
            log.extend(TOPIC, BACKLOG)

    # --- running ------------------------------------------------------------------------------------------------

    def run(self, kind: type[Walrus] | type[AsyncWalrus]) -> None:
        """Run all workers to their end, and close the log."""
        with pytest.MonkeyPatch.context() as patch:
            self.turns.install(patch)
            patch.setattr("octopii.walrus.async_walrus.Walrus", partial(Walrus, vfs=self.disk))
            if kind is Walrus:
                self._run_threads()
            else:
                with contextlib.closing(asyncio.new_event_loop()) as loop:
                    loop.set_default_executor(TurnExecutor(self.turns))
                    loop.run_until_complete(self._run_tasks())
            while self.turns.threads:
                self.turns.pause()

    def _run_threads(self) -> None:
        self.log = Walrus(DIRECTORY, vfs=self.disk, **self.settings)
        self.disk.faults.before = self._disturb
        running = set(range(WORKERS))

        def work(worker: int) -> None:
            _run_without_loop(self._work(worker))
            running.remove(worker)

        for worker in range(WORKERS):
            self.turns.start(work, (worker,))
        while running:
            self.turns.pause()
        _run_without_loop(self._finish())

    async def _run_tasks(self) -> None:
        self.log = AsyncWalrus(DIRECTORY, **self.settings)
        await self._drive([self.log.__aenter__()])
        self.disk.faults.before = self._disturb
        await self._drive([self._work(worker) for worker in range(WORKERS)])
        await self._drive([self._finish()])
        await self._drive([asyncio.wait([task]) for task in asyncio.all_tasks() - {asyncio.current_task()}])

    async def _drive(self, coroutines) -> None:
        """Let tasks and threads take turns until the tasks have ended, and cancel some of their calls."""
        tasks = [asyncio.create_task(each) for each in coroutines]
        while not all(task.done() for task in tasks):
            await asyncio.sleep(0)
            for _ in range(self.rng.randrange(6)):
                self.turns.pause()
            if self.timeouts and self.rng.random() < self.interruption_rate:
                task = self.rng.choice(list(self.timeouts))
                timeout = self.timeouts.pop(task)
                if self.rng.random() < 0.5:
                    task.cancel()
                else:
                    timeout.reschedule(0)
        for task in tasks:
            task.result()

    def _disturb(self, operation: DiskOperation) -> None:
        """Let other threads run during an operation of the disk, and let the operation fail now and then."""
        if operation.kind == "store":  # a store into a mapping is no call
            return
        self.turns.pause()
        if _thread.get_ident() in self.interruptible and self.rng.random() < self.interruption_rate:
            # The simulated disk would take a `TimeoutError` in a sync for its own failure, and lose the data.
            raise KeyboardInterrupt if operation.kind == "datasync" or self.rng.random() < 0.5 else TimeoutError
        if self.codes and self.rng.random() < self.fault_rate:
            code = self.rng.choice(self.codes)
            # A lack of descriptors fails the call that opens a file, but not a sync of an open file.
            if code != errno.EMFILE or operation.kind != "datasync":
                raise OSError(code, os.strerror(code), operation.path)

    # --- the calls ----------------------------------------------------------------------------------------------

    async def _work(self, worker: int) -> None:
        rng = self.rng
        for number in range(CALLS):
            entries = [(b"%d %d %d " % (worker, number, part)).ljust(rng.choice([10, 600])) for part in range(2)]
            cursor = rng.choice(["shared", f"own-{worker}"])
            steps = [
                partial(self._append, entries[:1]),
                partial(self._append, entries),
                partial(self._read, cursor, 0),
                partial(self._read, cursor, 15),
                rng.choice([self._sync, self._follow, partial(self._peek_and_commit, f"peek-{worker}")]),
            ]
            closing_steps = [partial(self._close, worker), partial(self._fail_and_close, worker)]
            step = rng.choice(closing_steps if rng.random() < self.close_rate else steps)
            while not await _succeeds(step) and rng.random() < 0.5:
                step = rng.choice([step, step, step, closing_steps[0]])
            if worker in self.closers:
                return

    async def _finish(self) -> None:
        if self.rng.random() < 0.25:  # the disk breaks after the last write
            self.codes = [errno.EIO]
            self.fault_rate = 0.7
        for _ in range(self.rng.choice([0, 30])):  # time for the background thread
            self.turns.pause()
        while not await _succeeds(partial(self._close, WORKERS)):
            pass

    async def _call(self, method, *arguments, **options):
        """Call the log, where a signal, a timeout or a cancellation may interrupt the call."""
        try:
            if isinstance(self.log, Walrus):
                self.turns.pause()
                self.interruptible.add(_thread.get_ident())
                return method(*arguments, **options)
            async with asyncio.timeout(None) as timeout:
                self.timeouts[asyncio.current_task()] = timeout
                try:
                    result = method(*arguments, **options)
                    return await result if inspect.isawaitable(result) else result
                finally:
                    self.timeouts.pop(asyncio.current_task(), None)
        except LogPoisoned:
            self.knows_of_failure = True
            raise
        finally:
            self.interruptible.discard(_thread.get_ident())

    async def _append(self, entries: list[bytes]) -> None:
        outcome = Outcome.DONE
        try:
            if len(entries) == 1:
                await self._call(self.log.append, TOPIC, entries[0])
            else:
                await self._call(self.log.extend, TOPIC, entries)
        except ERRORS as error:
            outcome = outcome_from_error(error)
            raise
        finally:
            for data in entries:
                self.outcomes[data][outcome] += 1
        if self.settings["fsync_schedule"] == SyncEach():
            self.durable.update(entries)

    async def _read(self, cursor: str, max_bytes: int) -> list[Entry]:
        try:
            if max_bytes:
                entries = await self._call(self.log.batch_read_for_topic, TOPIC, max_bytes, cursor=cursor)
            else:
                entry = await self._call(self.log.read_next, TOPIC, cursor=cursor)
                entries = [entry] if entry else []
        except ERRORS as error:
            if outcome_from_error(error) is Outcome.UNKNOWN:
                self.unknown_reads.add(cursor)
            raise
        self.received[cursor].update(entry.offset for entry in entries)
        return entries

    async def _peek_and_commit(self, cursor: str) -> None:
        if entry := await self._call(self.log.read_next, TOPIC, checkpoint=False, cursor=cursor):
            self.received[cursor][entry.offset] = 1  # a peek may see an entry again
            await self._call(self.log.commit, TOPIC, entry.offset + 1, cursor=cursor)

    async def _follow(self) -> None:
        follower = self.log.follow(TOPIC)
        if isinstance(self.log, Walrus):
            entry = await self._call(next, iter(follower))
        else:
            async with contextlib.aclosing(aiter(follower)) as entries:
                entry = await self._call(anext, entries)
        assert entry.data == BACKLOG[0]

    async def _sync(self) -> None:
        appended = self._appended()
        await self._call(self.log.sync)
        self.durable |= appended

    async def _close(self, worker: int) -> None:
        self.closers.add(worker)
        try:
            await self._call(self.log.close)
        except ERRORS as error:
            # A task that has stopped waiting has learned nothing about the close, which runs on a thread.
            is_waiting = isinstance(self.log, Walrus) or not isinstance(error, TimeoutError | asyncio.CancelledError)
            self.knows_of_failure |= is_waiting
            raise

    async def _fail_and_close(self, worker: int) -> None:
        """Read an entry, fail to process it, and close the log in `finally`."""
        cursor = f"failing-{worker}"
        entries = await self._read(cursor, 0)
        with contextlib.suppress(WorkFailed):
            try:
                raise WorkFailed
            finally:
                await self._close(worker)
                # Otherwise another worker has closed the log, and that one knew of no exception.
                if entries and self.closers == {worker}:
                    self.failed_work[cursor] = entries[0].offset

    def _appended(self) -> set[bytes]:
        return {data for data, outcomes in self.outcomes.items() if outcomes[Outcome.DONE]}

    # --- the rules ----------------------------------------------------------------------------------------------

    def broken_rules(self) -> set[str]:
        """Return the rules that the closed log breaks, as it is now, or after a power failure."""
        appended = self._appended()
        durable = self.durable if self.knows_of_failure else appended
        return {*self._check(survive_all, appended), *self._check(survive_none, durable)}

    def _check(self, survives, expected: set[bytes]):
        with Walrus(DIRECTORY, vfs=self.disk.after_crash(survives)) as log:
            stored = Counter(entry.data for entry in log.read(TOPIC))
            cursors = log.stats(TOPIC).cursors

        if not expected <= stored.keys():
            yield "an entry that was reported as stored is missing"
        for data, outcomes in self.outcomes.items():
            if stored[data] > outcomes[Outcome.DONE] + outcomes[Outcome.UNKNOWN]:
                yield "a refused entry is stored" if outcomes[Outcome.NOT_DONE] else "an entry is stored twice"

        reads_again = isinstance(self.settings["consistency"], AtLeastOnce)
        for cursor, position in cursors.items():
            received = self.received[cursor]
            has_skipped = not set(range(position)) <= received.keys()
            if reads_again and has_skipped:
                yield "AtLeastOnce has confirmed an entry that nobody got"
            if reads_again and position > self.failed_work.get(cursor, position):
                yield "AtLeastOnce has confirmed an entry whose work has raised"
            if not reads_again and has_skipped and cursor not in self.unknown_reads:
                yield "a refused read has moved its cursor"
            if not reads_again and max(received.values(), default=0) > 1:
                yield "StrictlyAtOnce has delivered an entry twice"


async def _succeeds(step) -> bool:
    try:
        await step()
    except ERRORS:
        return False
    return True


def _run_without_loop(coroutine) -> None:
    """Run a worker of a `Walrus`, which never has to wait for an event loop."""
    with contextlib.suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("the worker waits for an event loop")
