"""Waiting for something that another thread or process does, when there is no event to wait for.

Old releases import this module when they write their test data, so it may only use names that all of them have.
"""

import asyncio
import contextlib
import functools
import inspect
import selectors
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

from octopii import NotApplied, OutcomeUnknown

T = TypeVar("T")

PAUSE_SECONDS = 0.01
"""Time between two checks. Pass a longer `pause` for a condition that is expensive to check."""


class SlowStart(AssertionError):
    """A process still runs, but is not ready in time. The checks may repeat a test that fails with this error.

    No other failed wait is repeated, because its condition may be false for a wrong value or a lost event.
    """


def wait_until(
    condition: Callable[[], T | None],
    what: str = "",
    seconds: float = 30.0,
    *,
    pause: float = PAUSE_SECONDS,
    detail: Callable[[], object] | None = None,
    error: type[AssertionError] = AssertionError,
) -> T:
    """Return the first true result of `condition`, or fail after `seconds`.

    The failure names `what`, or else quotes the condition. It also shows the result of `detail`, such as a log.
    """
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise error(_failure(condition, what, seconds, detail))
        time.sleep(pause)
    return result


wait_long = functools.partial(wait_until, seconds=90.0, pause=0.05)
"""`wait_until` for slow work, such as the start of a process or an upload."""


def wait_for_input(files: Iterable[Any], seconds: float) -> list[Any]:
    """Return the files or sockets that can be read, or none after `seconds`."""
    with selectors.DefaultSelector() as selector:
        for file in files:
            selector.register(file, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(seconds)]


async def until(
    condition: Callable[[], Any],
    what: str = "",
    seconds: float = 20.0,
    *,
    pause: float = PAUSE_SECONDS,
    detail: Callable[[], object] | None = None,
    error: type[AssertionError] = AssertionError,
) -> Any:
    """Like `wait_until`, but the event loop keeps running, and the condition may be a coroutine function."""
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if inspect.iscoroutine(result):
            result = await result
        if result:
            return result
        if time.monotonic() > deadline:
            raise error(_failure(condition, what, seconds, detail))
        await asyncio.sleep(pause)


async def eventually(ask: Callable[[], Awaitable[bool]], what: str, seconds: float = 20.0) -> None:
    """`until` for a condition that calls a cluster. Errors that allow a retry count as false."""

    async def holds() -> bool:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            return await ask()
        return False

    await until(holds, what, seconds, pause=2 * PAUSE_SECONDS)


def _failure(condition: Callable[[], object], what: str, seconds: float, detail: Callable[[], object] | None) -> str:
    try:
        what = what or inspect.getsource(condition).strip()
    except (OSError, TypeError):  # a built-in function or a partial has no source
        what = repr(condition)
    return f"not within {seconds:g} s: {what}" + (f"\n{detail()}" if detail else "")
