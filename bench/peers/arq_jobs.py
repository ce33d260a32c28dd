"""arq as a contestant, on uvloop. Its worker polls, by default every 0.5 s, and takes at most `max_jobs` each time."""

import asyncio
from collections.abc import Callable

import uvloop
from arq import Worker, create_pool
from arq.connections import RedisSettings
from arq.constants import default_queue_name
from arq.worker import func

from bench.job_queue import call_from_tasks, now

POLL_SECONDS = 0.001


async def _now(_context: object) -> float:
    return now()


def work(concurrency: int, port: int) -> None:
    async def main() -> None:
        settings, functions = RedisSettings("127.0.0.1", port), [func(_now, name="now")]
        await Worker(functions, redis_settings=settings, max_jobs=concurrency, poll_delay=POLL_SECONDS).async_run()

    uvloop.run(main())


class ArqJobs:
    def __init__(self, port: int, runner: asyncio.Runner) -> None:
        self.worker_arguments = (port,)
        self._run = runner.run
        self._pool = self._run(create_pool(RedisSettings("127.0.0.1", port)))
        self._enqueued = 0

    def enqueue(self, count: int, in_flight: int) -> None:
        self._enqueued += count
        self._run(call_from_tasks(lambda: self._pool.enqueue_job("now"), count, in_flight))

    def enqueue_one(self) -> Callable[[], float]:
        self._enqueued += 1
        job = self._run(self._pool.enqueue_job("now"))
        return lambda: self._run(job.result())

    def finished(self) -> int:
        """A job leaves the queue in the transaction that stores its result."""
        return self._enqueued - self._run(self._pool.zcard(default_queue_name))
