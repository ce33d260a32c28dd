"""Stops the statements of a query, also from another thread. Those of a command are never stopped."""

import threading
from collections.abc import Callable, Iterable

from octopii.machine_api.background import QueryInterrupted
from octopii.sql.messages import Statement
from octopii.sql.pages import ResultFiles, drop_frames


class Watch:
    """Watches one run of a query, whose client gets the rows of the statement `last`.

    `Database` calls the first group of methods. Once `is_stopped` is set, whatever it returns or raises means nothing.
    """

    def __init__(self, results: ResultFiles, last: Statement | None) -> None:
        self._results = results
        self._last = last
        self._lock = threading.Lock()  # keeps an interrupt from reaching what the connection runs later
        self._interrupt: Callable[[], None] | None = None
        self.statement: Statement | None = None
        """The one that runs."""
        self.has_deadline: bool = False
        """Whether somebody is going to stop the query in time, so that its steps need no limit."""
        self.is_stopped: bool = False
        self.reason: str = ""
        """Why the query fails; empty if it was stopped to run again elsewhere."""
        self.has_interrupted: bool = False
        """Whether the connection got an interrupt, which may still hit its ROLLBACK. It has to be replaced then."""

    def begin(self, statement: Statement, interrupt: Callable[[], None]) -> bool:
        """Return whether a statement may run. `interrupt` is that of its connection."""
        self.statement, self._interrupt = statement, interrupt
        return not self.is_stopped

    def end(self) -> None:
        """The statement has ended."""
        with self._lock:
            self.statement = self._interrupt = None

    def on_steps(self) -> bool:
        """The statement has taken `STEPS_PER_CHECK` more steps. Return whether it has to stop."""
        return self.is_stopped

    def create_file(self, frames: Iterable[bytes]) -> str:
        """Keep a large result if the client is going to read it, and return its name."""
        return self._results.create(frames) if self.statement is self._last else drop_frames(frames)

    def interruption(self) -> QueryInterrupted:
        """Return what a stopped query raises."""
        return QueryInterrupted(f"the query was interrupted: {self.reason}", ends_work=False)

    def stop(self, reason: str = "") -> None:
        """Stop the query. Any thread may call this, also before the query has begun or after it has ended."""
        with self._lock:
            self.reason, self.is_stopped = reason or self.reason, True
            if self._interrupt is not None:  # counting a table, for example, is a single step
                self.has_interrupted = True
                self._interrupt()
