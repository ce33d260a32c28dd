"""Keeps the pauses of Python's garbage collector short in a process with a large state.

A full collection visits every container and stops all threads meanwhile. So a thread collects often, and freezes the
survivors (`gc.freeze`) whenever they have become many. Later collections skip them.

A frozen object is still freed when its last reference goes, but not if it is part of a cycle. To bound this garbage,
all objects are thawed and collected when their number has doubled. That is the only long pause. Growth of a typed state
does not count towards it, because such a state unlinks what it removes. While such a state is restored, new objects
are frozen without a collection.
"""

import gc
import sys
import threading
import time
from collections.abc import Callable
from typing import Final, NoReturn

from octopii.program import RESTORING, count_items

POLL_SECONDS = 0.05
"""Seconds between two looks at the CPU time."""

WORK_SECONDS = 0.1
"""CPU time of the process between two collections. Collecting what it has created takes a fraction of that."""

FREEZE_SECONDS = 0.002
"""CPU time of a collection from which its survivors are frozen. So a steady process spends at most 2 % on these."""

GROWTH = 2
"""Factor by which the allocated blocks may grow between two collections of everything."""

BLOCKS_PER_ITEM = 16
"""Allocated blocks that a new item of a typed state accounts for: a record with about ten values."""

_THREAD_NAME: Final = "octopii-collector"


def limit_gc_pauses() -> None:
    """Keep garbage collections short from now on, however large the state is. `octopii serve` does this by itself.

    Call it before you start a node. It affects the whole process: a thread freezes long-lived objects with `gc.freeze`.
    Cycles among them are freed only when the number of objects has doubled, and not by `gc.collect()`. That collection
    is the only long pause that remains, and small typed records do not count towards it. Further calls do nothing.
    """
    # Without Python's own allocator there is no count of blocks, and so no bound for the garbage.
    if sys.getallocatedblocks() and all(thread.name != _THREAD_NAME for thread in threading.enumerate()):
        threading.Thread(target=Collector().run, name=_THREAD_NAME, daemon=True).start()


class Collector:
    """See the module's docstring. `timer` returns the CPU time of the calling thread."""

    def __init__(self, timer: Callable[[], float] = time.thread_time) -> None:
        self._timer = timer
        self._blocks, self._items = sys.getallocatedblocks(), count_items()  # at the last thaw or large restore
        self._has_seen_restore = False

    def run(self) -> NoReturn:
        """Collect whenever the process has worked for a while."""
        while True:
            self.collect()
            due = time.process_time() + WORK_SECONDS
            while time.process_time() < due:
                time.sleep(POLL_SECONDS)

    def collect(self) -> None:
        """Collect what is not frozen, or everything if that is due."""
        if RESTORING:  # nearly all new objects are alive, so a collection would only delay the restore
            self._has_seen_restore = True
            gc.freeze()
            return
        # Restored records may be of any width. The state must have grown, or repeated restores would hide all garbage.
        if self._has_seen_restore and count_items() > GROWTH * self._items:
            self._blocks, self._items = sys.getallocatedblocks(), count_items()
        self._has_seen_restore = False
        began = self._timer()
        gc.collect()
        if self._timer() - began < FREEZE_SECONDS:
            return
        items = count_items()
        allowed = GROWTH * self._blocks + BLOCKS_PER_ITEM * max(0, items - self._items)
        # A restore disables automatic collections, and its items count only when it has ended.
        if gc.isenabled() and sys.getallocatedblocks() > allowed:
            gc.unfreeze()
            gc.collect()
            self._blocks, self._items = sys.getallocatedblocks(), items
        gc.freeze()
