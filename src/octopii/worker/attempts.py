"""One attempt at a job: runs its task, and turns what happens into an outcome.

An attempt that is stopped has no further outcome. Its coroutine is cancelled; its thread only learns of it from
`current_job().check()`. In both cases it counts as running until its code has ended.
"""

import asyncio
import contextvars
import inspect
import os
import queue
import random
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from octopii.interpreter import coroutine_frames, module_name, stack, thread_frame, traceback_after
from octopii.jobs.messages import (
    KEEP_FAILED_SECONDS,
    MAX_ERROR_CHARACTERS,
    MAX_TRACEBACK_CHARACTERS,
    ClaimedJob,
    Outcome,
)
from octopii.jobs.tasks import CURRENT_JOB, RunningJob, Task
from octopii.log_text import get_logger

logger: Final = get_logger("octopii.worker")

MAX_DOUBLINGS = 40
"""Doublings of a delay after which every `max_backoff` is reached."""


class Threads:
    """Threads for plain functions. Unlike those of an executor, they do not keep the process alive."""

    def __init__(self) -> None:
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._count = 0

    def run(self, function: Callable[[], None], busy: int) -> None:
        """Run a function at once, while at most `busy` others run."""
        if self._count <= busy:
            threading.Thread(target=self._serve, name="octopii-job", daemon=True).start()
            self._count += 1
        self._work.put(function)

    def _serve(self) -> None:
        while (function := self._work.get()) is not None:
            function()
            del function

    def close(self) -> None:
        """End each thread once it is idle."""
        for _ in range(self._count):
            self._work.put(None)
        self._count = 0


