"""Tells apart the threads and tasks that share a cursor, so that none of them confirms the entries of another."""

import asyncio
import threading
import weakref
from typing import Final

from octopii.walrus.topic import ConsumerRef


class _ThreadConsumer:
    """Stands for a thread. Only that thread refers to it, so it is freed when the thread ends."""

    def done(self) -> bool:
        return False


class _ThisThread(threading.local):
    def __init__(self) -> None:
        self.consumer = _ThreadConsumer()  # the thread's number would not do, because a later thread can get it
        self.reference = weakref.ref(self.consumer)


_THIS_THREAD: Final = _ThisThread()


def current_consumer() -> ConsumerRef:
    """Return the running task, or else this thread."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # this thread runs no event loop
        return _THIS_THREAD.reference
    return _THIS_THREAD.reference if task is None else weakref.ref(task)
