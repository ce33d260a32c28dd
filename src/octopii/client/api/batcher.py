"""Groups single commands that arrive together into batches; each caller gets its own result.

Throughput depends on the work per command. So a command is five list elements on its way to the node's thread, one
in the call, and one in the reply. Waiting commands of the same kind with the same timeout and sink become
one call of `ClientProtocol`, up to the limits of a batch.
"""

import asyncio
import concurrent.futures
import copy
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, TypeVar, cast

import msgspec

from octopii.client.api.calls import QUERY_KINDS, CallKind, ConcurrentRead, Conditional, MinVersion, StoreRead, Unrouted
from octopii.client.core.protocol import ClientProtocol
from octopii.errors import CallTimeout, DiskFull, MemoryFull, OctopiiError, TooLarge
from octopii.typed.call_marks import plain_size
from octopii.wire.requests import Consistency

T = TypeVar("T")


class ResultSink(Protocol):
    """Receives the results of commands and passes them to the callers."""

    def set_results(self, waiters: Sequence[object], results: Sequence[object]) -> None:
        """Set the result of each waiter."""
        ...

    def set_errors(self, waiters: Sequence[object], errors: Sequence[BaseException]) -> None:
        """Set the exception of each waiter."""
        ...


Command: TypeAlias = tuple[CallKind, float, ResultSink, bytes, object]
"""A command in the batcher: kind, timeout in seconds, sink of the result, bytes, and the waiter (usually a future).

A plain tuple, because one is created per command and nothing is cheaper to create.
"""

_FIELDS: Final = 5
_KINDS, _TIMEOUTS, _SINKS, _COMMANDS, _WAITERS = (slice(field, None, _FIELDS) for field in range(_FIELDS))

OnResult = Callable[[int, Callable[[object], None]], None]
"""Registers a callback for the result of a call: `expect(call_id, callback)`."""


