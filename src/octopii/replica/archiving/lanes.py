"""Runs the tasks of an archive: one of each kind at a time, with a growing pause after failures."""

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from octopii.replica.core.local_node import LocalClock
from octopii.replica.disk.tasks import RunTask

T = TypeVar("T")

FIRST_RETRY_SECONDS = 0.5
"""Seconds to wait after a failure. Doubles with each further one, up to the lane's maximum."""


class Lane:
    """One kind of task."""

    def __init__(self, clock: LocalClock, run: RunTask, on_done: Callable[[], None], *, max_pause: float) -> None:
        self._clock, self._run, self._on_done, self._max_pause = clock, run, on_done, max_pause
        self._pause = self._retry_at = 0.0
        self.is_running: bool = False
        self.error: Exception | None = None
        """Why the last task has failed."""

    @property
    def is_free(self) -> bool:
        """Whether a task may start."""
        return not self.is_running and self._clock.now >= self._retry_at

    def start(self, task: Callable[[], T], on_success: Callable[[T], None]) -> None:
        """Start a task."""
        self.is_running = True
        self._run(task, partial(self._finish, on_success))

    def _finish(self, on_success: Callable[[T], None], result: T | Exception) -> None:
        self.is_running = False
        if isinstance(result, Exception):
            self.error = result
            self._pause = min(2 * self._pause or FIRST_RETRY_SECONDS, self._max_pause)
            self._retry_at = self._clock.now + self._pause
        else:
            self.reset()
            on_success(result)
        self._on_done()

    def hurry(self) -> None:
        """Pause only briefly after a failure, from now on."""
        self._max_pause = FIRST_RETRY_SECONDS
        self._retry_at = min(self._retry_at, self._clock.now + FIRST_RETRY_SECONDS)

    def reset(self) -> None:
        """Forget earlier failures."""
        self.error, self._pause, self._retry_at = None, 0.0, 0.0
