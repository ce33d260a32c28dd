"""The threads and futures of blocking calls, also in a program that gevent has patched.

There, a `threading.Thread` is a greenlet, and an event loop in it would stop all others. So the client's loop gets a
native thread, and everything that it passes to the program goes through the hub of the greenlet that asked for it.
"""

import _thread
import asyncio
import concurrent.futures
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any, Final, TypeVar, cast

from octopii.base.exit import call_at_exit
from octopii.base.fork import call_after_fork
from octopii.base.native import start_daemon, unpatched, uses_gevent
from octopii.interpreter import current_stack, module_name

# uvloop does not exist for Windows. It imports `ThreadPoolExecutor`, which Python refuses after the main thread's end.
_USES_UVLOOP: Final = sys.platform != "win32" and threading.main_thread().is_alive()
if _USES_UVLOOP:
    import uvloop

T = TypeVar("T")

EXIT_WAIT_SECONDS = 0.5
"""Maximum seconds that the exit of a program waits for event loops that are still running."""

EXIT_POLL_SECONDS = 0.001
"""Pause between two iterations of such a loop from then on."""

_LOOPS: Final["weakref.WeakValueDictionary[int, asyncio.AbstractEventLoop]"] = weakref.WeakValueDictionary()
call_after_fork(_LOOPS.clear)
_is_exiting = False


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop for a thread of Octopii's own."""
    loop = uvloop.new_event_loop() if _USES_UVLOOP else asyncio.new_event_loop()
    _LOOPS[id(loop)] = loop
    if _is_exiting:
        loop.call_soon(_poll, loop, _held_native_lock())
    return loop


def _poll_running_loops() -> None:
    """Let the loops that nobody has closed wait in Python, where the interpreter can stop their threads when it ends.

    A thread that waits inside uvloop would crash the process if an event arrived after that end. The loops cannot be
    closed here, because later `atexit` functions and daemon threads may still need them.
    """
    global _is_exiting
    _is_exiting = True

    def begin(loop: asyncio.AbstractEventLoop, begun: _thread.LockType) -> None:
        begun.release()
        _poll(loop, _held_native_lock())

    deadline = time.monotonic() + EXIT_WAIT_SECONDS
    for reference in _LOOPS.valuerefs():
        if (loop := reference()) is not None and loop.is_running():
            with suppress(RuntimeError):  # it has just been closed
                loop.call_soon_threadsafe(begin, loop, begun := _held_native_lock())
                begun.acquire(timeout=max(0.0, deadline - time.monotonic()))


call_at_exit(_poll_running_loops)


def _poll(loop: asyncio.AbstractEventLoop, pause: _thread.LockType) -> None:
    pause.acquire(timeout=EXIT_POLL_SECONDS)  # it is never free; gevent replaces `time.sleep`
    loop.call_soon(_poll, loop, pause)


def _held_native_lock() -> _thread.LockType:
    """Return an acquired lock that blocks a whole thread, even with gevent."""
    lock: _thread.LockType = unpatched("_thread", "allocate_lock")()
    lock.acquire()
    return lock


def start_native_thread(run: Callable[[Callable[[T], None]], None], name: str) -> T:
    """Run `run(ready)` on a thread of the system. Return what it passes to `ready`, or raise what it raises before.

    No other greenlet runs meanwhile, so the caller may hold a lock from before gevent's patches.
    """
    started = _held_native_lock()
    values, errors = list[T](), list[BaseException]()

    def ready(value: T) -> None:
        values.append(value)
        started.release()

    def main() -> None:
        try:
            run(ready)
        except BaseException as error:
            if values:
                raise
            errors.append(error)  # for example, there was no free file descriptor
            started.release()

    try:
        start_daemon(main, name)
    except RuntimeError as error:
        if not threading.main_thread().is_alive() or (3, 12) <= sys.version_info < (3, 12, 3):
            raise RuntimeError(
                f"{error}: a BlockingClient starts a thread at its first call, which Python 3.12.0 to 3.12.2 refuse "
                "at exit; upgrade Python, or make a call with this client before the main thread ends"
            ) from error
        raise
    started.acquire()
    if errors:
        raise errors[0]
    return values[0]


