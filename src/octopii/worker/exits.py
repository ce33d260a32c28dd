"""What `sys.exit` does in the code of a job: it ends a process that the job has forked, but no worker."""

import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn


def exit_forked_child(error: BaseException | None) -> NoReturn:
    """End a child that a job has forked, as Python ends a program. It must not go on as a copy of the worker."""
    status = error.code if isinstance(error, SystemExit) else error
    try:
        if not isinstance(status, int | None):
            traceback.print_exception(error)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit((status or 0) & 0xFF if isinstance(status, int | None) else 1)


@contextmanager
def suppress_exits_of_tasks() -> Iterator[None]:
    """Wrap a run of an event loop that has a thread of its own. If the block ends early, run the loop again.

    A loop stops if any task raises `SystemExit` or `KeyboardInterrupt`, even a task that a job has created. The task
    keeps that exception, so the job gets it as soon as the loop continues. Signals reach only the main thread, so
    none of them is lost here.
    """
    process = os.getpid()
    try:
        yield
    except (SystemExit, KeyboardInterrupt) as error:
        if os.getpid() != process:
            exit_forked_child(error)
