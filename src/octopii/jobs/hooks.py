"""`@around_job`: code that runs before and after every job of a process.

Hooks belong to the process and not to a worker's modules. So one that lives in a module of its own is not overlooked,
and the helpers for tests run the same ones as a worker.
"""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

from octopii.jobs.tasks import RunningJob

H = TypeVar("H", bound=Callable[[RunningJob], Iterator[object]])

HOOKS: Final[list[Callable[[RunningJob], Any]]] = []
"""The hooks of this process, the outermost first."""


def around_job(hook: H, /) -> H:
    """Run a generator function around every job of this process. It gets the `RunningJob`, and yields once.

    The job runs at the `yield`, in the same thread and context, and its exception is raised there. A hook may raise
    another exception instead, such as `Retry`, but it cannot make a job succeed that has failed. The hook that was
    defined first is the outermost.

    A hook applies in every process that has imported it, including a worker's children and `run_jobs` in a test.
    """
    is_generator: bool = inspect.isgeneratorfunction(hook)
    if not is_generator:
        raise TypeError(
            f"@around_job takes a function with one yield, not async and without @contextmanager, not {hook!r:.100}"
        )
    try:
        inspect.signature(hook).bind(None)
    except TypeError:
        raise TypeError(f"a function with @around_job has to take one argument, the job: {hook!r:.100}") from None
    if hook not in HOOKS:
        HOOKS.append(hook)
    return hook
