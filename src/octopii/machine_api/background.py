"""Background queries: a state machine begins a query on the apply thread, and lets another thread finish it.

    @background_queries
    def query(self, command):
        return result if is_quick(command) else Report(self._frozen_view(), command)      a `BackgroundQuery`

Only `begin_query` sees the `BackgroundQuery`. To everybody else `query` is a method that returns bytes: it finishes the
query itself. So a subclass or a wrapper that knows nothing of this gets the same results, on the apply thread.
"""

import functools
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from types import MethodType
from typing import Any, Final, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from octopii.state_machine import Clock, StateMachine

S = TypeVar("S", bound=StateMachine)


class QueryInterrupted(BaseException):
    """Raised inside a query that has run out of time. It is no `Exception`, so that the query does not catch it."""

    def __init__(self, text: str, *, ends_work: bool) -> None:
        super().__init__(text)
        self.ends_work = ends_work
        """Whether the later queries of the work item go back to the replica, because their caller may have left too."""


class BackgroundQuery(ABC):
    """The rest of a query. It runs at most once, while later commands are applied and snapshots are restored.

    It has to read one state: that in which it was created, or a later one.
    """

    method: str = ""
    """The name of the concurrent method that it runs, if it runs one. The replica sets this and `seconds`."""
    seconds: float = 0.0
    """For how long that method has run."""

    @abstractmethod
    def run(self, *, has_deadline: bool) -> bytes:
        """Return the result. Without `has_deadline`, nobody may ever interrupt it, so it has to limit itself."""

    @abstractmethod
    def interrupt(self, reason: str) -> None:
        """Make `run` raise `QueryInterrupted` soon. Any thread may call this, at any time; it must not block."""

    def holds_disk_space(self) -> bool:
        """Whether much space in the scratch directory is only freed when this query has ended. Like `interrupt`, any
        thread may call this while the query runs, and it must not block."""
        return False


class ConcurrentQuery(BackgroundQuery):
    """A call of the user's code, of which nothing has run yet. It goes to another thread even if it is observed."""

    has_read_time: bool = False
    """Whether `run` has read the replicated time."""

    @abstractmethod
    def run_here(self) -> bytes:
        """Return the result in place of `run`, on the apply thread, for a caller that cannot wait for another one."""


@dataclass
class LockWait(BackgroundQuery):
    """A query that needs a lock. Its node may run it again when the attempt with this lease holds the lock.

    The node is free to reply with `refusal` instead, at any time. The caller then has to wait for the lock itself.
    """

    kind: str
    name: str
    lease: int
    refusal: bytes

    def run(self, *, has_deadline: bool) -> bytes:
        """Refuse, because waiting would hold a thread."""
        return self.refusal

    def interrupt(self, reason: str) -> None:
        """There is nothing to stop."""


BeginQuery: TypeAlias = Callable[[bytes], bytes | BackgroundQuery]

_BEGINNINGS: Final[WeakKeyDictionary[Callable[..., bytes], Callable[..., Any]]] = WeakKeyDictionary()
"""By decorated method, the original. An attribute would be copied to every wrapper that `functools.wraps` makes."""


def background_queries(begin: Callable[[S, bytes], bytes | BackgroundQuery]) -> Callable[[S, bytes], bytes]:
    """Decorate a method `query` that may return a `BackgroundQuery`."""

    @functools.wraps(begin)
    def query(self: S, command: bytes) -> bytes:
        result = begin(self, command)
        return finish_query(result, self.clock) if isinstance(result, BackgroundQuery) else result

    _BEGINNINGS[query] = begin
    return query


def begin_query(state_machine: StateMachine) -> BeginQuery:
    """Return the method `query` of a state machine, in the form that may return a `BackgroundQuery`."""
    query = state_machine.query
    if isinstance(query, MethodType) and (begin := _BEGINNINGS.get(query.__func__)) is not None:
        return MethodType(begin, query.__self__)
    return query


def watch_query(clock: Clock, on_slow: Callable[[str], None] | None) -> None:
    """Have the node report on the query that runs on the apply thread; call it with None before that query returns.

    This is for queries that stay in C, where the node cannot interrupt them. While the query is slow, the node's thread
    calls `on_slow(overdue)` with the reason why it has to be interrupted, or "". A last call may come after the query
    has returned. Nothing is reported outside a replica's queries, for example in a `digest` that reads rows.
    """
    run = clock.octopii_environment.query_run
    if run is not None:
        run.on_slow = on_slow


def finish_query(query: BackgroundQuery, clock: Clock) -> bytes:
    """Run the rest of a query on the apply thread, until the deadline of the query that is running there."""
    if isinstance(query, ConcurrentQuery):
        return query.run_here()

    def on_slow(overdue: str) -> None:
        if overdue:
            query.interrupt(overdue)

    watch_query(clock, on_slow)
    try:
        return query.run(has_deadline=False)
    finally:
        watch_query(clock, None)
