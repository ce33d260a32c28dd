"""Lets the threads or tasks that share a connection use it one call at a time. The holder may enter again."""

import asyncio
import threading


class ThreadMutex:
    """For a blocking connection. It never suspends."""

    find_caller = staticmethod(threading.current_thread)

    def __init__(self) -> None:
        self._lock = threading.RLock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_error: object) -> None:
        self._lock.release()


class TaskMutex:
    """For asyncio."""

    find_caller = staticmethod(asyncio.current_task)

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._holder: object = None
        self._depth = 0

    async def __aenter__(self) -> None:
        task = asyncio.current_task()
        if task is not self._holder:
            await self._lock.acquire()
            self._holder = task
        self._depth += 1

    async def __aexit__(self, *_error: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._holder = None
            self._lock.release()
