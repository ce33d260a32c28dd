"""Runs the threads of a log one at a time, in an order that a seed determines, so that a race can be replayed.

A thread keeps its turn until it uses a lock of the log, or calls `pause`. The thread of the test hands out the turns.
"""

import _thread
import random
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

_MAX_TURNS = 100_000  # a program that needs more turns hangs


class Turns:
    """Gives turns to the threads that it has started."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.threads: list[threading.Lock] = []  # each thread that has not ended waits for its turn at one of these
        self.crashes: list[BaseException] = []  # what has escaped from the threads
        self._current: threading.Lock | None = None
        self._turn_ended = _taken_lock()
        self._count = 0

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Give `Walrus` these threads and their locks, and a clock that stands still."""
        threads = SimpleNamespace(start_new_thread=self.start, get_ident=_thread.get_ident)
        patch.setattr("octopii.walrus.walrus._thread", threads)
        patch.setattr("octopii.walrus.walrus.threading", SimpleNamespace(Lock=partial(TurnLock, self)))
        patch.setattr("octopii.walrus.walrus.time", SimpleNamespace(time=lambda: 1e9))

    def start(self, function: Callable[..., object], arguments: tuple[object, ...] = ()) -> None:
        """Start a thread, which waits for its first turn."""
        turn = _taken_lock()

        def run() -> None:
            turn.acquire()
            try:
                function(*arguments)
            except BaseException as error:  # noqa: BLE001  (`pause` raises it on the thread of the test)
                self.crashes.append(error)
            self.threads.remove(turn)
            self._turn_ended.release()

        self.threads.append(turn)
        _thread.start_new_thread(run, ())

    def pause(self) -> None:
        """End the turn of this thread. On the thread of the test, give one turn to another thread."""
        turn = self._current
        if turn is not None:
            self._turn_ended.release()
            turn.acquire()
            return
        self._count += 1
        assert self._count < _MAX_TURNS, "the program hangs"
        if self.threads:
            self._current = self.rng.choice(self.threads)
            self._current.release()
            self._turn_ended.acquire()
            self._current = None
        if self.crashes:
            raise AssertionError("a thread has crashed") from self.crashes[0]


class TurnLock:
    """A lock at which threads give up their turns. A timeout lasts for one pause."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._is_locked = False

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock, and return whether that has succeeded."""
        self._turns.pause()
        while self._is_locked and timeout < 0:
            self._turns.pause()
        was_free = not self._is_locked
        self._is_locked = True
        return was_free

    def release(self, *_exception: object) -> None:
        """Free the lock."""
        self._is_locked = False
        self._turns.pause()

    def locked(self) -> bool:
        """Return whether a thread holds the lock."""
        return self._is_locked

    __enter__ = acquire
    __exit__ = release


class TurnExecutor(ThreadPoolExecutor):
    """The executor of an event loop, whose calls take turns with the other threads."""

    def __init__(self, turns: Turns) -> None:
        super().__init__()
        self._turns = turns

    def submit(self, function, /, *arguments):
        """Run the function on a thread of its own, unless it is cancelled before its first turn."""
        future = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*arguments))
                except Exception as error:  # noqa: BLE001  (the future raises it)
                    future.set_exception(error)

        self._turns.start(run)
        return future


def _taken_lock() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock
