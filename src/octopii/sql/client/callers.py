"""The threads or tasks that use one connection, and what has become of the writes of each.

Several callers can mean two things. Request handlers that share a connection each expect their own commit to cover
their own writes. But `asyncio.to_thread`, `gather`, and `wait_for` before Python 3.12 spread one transaction over
several callers, and then it means nothing who calls. `tells_apart` says which of the two is known to be the case.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from enum import Flag, auto
from typing import Final
from weakref import WeakKeyDictionary, ref

from octopii.sql.client.open_transaction import OpenTransaction

_LAST_TASK: Final = ContextVar["ref[asyncio.Task[object]] | None"]("octopii_sql_task", default=None)
"""The task that has run a statement in this context. The tasks that it starts inherit it."""


class Fate(Flag):
    """What has happened to a caller's writes since its last commit or rollback."""

    NONE = 0
    STORED = auto()
    """Some of them are committed, or may be."""
    DROPPED = auto()
    """Some of them are dropped, or may be. Its commit raises."""
    REPORTED = auto()
    """Its commit has raised, so its next statement begins anew."""
    SUSPECTED = auto()
    """Some of them are dropped, but the program may know that. Its commit warns."""


class Callers:
    """The fate of each caller. A thread or task that has ended is forgotten."""

    def __init__(self, find_current: Callable[[], object]) -> None:
        self.is_concurrent: bool = False
        """Whether a commit has ever waited for a write or another commit, which no single transaction would do."""
        self.is_pooled: bool = False
        """Whether a pool lends the connection to one user at a time. A thread may come back as another user."""
        self.is_stand_in: bool = False
        """Whether the program takes the connection for one of `sqlite3`."""
        self._find_current = find_current
        self._fates = WeakKeyDictionary[object, Fate]()

    @property
    def current(self) -> object:
        """The thread or task that makes this call."""
        return self if self.is_pooled and not self.is_concurrent else self._find_current()

    @property
    def fate(self) -> Fate:
        """That of the current caller."""
        return self._fates.get(self.current, Fate.NONE)

    @property
    def is_known(self) -> bool:
        """Whether the current caller has ever run a statement."""
        return self.current in self._fates

    @property
    def is_task(self) -> bool:
        """Whether the current caller is a task."""
        return isinstance(self.current, asyncio.Task)

    @property
    def may_hide_tasks(self) -> bool:
        """Whether the current caller may be the one thread on which aiosqlite runs the calls of all tasks."""
        return self.is_stand_in and not self.is_pooled and self.current is not threading.main_thread()

    def on_statement(self) -> None:
        """The current caller runs a statement."""
        caller = self.current
        if isinstance(caller, asyncio.Task):
            _LAST_TASK.set(ref(caller))
        if Fate.REPORTED in self._fates.setdefault(caller, Fate.NONE):
            self.settle()

    def settle(self) -> None:
        """The current caller knows what has become of its writes."""
        if self.is_known:
            self._fates[self.current] = Fate.NONE

    def settle_parent(self) -> None:
        """If a task does nothing but roll back, as that of `shield(db.rollback())`, its parent has asked for that."""
        reference = _LAST_TASK.get()
        parent = None if reference is None else reference()
        if parent in self._fates and self.is_task and not (self.is_known or self.is_concurrent):
            self._fates[parent] = Fate.NONE

    def mark(self, callers: Iterable[object], fate: Fate) -> None:
        """Add to the fate of these callers."""
        for caller in callers:
            self._fates[caller] = self._fates.get(caller, Fate.NONE) | fate

    def on_stored(self, transaction: OpenTransaction | None) -> None:
        """The current caller has committed a transaction, and with it the writes of the others."""
        tells_apart = self.tells_apart(transaction)
        for writer in self.writers(transaction):
            if tells_apart or Fate.DROPPED in self._fates.get(writer, Fate.NONE):
                self.mark([writer], Fate.STORED)

    def assume_retry(self) -> None:
        """The dropped writes seem to have been repeated, so let their callers only get a warning."""
        for caller, fate in list(self._fates.items()):
            if Fate.DROPPED in fate:
                self._fates[caller] = Fate.SUSPECTED

    def forget(self) -> None:
        """Forget all callers."""
        self._fates.clear()

    # Threads whose calls have never overlapped could all belong to one transaction, and so could a caller that rolls
    # back without having run a statement. A commit can then succeed although writes of its caller were dropped, or
    # raise for writes that another caller has committed.
    def tells_apart(self, transaction: OpenTransaction | None) -> bool:
        """Whether the current caller speaks only for its own writes, and other callers will end theirs."""
        if self.is_concurrent:
            return True
        if not (self.is_known and self.is_task):
            return False
        return transaction is None or not transaction.writes or bool(self.writers(transaction))

    def writers(self, transaction: OpenTransaction | None) -> set[object]:
        """Return the callers that have written in a transaction, without the tasks that have ended."""
        writers = () if transaction is None else transaction.writers
        return {each for each in writers if not (isinstance(each, asyncio.Task) and each.done())}

    def may_miss_writers(self, transaction: OpenTransaction) -> bool:
        """Whether somebody else than its known writers may expect the writes of a transaction to be stored."""
        if self.is_concurrent and not self.is_task:
            return True  # the threads of a pool work for changing tasks
        return len(self.writers(transaction)) < transaction.writer_count  # a task that has ended may have had a parent