class Batcher:
    """Turns waiting commands into calls. `push` is for any thread; other methods say so if they are."""

    def __init__(
        self,
        *,
        max_batch_commands: int,
        max_batch_bytes: int,
        max_pending: int,
        batch_calls: Callable[[bool], int] = lambda _are_queries: sys.maxsize,
    ) -> None:
        """`batch_calls` limits a batch by its cost; see `ClientProtocol.batch_calls`."""
        self._batch_calls = batch_calls
        self.inbox: Final[list[Any]] = []
        """The fields of the waiting commands, in one row. A slice gives one field of all of them, without a loop."""
        self._taking = threading.Lock()
        self._max_batch_commands = max_batch_commands
        self._max_batch_bytes = max_batch_bytes
        self._max_pending = max_pending
        self._pending = 0
        # Halves of batches that were refused as a whole, with their deadlines.
        self.split_batches: Final[deque[tuple[_Batch, CallKind, float]]] = deque()
        self.push: Final[Callable[[Command], None]] = self.inbox.extend

    def _take(self, count: int) -> list[Any]:
        """Remove up to `count` commands from the inbox, and return their fields."""
        with self._taking:
            taken = self.inbox[: count * _FIELDS] if count > 0 else []
            del self.inbox[: len(taken)]
        return taken

    def fail_all(self, error: OctopiiError) -> None:
        """Fail all waiting commands. May be called from any thread."""
        taken = self._take(self.count)
        for sink, waiter in zip(taken[_SINKS], taken[_WAITERS], strict=True):
            deliver_results(sink, [waiter], error)
        while self.split_batches:
            try:
                batch, _, _ = self.split_batches.popleft()
            except IndexError:
                return
            deliver_results(batch.sink, batch.waiters, error)

    @property
    def waiting(self) -> bool:
        """Whether commands are waiting and the limit on pending commands allows a call."""
        return bool(self.split_batches) or (bool(self.inbox) and self._pending < self._max_pending)

    @property
    def count(self) -> int:
        """Number of commands in the inbox."""
        return len(self.inbox) // _FIELDS

    def start(self, protocol: ClientProtocol, now: float, expect: OnResult, count: int = sys.maxsize) -> None:
        """Start calls for the first `count` waiting commands, up to the limit on pending commands."""
        while self.split_batches:
            batch, kind, deadline = self.split_batches.popleft()
            self._begin(protocol, batch, kind, deadline, expect)
        inbox = self.inbox
        while inbox and (taken := self._take(min(count, self._max_batch_commands, self._max_pending - self._pending))):
            count -= len(taken) // _FIELDS
            if len(taken) == _FIELDS:
                kind, timeout, sink, command, waiter = taken
                self._begin(protocol, _Batch(sink, [command], [waiter]), kind, now + timeout, expect)
                continue
            if not _all_equal(kinds := taken[_KINDS]):
                taken = _group_queries(taken)
                kinds = taken[_KINDS]
            timeouts, sinks = taken[_TIMEOUTS], taken[_SINKS]
            commands, waiters = taken[_COMMANDS], taken[_WAITERS]
            start = 0
            for end in self._cut_by_cost(self._batch_boundaries(kinds, timeouts, sinks, commands), kinds):
                batch = _Batch(sinks[start], commands[start:end], waiters[start:end])
                try:
                    self._begin(protocol, batch, kinds[start], now + timeouts[start], expect)
                except BaseException:
                    inbox[:0] = taken[end * _FIELDS :]  # one bad command must not block the commands behind it
                    raise
                start = end

    def _batch_boundaries(
        self,
        kinds: Sequence[CallKind],
        timeouts: Sequence[float],
        sinks: Sequence[ResultSink],
        commands: Sequence[bytes],
    ) -> list[int]:
        """Return where to split the commands: a batch has one kind, timeout and sink, and at most the bytes allowed."""
        if (
            _all_equal(kinds)
            and _all_equal(timeouts)
            and _all_equal(sinks)
            and sum(map(len, commands)) <= self._max_batch_bytes
        ):
            return [len(commands)]
        cuts: list[int] = []
        size, batch_key = 0, (kinds[0], timeouts[0], sinks[0])
        for at, (command, *rest) in enumerate(zip(commands, kinds, timeouts, sinks, strict=True)):
            size += len(command)
            if at and (size > self._max_batch_bytes or tuple(rest) != batch_key):
                cuts.append(at)
                size, batch_key = len(command), (kinds[at], timeouts[at], sinks[at])
        return [*cuts, len(commands)]

    def _cut_by_cost(self, ends: list[int], kinds: Sequence[CallKind]) -> list[int]:
        """Add boundaries within the batches that would occupy the user's state machine for too long."""
        cuts = [0]
        for end in ends:
            kind = kinds[end - 1]
            if not (isinstance(kind, StoreRead) or (isinstance(kind, MinVersion) and kind.for_store)):
                calls = self._batch_calls(isinstance(kind, Consistency))
                cuts += range(cuts[-1] + calls, end, calls)
            cuts.append(end)
        return cuts[1:]

    def _begin(
        self, protocol: ClientProtocol, batch: "_Batch", kind: CallKind, deadline: float, expect: OnResult
    ) -> None:
        try:
            commands, waiters = batch.commands, batch.waiters
            if kind is None:
                call_id = protocol.propose(commands, deadline=deadline, waiters=waiters)
            elif isinstance(kind, MinVersion):
                call_id = protocol.propose(
                    commands,
                    deadline=deadline,
                    min_version=kind.version,
                    for_store=kind.for_store,
                    waiters=waiters,
                    headers=kind.headers,
                )
            elif isinstance(kind, Conditional):
                call_id = protocol.propose(
                    commands,
                    deadline=deadline,
                    min_version=kind.version,
                    for_store=kind.for_store,
                    conditions=kind.conditions,
                    waiters=waiters,
                    headers=kind.headers,
                )
            elif isinstance(kind, StoreRead):
                call_id = protocol.query(
                    commands, consistency=kind.consistency, deadline=deadline, for_store=True, is_limited=False
                )
            elif type(kind) is ConcurrentRead:
                call_id = protocol.query(
                    commands, consistency=kind.consistency, deadline=deadline, is_limited=False, waiters=waiters
                )
            else:
                assert not isinstance(kind, Unrouted)
                call_id = protocol.query(commands, consistency=kind, deadline=deadline, is_limited=False)
        except OctopiiError as error:
            deliver_results(batch.sink, batch.waiters, error)
            return
        except BaseException as error:
            batch.sink.set_errors(batch.waiters, [error] * len(batch.waiters))
            raise
        count = len(waiters)
        self._pending += count

        def finished(result: object) -> None:
            self._pending -= count
            if type(result) is list:
                batch.sink.set_results(waiters, result)
            elif isinstance(result, TooLarge) and len(waiters) > 1:
                if max(map(len, commands)) <= result.limit:  # otherwise one command alone was over the limit
                    self._max_batch_bytes = min(self._max_batch_bytes, result.limit)
                self._split_batch(batch, kind, deadline)
            elif isinstance(result, MemoryFull | DiskFull) and result.has_cleanup and len(waiters) > 1:
                self._split_batch(batch, kind, deadline)
            else:
                deliver_results(batch.sink, batch.waiters, result)

        expect(call_id, finished)

    def _split_batch(self, batch: "_Batch", kind: CallKind, deadline: float) -> None:
        """Retry a refused batch in halves, so that a command only fails if it is refused by itself.

        The callers sent single commands: they do not know of the batch and must not get its error.
        """
        half = len(batch.commands) // 2
        for part in (slice(half), slice(half, None)):
            self.split_batches.append((_Batch(batch.sink, batch.commands[part], batch.waiters[part]), kind, deadline))


