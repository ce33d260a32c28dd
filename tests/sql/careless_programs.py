"""Generated programs that go on after any error, and what each of them may believe about its rows.

A program is a generator. It yields a call as the name of a method and its arguments, and gets the error or None.
"""

import asyncio
import enum
import sqlite3
from concurrent.futures import ThreadPoolExecutor

INSERT = "INSERT INTO t (n) VALUES (?)"
READ = "SELECT n FROM t WHERE id = 0"
ENDS_TRANSACTION = "SELECT CAST(x'ff' AS TEXT)"
"""An error that ends a transaction on a cluster, and not on a file."""

ERRORS = (sqlite3.Error, asyncio.CancelledError)


class Belief(enum.Enum):
    """How often a row may be stored."""

    DONE = (1,)
    NOT_DONE = (0,)
    UNKNOWN = (0, 1)


def belief_after(error):
    """Return what the manual lets a program conclude from the error of a commit."""
    if error is None:
        return Belief.DONE
    is_unknown = not isinstance(error, sqlite3.Error) or "outcome is unknown" in str(error)
    return Belief.UNKNOWN if is_unknown else Belief.NOT_DONE


class Program:
    """One caller of a connection. It writes each number once, and notes in `beliefs` what the calls have reported."""

    def __init__(self, db, rng, numbers, beliefs, *, is_shared):
        self._db = db
        self._rng = rng
        self._numbers = numbers
        self._beliefs = beliefs
        self._is_shared = is_shared
        self._needs_begin = db.autocommit is True
        self._written = []  # since the last commit or rollback
        self._failed = []  # the rows of the last commit, until another call follows it

    def transactions(self, count):
        """Run transactions. Each ends with commits, a rollback, or both."""
        rng = self._rng
        for _ in range(count):
            if self._needs_begin:
                yield from self._statement("execute", "BEGIN")
            for _ in range(rng.randint(1, 4)):
                steps = [self._write, self._read, self._lose, self._nested]
                yield from rng.choices(steps, [8, 3, 0.7, 0 if self._is_shared else 3])[0]()
            if rng.random() < 0.1:
                yield from self._roll_back()
                continue
            error = yield from self._commit()
            while error is not None and rng.random() < 0.6:
                error = yield from self._commit()
            if error is not None and rng.random() < 0.4:
                yield from self._roll_back()

    def _statement(self, *call):
        self._failed = []
        return (yield call)

    def _believe(self, rows, belief):
        self._beliefs.update(dict.fromkeys(rows, belief))

    def _read(self):
        yield from self._statement("execute", READ)

    def _lose(self):
        yield from self._statement("execute", ENDS_TRANSACTION)

    def _write(self):
        rows = [next(self._numbers) for _ in range(self._rng.randint(1, 2))]
        is_alone = self._needs_begin and not self._db.in_transaction
        call = ("execute", INSERT, rows) if len(rows) == 1 else ("executemany", INSERT, [(n,) for n in rows])
        error = yield from self._statement(*call)
        if is_alone or error is not None:
            self._believe(rows, belief_after(error))
        else:
            self._written += rows
        return error

    def _nested(self):
        """A block as ORMs run it. They repeat none of the statements that end it."""
        if not self._db.in_transaction or (yield from self._statement("execute", "SAVEPOINT block")):
            return
        start = len(self._written)
        error = (yield from self._write()) or (yield from self._write())
        if error is None and self._rng.random() < 0.8:
            error = yield "execute", "RELEASE block"
            if error is None:
                return
            if isinstance(error, sqlite3.Error):
                self._believe(self._take_written(start), Belief.NOT_DONE)
                return
        yield "execute", "ROLLBACK TO block"
        yield "execute", "RELEASE block"
        self._believe(self._take_written(start), Belief.NOT_DONE)

    def _take_written(self, start=0):
        rows = self._written[start:]
        del self._written[start:]
        return rows

    def _commit(self):
        rows = self._failed + self._take_written()
        error = yield ("execute", "COMMIT") if self._needs_begin else ("commit",)
        self._believe(rows, belief_after(error))
        self._failed = [] if error is None else rows
        return error

    def _roll_back(self):
        self._failed = []
        yield ("execute", "ROLLBACK") if self._needs_begin else ("rollback",)
        # As on a file, another caller's commit may have stored them.
        self._believe(self._take_written(), Belief.UNKNOWN if self._is_shared else Belief.NOT_DONE)


def call_blocking(db, name, *arguments):
    """Make a call, and return its error or None."""
    try:
        getattr(db, name)(*arguments)
    except ERRORS as error:
        return error


async def call_async(db, name, *arguments):
    """Do the same on a connection for asyncio."""
    try:
        await getattr(db, name)(*arguments)
    except ERRORS as error:
        return error


def run_on_threads(db, programs, rng, between_calls):
    """Run each program on a thread of its own, one call at a time in a random order."""
    threads = {program: ThreadPoolExecutor(1) for program in programs}
    try:
        for program, call, errors in _interleave(programs, rng, between_calls):
            errors[program] = threads[program].submit(call_blocking, db, *call).result()
    finally:
        for thread in threads.values():
            thread.shutdown()


async def run_on_tasks(db, programs, rng, between_calls):
    """Run each program in a task of its own, one call at a time in a random order."""
    results = asyncio.Queue()

    async def serve(calls):
        while call := await calls.get():
            results.put_nowait(await call_async(db, *call))

    queues = {program: asyncio.Queue() for program in programs}
    async with asyncio.TaskGroup() as group:
        for calls in queues.values():
            group.create_task(serve(calls))
        for program, call, errors in _interleave(programs, rng, between_calls):
            queues[program].put_nowait(call)
            errors[program] = await results.get()
        for calls in queues.values():
            calls.put_nowait(None)


def _interleave(programs, rng, between_calls):
    """Yield each call with its program, and with a dict into which the caller puts its error."""
    errors = dict.fromkeys(programs)
    while errors:
        program = rng.choice(list(errors))
        between_calls()
        try:
            call = program.send(errors[program])
        except StopIteration:
            del errors[program]
        else:
            yield program, call, errors
