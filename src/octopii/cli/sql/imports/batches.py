"""Sends checked rows in batches, each a transaction of its own, and so small that no other command waits long."""

import sqlite3
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import apsw
from msgspec.structs import replace

from octopii.cli.sql.imports.checked_rows import CheckedRows
from octopii.cli.sql.imports.records import Record, Records, key_of
from octopii.cli.sql.imports.start import Start
from octopii.cli.sql.steps import BATCH_BYTES, error_at
from octopii.client.api.calls import Conditional
from octopii.sql import Connection
from octopii.sql.dumps.steps import RawText, Rows, placeholder, plain_value
from octopii.sql.messages import Command, Execute, Upload, Value

BATCH_SECONDS = 0.025
"""How long a member should work on a batch. Other commands wait that long, and longer on a busy host."""

SLOW_BATCHES = 3
"""Batches shrink only after this many slow ones in a row. On a busy host, they would otherwise shrink to one row."""

STATEMENT_VALUES = 1000
"""Values of one INSERT. Running a statement costs a member more than several rows do, and compiling it far more."""


class Pace:
    """Chooses the number of rows of each batch from the time that the last ones have taken."""

    def __init__(self) -> None:
        self._fitting = deque([1], maxlen=SLOW_BATCHES)  # the triggers of a single row may take long

    @property
    def rows(self) -> int:
        """The maximum for the next batch."""
        return max(self._fitting)

    def on_committed(self, rows: int, seconds: float) -> None:
        """Note how many rows would have taken `BATCH_SECONDS`, but at most twice as many."""
        self._fitting.append(max(1, int(rows * BATCH_SECONDS / max(seconds, BATCH_SECONDS / 2))))

    def on_refused(self, rows: int) -> None:
        """SQLite does not say which row it has refused, so go on with the first half."""
        self._fitting.clear()
        self._fitting.append(rows // 2)


class BatchSender:
    """Sends the rows of one run."""

    def __init__(self, db: Connection, records: Records, table: str, rows: CheckedRows, start: Start) -> None:
        self._db = db
        self._records = records
        self._rows = rows
        self._name = start.name
        self._cursor = start.cursor
        self._insert: Final = Rows(table, rows.source.columns, ()).insert
        self._width: Final = len(rows.source.columns)
        self._statement_rows: Final = max(1, STATEMENT_VALUES // self._width)
        self._began = 0.0  # when the batch was begun, plus the seconds since then that were no work on it
        self.record: Record = start.record
        """What this run knows. The store may still have the one before it."""

    def send_all(self, on_count: Callable[[int], None]) -> None:
        """Send all rows, or those before the first that fails. Raises `sqlite3.Error` and `OctopiiError`."""
        self.record = replace(self.record, run=self._records.begin_run())
        pace = Pace()
        while count := self._cursor.count_within(pace.rows, BATCH_BYTES):
            if count > self._statement_rows:
                count -= count % self._statement_rows
            try:
                seconds = self._send(count)
            except sqlite3.Error as error:
                if not _is_refused(error):
                    raise
                self.record = replace(self.record, pending=None)
                if count == 1:
                    error.args = (_with_remedy(error),)
                    raise error_at(self._rows.place(self._cursor.next_line), error)  # noqa: B904  (it keeps the cause)
                pace.on_refused(count)
                continue
            self._cursor.advance(count)
            self.record = replace(self.record, done=self._cursor.position, pending=None)
            on_count(self.record.done.rows)
            pace.on_committed(count, seconds)
        self._records.write(self._name, replace(self.record, is_finished=True))

    def _send(self, count: int) -> float:
        """Commit the next rows, and return about how long the leader has worked on them."""
        sql, parameters = self._statement(self._cursor.values(count))
        self.record = replace(self.record, pending=self._cursor.position_after(count))
        self._began = time.monotonic()
        self._db._channel.choose_key = self._announce
        try:
            # Outside of BEGIN, this takes the turn only if another writer has it. So a kill rarely holds others up.
            self._db.executemany(sql, parameters)
        finally:
            self._db._channel.choose_key = None
        return time.monotonic() - self._began

    def _statement(self, values: list[Value]) -> tuple[str, list[list[Value]]]:
        """Return an INSERT, and the sets of parameters with which it inserts all these values."""
        width = self._width
        if RawText in map(type, values):
            marks = list(map(placeholder, values))
            rows = [",".join(marks[start : start + width]) for start in range(0, len(values), width)]
            return f"{self._insert}({'),('.join(rows)})", [list(map(plain_value, values))]
        step = min(len(values), self._statement_rows * width)
        rows = [",".join("?" * width)] * (step // width)
        return f"{self._insert}({'),('.join(rows)})", [values[at : at + step] for at in range(0, len(values), step)]

    def _announce(self, command: Command) -> Conditional | None:
        """Record a command that may commit the batch, and return its key.

        A batch takes several commands if the first has to wait for the turn, or needs a trial. Each has its own reply.
        """
        if isinstance(command, Upload):
            return None
        began = time.monotonic()
        if isinstance(command, Execute) and command.turn:  # the time so far was that of other writers
            self._began = began
        self.record = replace(self.record, attempt=self.record.attempt + 1)
        self._records.write(self._name, self.record)
        # The write has shown what a round over the network and the disks takes. The batch needs up to two more, because
        # its reply may wait for a receipt. If these counted as work, distant members would get one row at a time.
        self._began += 3 * (time.monotonic() - began)
        return key_of(self.record.run, self.record.attempt)


def _with_remedy(error: sqlite3.Error) -> str:
    if error.sqlite_errorcode == apsw.SQLITE_CONSTRAINT_FOREIGNKEY:  # its own advice is for programs
        return (
            "FOREIGN KEY constraint failed; import its parent first, or run PRAGMA foreign_keys=OFF before .import if "
            "the parent comes later"
        )
    return f"{error}; correct or remove that row" if isinstance(error, sqlite3.IntegrityError) else str(error)


def _is_refused(error: sqlite3.Error) -> bool:
    """Whether SQLite has refused a batch, so that none of its rows is in."""
    return getattr(error, "sqlite_errorcode", apsw.SQLITE_BUSY) != apsw.SQLITE_BUSY