def start_thread(function: Callable[[], object]) -> None:
    """Run code of the user on a new thread, which does not keep the process alive."""
    try:
        threading.Thread(target=function, name="octopii-callback", daemon=True).start()
    except RuntimeError:  # the interpreter is exiting, or has no more threads
        function()


def thread_starter() -> Callable[[Callable[[], object]], None]:
    """Return a `start_thread` that the client's thread can call for the present thread."""
    if not uses_gevent():
        return start_thread
    gevent = import_module("gevent")
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


def executor_work() -> FrameType | None:
    """On a thread of a `ThreadPoolExecutor`, return the frame that stands for its present piece of work."""
    return next((frame for frame in current_stack() if module_name(frame) == "concurrent.futures.thread"), None)


class ThreadFuture:
    """The part of `concurrent.futures.Future` that a call needs, for one waiter. A plain lock costs far less."""

    __slots__ = ("_error", "_is_cancelled", "_is_done", "_pending", "_result")

    def __init__(self) -> None:
        self._pending = _thread.allocate_lock()
        self._pending.acquire()
        self._is_done = self._is_cancelled = False
        self._result: object = None
        self._error: BaseException | None = None

    def result(self, timeout: float) -> object:
        """Wait for the result. Raises its exception, or `TimeoutError`."""
        if not self._is_done and not self._pending.acquire(True, timeout) and not self._is_done:
            raise TimeoutError
        if self._error is not None:
            raise self._error
        return self._result

    def done(self) -> bool:
        """Whether the result has arrived."""
        return self._is_done

    def cancel(self) -> None:
        """Note that nobody waits any more."""
        self._is_cancelled = not self._is_done

    def cancelled(self) -> bool:
        """Whether nobody waits any more."""
        return self._is_cancelled

    def set_running_or_notify_cancel(self) -> bool:
        """Whether the result is still wanted."""
        return not self._is_cancelled

    def set_result(self, result: object) -> None:
        """Wake the waiter with a result."""
        self._result, self._is_done = result, True
        self._pending.release()

    def set_exception(self, error: BaseException) -> None:
        """Wake the waiter with an exception."""
        self._error = error
        self.set_result(None)


class GreenletFuture:
    """The part of `concurrent.futures.Future` that a call needs: a native thread sets it, and a greenlet waits."""

    def __init__(self) -> None:
        self._call_in_hub = import_module("gevent").get_hub().loop.run_callback_threadsafe
        self._result = import_module("gevent.event").AsyncResult()
        self._is_cancelled = False

    def result(self, timeout: float) -> object:
        """Wait for the result. Raises its exception, or `TimeoutError`."""
        self._result.wait(timeout)
        if not self.done():
            raise TimeoutError
        return self._result.get()

    def done(self) -> bool:
        """Whether the result has arrived."""
        return bool(self._result.ready())

    def cancel(self) -> None:
        """Note that nobody waits any more."""
        self._is_cancelled = not self.done()

    def cancelled(self) -> bool:
        """Whether nobody waits any more."""
        return self._is_cancelled

    def set_running_or_notify_cancel(self) -> bool:
        """Whether the result is still wanted."""
        return not self._is_cancelled

    def set_result(self, result: object) -> None:
        """Wake the greenlet with a result."""
        self._call_in_hub(self._result.set, result)

    def set_exception(self, error: BaseException) -> None:
        """Wake the greenlet with an exception."""
        self._call_in_hub(self._result.set_exception, error)


def new_future() -> "concurrent.futures.Future[Any]":
    """Return a future that the client's thread sets, and the present thread waits for."""
    return cast("concurrent.futures.Future[Any]", GreenletFuture() if uses_gevent() else ThreadFuture())
