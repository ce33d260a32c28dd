"""Calls a task inside the hooks of `@around_job`, for a worker and for `run_jobs`."""

import contextvars
import inspect
import os
from collections.abc import Awaitable, Generator
from typing import Any

from octopii.jobs import hooks
from octopii.jobs.tasks import RunningJob, Task


class HookedCall:
    """One call of a task inside the hooks."""

    def __init__(self, task: Task[..., Any], arguments: bytes, job: RunningJob, numbering: bytes = b"") -> None:
        self._task = task
        self._arguments = arguments
        self._numbering = numbering
        self._job = job
        self._entered: list[Generator[object, None, object]] = []
        self._process = os.getpid()
        self.inner_context: contextvars.Context | None = None
        """The context variables as the task saw them. What is logged in this context belongs to the job for an error
        tracker, even after the hooks have ended and have had their say about the exception."""

    @property
    def is_forked(self) -> bool:
        """Whether this is a process that the task has forked."""
        return os.getpid() != self._process

    def run(self) -> Any:
        """Return the task's result. For an async task, return a coroutine, which has to run in the same context."""
        try:
            for hook in hooks.HOOKS:
                generator = hook(self._job)
                if next(generator, generator) is generator:
                    raise RuntimeError(f"{generator.__name__}() has @around_job, but has ended without a yield")
                self._entered.append(generator)
            self.inner_context = contextvars.copy_context()
            result = self._task._call(self._arguments, self._numbering)
            if inspect.isawaitable(result):
                return self._finish(result)
        except BaseException as error:
            self._leave(error)
            raise
        self._leave(None)
        return result

    async def _finish(self, awaitable: Awaitable[Any]) -> Any:
        try:
            if self._job._stop_reason:  # on its way from a thread to the loop
                if inspect.iscoroutine(awaitable):
                    awaitable.close()
                self._job.check()
            result = await awaitable
        except BaseException as error:
            self._leave(error)
            raise
        self._leave(None)
        return result

    def _leave(self, original: BaseException | None) -> None:
        """End the hooks, the innermost first. Raises the exception that they have put in the place of `original`."""
        self.inner_context, error = contextvars.copy_context(), original
        while self._entered and not self.is_forked:  # what they have opened belongs to the parent
            error = _resume(self._entered.pop(), error)
        if error is not None and error is not original:
            raise error


def _resume(generator: Generator[object, None, object], error: BaseException | None) -> BaseException | None:
    """Run the rest of a hook, and return the job's exception after that."""
    trace = None if error is None else error.__traceback__
    try:
        if error is None:
            next(generator)
        else:
            generator.throw(error)
        generator.close()
        return RuntimeError(f"{getattr(generator, '__name__', 'a hook')}() has @around_job, but yields twice")
    except StopIteration:
        return error
    except BaseException as raised:  # noqa: BLE001  (the outer hooks have to see it)
        is_converted = isinstance(error, StopIteration) and type(raised) is RuntimeError and raised.__cause__ is error
        return error if is_converted else raised  # Python lets no `StopIteration` out of a generator
    finally:
        if error is not None:
            error.with_traceback(trace)  # without the hook's own lines
