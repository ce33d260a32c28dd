"""Runs a state machine outside a node as a node does: on a thread of its own, with the same depth of the stack."""

import contextlib
import queue
from collections.abc import Callable
from typing import Any, Final, TypeVar

import msgspec

from octopii.node.workers import ABANDON_SECONDS, WorkThread
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import (
    ApplierWork,
    ApplyWork,
    CapturedSnapshot,
    SnapshotFailed,
    SnapshotWork,
    WorkResult,
)

T = TypeVar("T")

SIGNAL_POLL_SECONDS = 0.1
"""Seconds after which a waiting caller handles signals. A signal that another thread receives does not wake it."""


class ReplayThread(WorkThread):
    """Has the methods of an `Applier` that a replay needs. Each waits for the thread. Call `close` at the end."""

    def __init__(self, applier: Applier) -> None:
        self.state: Final = applier.state
        self._outcomes: queue.SimpleQueue[Any] = queue.SimpleQueue()  # results, and exceptions for the caller
        self._read: Callable[[CapturedSnapshot], object] | None = None
        self._is_busy = False  # it stays true if Ctrl-C ends the wait for a work item
        super().__init__(applier, name="octopii-replay", on_result=self._outcomes.put)

    def run(self, work: ApplierWork) -> WorkResult:
        """Run one work item. For a snapshot, use `read_snapshot`."""
        assert not isinstance(work, SnapshotWork)
        if isinstance(work, ApplyWork):
            work = msgspec.structs.replace(work, entries=list(work.entries))  # because `close` may empty the list
        result: WorkResult = self._wait_for(work)
        return result

    def read_snapshot(self, work: SnapshotWork, read: Callable[[CapturedSnapshot], T]) -> T | SnapshotFailed:
        """Capture the state, and call `read` on the thread, because the user's `snapshot` may be a generator."""
        self._read = read
        result: T | SnapshotFailed = self._wait_for(work)
        return result

    def close(self) -> None:
        """End the thread. If the user's code is still running, wait only briefly, because that may never end."""
        self.is_left_behind = True
        if isinstance(work := self.work, ApplyWork):
            work.entries.clear()  # the applier then stops after the entry that is running
        self._queue.put(None)
        self._thread.join(ABANDON_SECONDS if self._is_busy else None)

    def _wait_for(self, work: ApplierWork) -> Any:
        assert self._thread.is_alive()
        self._is_busy = True
        self._queue.put([work])
        while self._is_busy:
            with contextlib.suppress(queue.Empty):
                outcome = self._outcomes.get(timeout=SIGNAL_POLL_SECONDS)
                self._is_busy = False
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _write(self, view: CapturedSnapshot) -> None:
        assert self._read is not None
        self._outcomes.put(self._read(view))

    def _on_died(self, error: BaseException) -> None:
        self._outcomes.put(error)
