"""`ConcurrentMethod`: a call of a `@query(concurrent=True)`, which runs on another thread while commands go on.

It shares nothing that changes with the apply thread. It has a connection, a clock and random numbers of its own, and
its `self` has no fields (`rows_only.py`).

Its rows are those that are committed when a thread starts it, which may be later than its beginning on the apply
thread. Its clock has to belong to these rows. With an earlier time it could see an order from the future, and with a
later one a hold that seems to have expired, although a command has extended it.
"""

from collections.abc import Callable
from contextvars import Context
from threading import get_ident
from typing import Final

from octopii.base.seeds import QueryNumbers
from octopii.environment.query_run import QueryRun
from octopii.machine_api.background import ConcurrentQuery
from octopii.sql.engine.vfs import HOST
from octopii.sql.messages import Result, Statement
from octopii.sql.tables.access import REFUSALS, Mode
from octopii.sql.tables.database import Tables, require_read, require_rows
from octopii.sql.tables.db import Db
from octopii.sql.tables.rows_only import new_rows_only
from octopii.state_machine import CommandContext, stopped_clock
from octopii.typed.method import run_query
from octopii.typed.tracking.constants import runs_calls


class ConcurrentMethod(ConcurrentQuery):
    """Is created on the apply thread. `run_here` runs the same call there instead."""

    def __init__(
        self, call: bytes, subclass: type, tables: Tables, outer: QueryRun, run_here: Callable[[bytes], bytes]
    ) -> None:
        self._call: Final = call
        self._subclass: Final = subclass
        self._tables: Final = tables
        self._run_here: Final = run_here
        self._read: Final = tables.begin_frozen_read()
        self._numbers: Final[QueryNumbers] = outer.numbers.fork()
        self._query_run: Final = QueryRun(self._numbers, outer.is_result_compared)
        self._thread = 0
        self._time = 0.0

    def run_here(self) -> bytes:
        """See the base class."""
        return self._run_here(self._call)

    def interrupt(self, reason: str) -> None:
        """See the base class."""
        self._read.stop(reason)

    def holds_disk_space(self) -> bool:
        """See the base class."""
        return self._read.wal.is_held()

    def run(self, *, has_deadline: bool) -> bytes:
        """See the base class."""
        HOST.has_read_time = False
        try:
            return self._read.run(self._call_method, has_deadline=has_deadline)
        finally:
            self._thread = 0
            self.has_read_time = HOST.has_read_time or self._query_run.has_read_time

    @runs_calls
    def _call_method(self) -> bytes:
        context = self._freeze()
        self._time = context.time
        self._thread = get_ident()
        clock = stopped_clock(self._tables.clock, context, self._query_run)
        rows_only = new_rows_only(self._subclass, Db(self._execute), clock)
        # In an empty context, no earlier query of this thread has left a setting, such as a precision of `decimal`.
        result: bytes = Context().run(run_query, rows_only._run, self._call, True)
        return result

    def complain(self, text: str) -> None:
        """Refuse to change a class attribute, as any query does."""
        raise TypeError(text)

    def _freeze(self) -> CommandContext:
        """Choose the state, and return its place in the log.

        The tables note the entry of a transaction before they commit it. If that entry stays the same while the state
        is chosen, the state has all earlier entries and no later one.
        """
        while True:
            context = self._tables.newest_context
            assert context is not None
            self._read.freeze()
            newest = self._tables.newest_context
            assert newest is not None
            if newest.index == context.index:
                return context
            self._read.thaw()

    def _execute(self, statement: Statement) -> Result:
        if self._thread != get_ident():
            raise RuntimeError(REFUSALS[Mode.OTHER_THREAD])
        require_read(statement)
        return require_rows(self._read.execute(statement, self._time, self._numbers.sql_seed()))
