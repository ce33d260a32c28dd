"""Threads that go on after their `asyncio.to_thread` was cancelled. A lock must not be released beside them.

asyncio does not say when such a thread ends. But it runs in a context of its own, which nobody else can enter
meanwhile, and which is found in the frame of `to_thread`.
"""

import asyncio
import inspect
import traceback
from contextvars import Context
from types import FrameType
from typing import Any, Final

from octopii.client.api.closing import POLL_SECONDS
from octopii.client.api.leases import LeaseHandle
from octopii.log_text import get_logger

logger: Final = get_logger("octopii.client")


class LeftThreads:
    """The threads that one piece of async code has left."""

    def __init__(self) -> None:
        self._contexts: list[Context] = []

    @property
    def are_running(self) -> bool:
        """Whether one of them has not returned yet."""
        try:
            for context in self._contexts:
                context.run(int)
        except RuntimeError:
            return True
        return False

    def add_awaited_by(self, task: "asyncio.Task[None]") -> None:
        """Add the threads that a task waits for, also through the tasks that are cancelled with it, before it is."""
        futures: list[Any] = [task]
        seen = set()
        while futures:
            if (future := futures.pop()) is None or future in seen:
                continue
            seen.add(future)
            futures += [getattr(future, "_fut_waiter", None), *getattr(future, "_children", ())]  # of a task; of gather
            coroutine: Any = future.get_coro() if isinstance(future, asyncio.Task) else None
            while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
                self._add(coroutine.cr_frame)
                futures += _inner_tasks(coroutine.cr_frame)
                coroutine = coroutine.cr_await

    def add_left_by(self, error: BaseException | None) -> None:
        """Add the threads whose calls were ended by an exception, or by one that has led to it."""
        while error is not None:
            for frame, _ in traceback.walk_tb(error.__traceback__):
                self._add(frame)
                for task in _inner_tasks(frame):
                    self._add_cancelled(task)
            error = error.__context__

    def _add_cancelled(self, task: "asyncio.Task[Any]") -> None:
        try:
            if task.cancelled():
                task.result()
        except asyncio.CancelledError as error:
            for frame, _ in traceback.walk_tb(error.__traceback__):
                self._add(frame)

    def _add(self, frame: FrameType) -> None:
        if frame.f_code is asyncio.to_thread.__code__:
            self._contexts += [each for each in frame.f_locals.values() if isinstance(each, Context)]


def _inner_tasks(frame: FrameType) -> list[Any]:
    """Return the tasks of a `wait_for`, which has one before Python 3.12, and of the task groups in a frame."""
    values = frame.f_locals.values()
    if frame.f_code is asyncio.wait_for.__code__:
        return [each for each in values if isinstance(each, asyncio.Task)]
    groups = [each for each in values if issubclass(type(each), asyncio.TaskGroup)]  # isinstance wakes lazy proxies
    return [task for group in groups for task in getattr(group, "_tasks", ())]


class LateRelease:
    """Ends the lease of a lock when the threads of its block have returned. Closing treats it like a leader."""

    def __init__(self, lease: LeaseHandle, threads: LeftThreads) -> None:
        self._lease, self._threads = lease, threads
        self.subject: Final = lease._subject
        logger.warning("%s is kept until the thread of a cancelled asyncio.to_thread has returned", self.subject)
        lease._calls._lock_users.leading.add(self)
        self._poll()

    @property
    def is_idle(self) -> bool:
        """Whether the threads have returned."""
        return not self._threads.are_running

    def stop(self) -> None:
        """Do nothing: `check` raises already."""

    def _withdraw(self) -> int:
        return self._lease._withdraw()

    def _poll(self) -> None:
        if self.is_idle:
            self._lease.end_soon()
        elif not self._lease.is_lost:
            asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)
            return
        self._lease._calls._lock_users.leading.discard(self)
