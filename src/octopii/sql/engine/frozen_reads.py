"""Lets a function on another thread run several statements, which all see one committed state.

The function runs within one read transaction, on a connection that earlier ones have used. It begins again in two
cases: if it is in the way when SQLite's log has to be emptied (`wal_limit.py`), and if it reaches the limit on steps,
which only an exact count may decide. That limit applies only without a deadline.
"""

import threading
from collections.abc import Callable
from typing import Final, TypeVar

import apsw

from octopii.sql.engine.database import Database, NeedsFreshRun
from octopii.sql.engine.wal_limit import WalLimit
from octopii.sql.engine.watch import Watch
from octopii.sql.messages import Failure, Result, Statement
from octopii.sql.pages import ResultFiles

T = TypeVar("T")

MAX_IDLE_CONNECTIONS = 16
"""Maximum connections that are kept for later reads. Each has a cache of up to `READ_CACHE_KIB`."""


class ConnectionPool:
    """Connections that only read. Any thread may call the methods."""

    def __init__(self, connect: Callable[[], Database]) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._idle: list[Database] = []
        self._is_closed = False

    def take(self) -> Database:
        """Return the connection that was used last, whose cache is the most useful, or else a new one."""
        with self._lock:
            if self._idle:
                return self._idle.pop()
        database = self._connect()
        database.close_when_freed(self)
        return database

    def give_back(self, database: Database) -> None:
        """Keep or close a connection that has no open transaction."""
        with self._lock:
            if not self._is_closed and len(self._idle) < MAX_IDLE_CONNECTIONS:
                self._idle.append(database)
                return
        database.close()

    def close(self) -> None:
        """Keep no connection from now on. `take` still works, for the queries that have begun."""
        with self._lock:
            self._is_closed = True
            idle, self._idle = self._idle, []
        for database in idle:
            database.close()


class FrozenRead(Watch):
    """One such function. Any thread may `stop` it; the one that calls `run` calls the other methods."""

    _database: Database

    def __init__(self, results: ResultFiles, pool: ConnectionPool, wal: WalLimit) -> None:
        super().__init__(results, None)
        self._pool: Final = pool
        self.wal: Final = wal
        self._counts_steps = False

    def run(self, function: Callable[[], T], *, has_deadline: bool) -> T:
        """Call a function, which has to `freeze` before it calls `execute`. Raises `QueryInterrupted`."""
        self.has_deadline = has_deadline
        while True:
            self.wal.begin_read(self._is_stopped, self.stop)
            try:
                if not self.is_stopped:
                    result = self._run_once(function)
                    if not self.is_stopped:
                        return result
            except BaseException:
                if not self.is_stopped:  # otherwise the function may have caught the interruption, and raised this
                    raise
            finally:
                self.wal.end_read(self.stop)

            with self._lock:
                if self.reason:
                    raise self.interruption()
                self.is_stopped = self.has_interrupted = False  # a stop without a reason asks for another run

    def _is_stopped(self) -> bool:
        return self.is_stopped

    def _run_once(self, function: Callable[[], T]) -> T:
        database = self._database = self._pool.take()
        database.watch = self
        try:
            return function()
        finally:
            database.watch = None
            # An interrupt could hit a later statement. After a check, FTS5 would report corruption at the next one.
            if self.has_interrupted or database.has_checked_integrity:
                database.close()
            else:
                database.roll_back()
                self._pool.give_back(database)

    def freeze(self) -> None:
        """Let the statements see the state that is committed now."""
        self._database.begin(time=0.0, seed=0, counts_steps=self._counts_steps)
        self._database.freeze()

    def thaw(self) -> None:
        """Give up that state, in order to `freeze` a later one."""
        self._database.roll_back()

    def execute(self, statement: Statement, time: float, seed: int) -> Result | Failure:
        """Run a statement at `time` (UTC seconds), with random numbers from `seed`. Raises `QueryInterrupted`."""
        database = self._database
        if self.is_stopped:
            raise self.interruption()
        if not database.in_transaction:
            text = "an earlier error has ended the state that this concurrent query reads: do not catch that error"
            return Failure(apsw.SQLITE_ABORT, text)
        try:
            result: Result | Failure | None = None
            if not self._counts_steps:  # `read_again` would lower the limit
                result = database.read_again(statement, time=time, seed=seed)
            if result is None:
                database.resume(time)
                database.reseed(seed)
                result = database.run(statement)
                if type(result) is Result:
                    database.remember_read(statement, result)
        except NeedsFreshRun:
            self._counts_steps = self.is_stopped = True
            raise self.interruption() from None
        except OSError:
            if self.is_stopped:  # a virtual table may report the interrupt as any error
                raise self.interruption() from None
            raise
        if self.is_stopped:
            raise self.interruption()
        return result
