"""What the contestants of `cluster_jobs` have in common: the job, its worker's process, and the Redis of the peers."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

from bench import measure
from bench.bare_cluster import free_ports

TIMEOUT_SECONDS = 60


def now() -> float:
    """The job: it only returns when it ran. All processes of a host have the same clock."""
    return time.monotonic()


class JobQueue(Protocol):
    """A contestant. Its module has a function `work(concurrency, *worker_arguments)`, which runs a worker."""

    worker_arguments: tuple[object, ...]

    def enqueue(self, count: int, in_flight: int) -> None:
        """Enqueue so many jobs, one with each call."""

    def enqueue_one(self) -> Callable[[], float]:
        """Enqueue a job; returns a function that gets its stored result."""

    def finished(self) -> int:
        """A number that grows with each stored result."""


@contextlib.contextmanager
def working(queue: JobQueue, concurrency: int, stop: signal.Signals) -> Iterator[None]:
    """Run a worker in a process group of its own, until the end of the block."""
    program = f"from {type(queue).__module__} import work; work({concurrency}, *{queue.worker_arguments!r})"
    with subprocess.Popen([sys.executable, "-c", program], cwd=measure.WORK.parent.parent, process_group=0) as worker:
        try:
            yield
        finally:
            os.killpg(worker.pid, stop)


def call_from_threads(call: Callable[[], object], count: int, in_flight: int) -> None:
    """Make `count` calls, `in_flight` at a time."""

    def caller(first: int) -> None:
        for _ in range(first, count, in_flight):
            call()

    with ThreadPoolExecutor(in_flight) as threads:
        list(threads.map(caller, range(in_flight)))


async def call_from_tasks(call: Callable[[], Awaitable[Any]], count: int, in_flight: int) -> None:
    """The same for asyncio."""

    async def caller(first: int) -> None:
        for _ in range(first, count, in_flight):
            await call()

    await asyncio.gather(*map(caller, range(in_flight)))


@contextlib.contextmanager
def redis_server() -> Iterator[int]:
    """Run a Redis on loopback that syncs each write before it replies; yields its port."""
    (port,) = free_ports(1)
    with measure.scratch_directory() as directory:
        settings = {"bind": "127.0.0.1", "port": port, "dir": directory, "save": ""}
        settings |= {"appendonly": "yes", "appendfsync": "always"}
        options = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
        with subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL) as server:
            try:
                while True:
                    assert server.poll() is None, "redis-server has ended"
                    with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
                        break
                    time.sleep(0.02)
                yield port
            finally:
                server.kill()