class Attempt:
    """Create it on the worker's loop. There, `on_outcome` is called at most once, and `on_end` once after that."""

    def __init__(
        self,
        job: ClaimedJob,
        task: Task[..., Any],
        on_outcome: Callable[[Outcome], None],
        on_end: Callable[["Attempt"], None],
    ) -> None:
        self.job: Final = job
        self._task = task
        self._on_outcome = on_outcome
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._running = RunningJob(job.id, job.task, job.attempt, job.enqueued_at, job.scheduled_at)
        if task._ticks is not None:
            self._running._zone = task._ticks.zone
        self._context = contextvars.copy_context()
        self._context.run(CURRENT_JOB.set, self._running)
        self._coroutine: asyncio.Task[None] | None = None
        self._timer = None if task.timeout is None else self._loop.call_later(task.timeout, self._on_timeout)
        self._thread = 0
        self._process = os.getpid()
        self.has_outcome: bool = False

    @property
    def is_stopped(self) -> bool:
        """Whether its outcome no longer counts."""
        return bool(self._running._stop_reason)

    @property
    def is_coroutine(self) -> bool:
        """Whether it runs on the loop, where it can be cancelled."""
        return self._coroutine is not None

    def start(self, threads: Threads, busy: int) -> None:
        """Run the task."""
        if inspect.iscoroutinefunction(self._task.function):
            self._await(None)
        else:
            threads.run(self._run_on_thread, busy)

    def stop(self, reason: str) -> None:
        """Tell the code to end."""
        if not self.is_stopped:
            self._running._stop_reason = reason
            if self._coroutine is not None:
                self._coroutine.cancel()

    def fail_if_cancelled(self) -> None:
        """Count it as a failure if other code has cancelled the coroutine. Call it in `on_end`."""
        if self._coroutine is not None and self._coroutine.cancelled() and not self.is_stopped:
            text = "asyncio.CancelledError: code in the worker's process has cancelled the job's task"
            self._on_outcome(self._failed(text, ""))

    def _run_on_thread(self) -> None:
        self._thread = threading.get_ident()
        with suppress(RuntimeError):  # the loop is closed
            try:
                result = self._context.run(self._task._call, self.job.arguments)
                if inspect.isawaitable(result):  # an async function inside a decorator
                    self._loop.call_soon_threadsafe(self._await, result)
                    return
                outcome = self._success(result)
            except BaseException as error:  # noqa: BLE001  (even `SystemExit` ends only the job)
                outcome = self._failure(error)
            self._loop.call_soon_threadsafe(self._end, outcome)

    def _await(self, awaitable: Any) -> None:
        async def run() -> None:
            try:
                outcome = self._success(await (awaitable or self._task._call(self.job.arguments)))
            except BaseException as error:  # even `SystemExit` ends only the job
                is_cancelled = self._coroutine is not None and self._coroutine.cancelling()
                is_signal = (
                    isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread()
                )
                if is_signal or (isinstance(error, asyncio.CancelledError) and is_cancelled):
                    self._exit_if_forked(error)
                    raise  # the program may be ending, and then the job is not to blame
                outcome = self._failure(error)
            outcomes.append(outcome)

        outcomes: list[Outcome | None] = []
        self._thread, self._coroutine = 0, self._loop.create_task(run(), context=self._context.copy())
        self._coroutine.add_done_callback(lambda _: self._end(outcomes[0] if outcomes else None))
        if self.is_stopped:
            self._coroutine.cancel()

    def _end(self, outcome: Outcome | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if outcome is not None and not self.is_stopped:
            self.has_outcome = True
            self._on_outcome(outcome)
        self._on_end(self)

    def _on_timeout(self) -> None:
        if self.is_stopped:
            return
        text = f"TimeoutError: the job has not ended within its timeout of {self._task.timeout:g} s"
        self._on_outcome(self._failed(text, f"It was at:\n{self._stack()}{text}\n"))
        self.stop("its timeout has passed")

    def _stack(self) -> str:
        """Return where the code is now."""
        frames = list(stack(thread_frame(self._thread)))[::-1]
        frames += coroutine_frames(None if self._coroutine is None else self._coroutine.get_coro())
        own = [at for at, frame in enumerate(frames) if module_name(frame) in _OWN_MODULES]
        lines = [(frame, frame.f_lineno) for frame in frames[max(own, default=-1) + 1 :]]
        return "".join(traceback.StackSummary.extract(iter(lines)).format())

    def _exit_if_forked(self, error: BaseException | None) -> None:
        """End a child that the task has forked, as Python ends a program. It must not go on as a copy of the worker."""
        if os.getpid() == self._process:
            return
        status = error.code if isinstance(error, SystemExit) else error
        try:
            if not isinstance(status, int | None):
                traceback.print_exception(error)
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit((status or 0) & 0xFF if isinstance(status, int | None) else 1)

    def _success(self, result: object) -> Outcome | None:
        self._exit_if_forked(None)
        try:
            encoded = self._task._encode_result(result)
        except Exception as error:  # noqa: BLE001  (the work is done, so it is not tried again)
            return self._failure(error, may_retry=False)
        return Outcome(self.job.id, self.job.attempt, "succeeded", self._task.result_ttl, encoded)

    def _failure(self, error: BaseException, *, may_retry: bool = True) -> Outcome | None:
        self._exit_if_forked(error)
        if self.is_stopped:
            return None
        described = traceback.TracebackException(type(error), error, traceback_after(error, _OWN_MODULES))
        text = next(line for line in described.format_exception_only() if not line.startswith(" ")).strip()
        return self._failed(text, "".join(described.format()), may_retry=may_retry)

    def _failed(self, error: str, trace: str, *, may_retry: bool = True) -> Outcome:
        job, task = self.job, self._task
        error, trace = _shorten(error, MAX_ERROR_CHARACTERS), _shorten(trace, MAX_TRACEBACK_CHARACTERS)
        if not may_retry or job.failures >= task.retries:
            logger.error("job %d of %s has failed in attempt %d\n%s", job.id, job.task, job.attempt, trace.rstrip())
            return Outcome(job.id, job.attempt, "failed", KEEP_FAILED_SECONDS, b"", error, trace)
        delay = min(task.max_backoff, task.backoff * 2 ** min(job.failures, MAX_DOUBLINGS)) * random.uniform(0.5, 1.0)
        logger.warning("job %d of %s is tried again in %.1f s, after %r", job.id, job.task, delay, error)
        return Outcome(job.id, job.attempt, "delayed", delay, b"", error, trace)


_OWN_MODULES: Final = (__name__, Task.__module__)


def _shorten(text: str, limit: int) -> str:
    """Return valid Unicode of at most `limit` characters, with the beginning and the end of a text."""
    text = text.encode(errors="backslashreplace").decode()
    return text if len(text) <= limit else f"{text[: limit // 2 - 3]} ... {text[2 - limit // 2 :]}"
