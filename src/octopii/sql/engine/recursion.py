"""Bounds a recursion of triggers. Each level keeps two copies of its row, so a mistake could exhaust the memory."""

from collections.abc import Iterator
from contextlib import contextmanager

import apsw

from octopii.sql.engine.watch import Watch

MAX_RECURSION_DEPTH = 100
"""Maximum depth of triggers with `recursive_triggers`, instead of SQLite's 1,000."""

MAX_RECURSION_BYTES = 100 << 20
"""Maximum bytes of the rows at all levels, from `SQL_GUARDS_VERSION` on. Rows below 1 MiB reach the full depth."""

MAX_TRIAL_GROWTH_BYTES = 400 << 20
"""Maximum growth of SQLite's memory during such a statement of a trial.

This covers the rows that SQLite does not report, such as those of a BEFORE trigger. It differs between hosts, so it
interrupts the trial and is no result.
"""

_REMEDY = "keep the trigger from firing itself, or turn PRAGMA recursive_triggers off"


class Recursion:
    """Watches one statement that has `recursive_triggers`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._row_bytes: dict[int, int] = {}  # by depth
        self.explanation: str = ""
        """What to add to the error of the statement."""

    @contextmanager
    def running(self, watch: Watch | None) -> Iterator[None]:
        """Surround the statement. A trial has a `watch`."""
        limit = apsw.memory_used() + MAX_TRIAL_GROWTH_BYTES

        def on_trigger(_event: object) -> None:
            if watch is not None and apsw.memory_used() > limit:
                watch.stop(f"a recursion of triggers holds more than {MAX_TRIAL_GROWTH_BYTES:,} bytes; {_REMEDY}")

        if watch is not None:
            self._connection.trace_v2(apsw.SQLITE_TRACE_STMT, on_trigger)
        try:
            yield
        finally:
            self._connection.trace_v2(0, None)
            self._connection.limit(apsw.SQLITE_LIMIT_TRIGGER_DEPTH, MAX_RECURSION_DEPTH)

    def on_large_row(self, size: int, depth: int) -> None:
        """Let the recursion go no deeper if it holds too much. The statement then fails as at SQLite's own limit."""
        self._row_bytes[depth] = size
        if sum(held for level, held in self._row_bytes.items() if level <= depth) > MAX_RECURSION_BYTES:
            self._connection.limit(apsw.SQLITE_LIMIT_TRIGGER_DEPTH, depth)
            self.explanation = f": its rows exceed {MAX_RECURSION_BYTES:,} bytes (MAX_RECURSION_BYTES); {_REMEDY}"