class _Batch(msgspec.Struct, frozen=True):
    """Commands that are sent as one call, and the waiter of each."""

    sink: ResultSink
    commands: list[bytes]
    waiters: list[Any]


def _group_queries(fields: list[Any]) -> list[Any]:
    """Reorder commands so that queries of one kind are together, after the proposals, which keep their order.

    A query is not ordered with the proposals that are in flight with it in any case: it does not wait for the log.
    """
    proposals: list[Any] = []
    queries: dict[CallKind, list[Any]] = {}
    for at in range(0, len(fields), _FIELDS):
        kind = fields[at]
        group = queries.setdefault(kind, []) if isinstance(kind, QUERY_KINDS) else proposals
        group += fields[at : at + _FIELDS]
    for group in queries.values():
        proposals += group
    return proposals


def _all_equal(column: Sequence[object]) -> bool:
    return column.count(column[0]) == len(column)


def deliver_results(sink: ResultSink, waiters: Sequence[object], result: object) -> None:
    """Give each waiter its element of a list of results, or a copy of the exception that they all share."""
    if isinstance(result, list):
        sink.set_results(waiters, result)
    else:
        assert isinstance(result, BaseException)
        sink.set_errors(waiters, [_copy_exception(result) for _ in waiters])


def _copy_exception(error: BaseException) -> BaseException:
    """Copy an exception, so that each caller raises its own instance and tracebacks do not mix."""
    copied = copy.copy(error)
    copied.__cause__ = error.__cause__
    return copied


def check_command_size(command: bytes, limit: int) -> None:
    """Raise `TooLarge` for a command that no node accepts, before it is batched with others."""
    if len(command) > limit and (size := plain_size(command)) > limit:
        raise TooLarge(
            f"a command of {size} bytes is over max_command_bytes = {limit}; send the data in parts (see docs/data.md)",
            size=size,
            limit=limit,
        )


def set_results(futures: Sequence[Any], results: Sequence[object]) -> None:
    """Set the results of futures of the current event loop; skip the futures that were cancelled."""
    for future, result in zip(futures, results, strict=True):
        try:
            future.set_result(result)
        except asyncio.InvalidStateError:
            pass


def set_errors(futures: Sequence[Any], errors: Sequence[BaseException]) -> None:
    """Set the exceptions of futures of the current event loop; skip the futures that were cancelled."""
    for future, error in zip(futures, errors, strict=True):
        if not future.done():
            future.set_exception(error)


def set_result(sink: ResultSink, waiter: object, result: object) -> None:
    """Set the result or the exception of one waiter."""
    if isinstance(result, BaseException):
        sink.set_errors([waiter], [result])
    else:
        sink.set_results([waiter], [result])


class EventLoopSink:
    """Passes results to the futures of one event loop, many per wake-up."""

    # Both references are weak: a sink's pending results refer to futures, and futures refer to their loop.
    _sinks: "weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[EventLoopSink]]" = (
        weakref.WeakKeyDictionary()
    )
    _lock = threading.Lock()

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = weakref.ref(loop)
        self._callbacks: deque[Callable[[], None]] = deque()
        self._due = False

    @classmethod
    def for_loop(cls, loop: asyncio.AbstractEventLoop) -> "EventLoopSink":
        """Return the sink of a loop; there is one per loop."""
        with cls._lock:
            known = cls._sinks.get(loop)
            sink = known() if known is not None else None
            if sink is None:
                sink = cls(loop)
                cls._sinks[loop] = weakref.ref(sink)
            return sink

    def set_results(self, waiters: Sequence[object], results: Sequence[object]) -> None:
        """Resolve the futures on their loop soon."""
        self._soon(partial(set_results, waiters, results))

    def set_errors(self, waiters: Sequence[object], errors: Sequence[BaseException]) -> None:
        """Fail the futures on their loop soon."""
        self._soon(partial(set_errors, waiters, errors))

    def _soon(self, callback: Callable[[], None]) -> None:
        loop = self._loop()
        if loop is None or loop.is_closed():
            self._callbacks.clear()  # no coroutine can be waiting on a closed loop
            return
        self._callbacks.append(callback)
        if not self._due:
            self._due = True
            try:
                loop.call_soon_threadsafe(self._flush)
            except RuntimeError:  # the loop was closed after the check above
                self._callbacks.clear()

    def _flush(self) -> None:
        self._due = False
        while self._callbacks:
            self._callbacks.popleft()()


class ThreadSink:
    """Passes results to the futures of plain threads."""

    def set_results(self, waiters: Sequence[object], results: Sequence[object]) -> None:
        """Resolve the futures."""
        for future, result in zip(cast("Sequence[_ThreadFuture]", waiters), results, strict=True):
            if future.set_running_or_notify_cancel():
                future.set_result(result)

    def set_errors(self, waiters: Sequence[object], errors: Sequence[BaseException]) -> None:
        """Fail the futures."""
        for future, error in zip(cast("Sequence[_ThreadFuture]", waiters), errors, strict=True):
            if future.set_running_or_notify_cancel():
                future.set_exception(error)


_ThreadFuture = concurrent.futures.Future[object]


def wait_for_result(
    future: "concurrent.futures.Future[T]",
    seconds: float,
    *,
    grace: float,
    where: str,
    find_deadline: Callable[[], float | None] | None = None,
) -> T:
    """Block until a call in another thread has its result.

    That thread ends the call at its deadline. `CallTimeout` after `grace` more seconds means that the thread hangs.
    If the deadline can move, the wait begins again for as long as `find_deadline` shows that it has moved.
    """
    known: float | None = 0.0
    while True:
        try:
            return future.result(min(max(0.0, seconds) + grace, threading.TIMEOUT_MAX))
        except concurrent.futures.TimeoutError:
            if future.done():
                break  # with the call's own `CallTimeout`, which is also a `TimeoutError`, or just in time
            if find_deadline is None or (deadline := find_deadline()) == known:
                future.cancel()
                raise CallTimeout(f"{where} did not respond within {seconds:g} s") from None
            known = deadline
        except BaseException:  # for example KeyboardInterrupt: a call that was not sent yet is dropped
            future.cancel()
            raise
    return future.result(0)
