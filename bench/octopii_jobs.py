"""Octopii's jobs as a contestant: one worker process, with threads or with coroutines."""

import asyncio
import signal
from collections.abc import Callable

import uvloop

from bench import job_queue
from bench.job_queue import TIMEOUT_SECONDS, call_from_tasks
from octopii import Client, Worker, task


async def _now() -> float:
    return job_queue.now()


TASKS = {"def": task(job_queue.now), "async def": task(_now)}


def work(concurrency: int, addresses: list[str], kind: str) -> None:
    async def main() -> None:
        async with Client(addresses) as client:
            worker = Worker(client, TASKS[kind], concurrency=concurrency)
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop)
            await worker.run()

    uvloop.run(main())


class OctopiiJobs:
    def __init__(self, addresses: list[str], kind: str, runner: asyncio.Runner) -> None:
        self.worker_arguments = (addresses, kind)
        self._task = TASKS[kind]
        self._run = runner.run
        self._client = Client(addresses, timeout=TIMEOUT_SECONDS)

    def close(self) -> None:
        self._run(self._client.close())

    def enqueue(self, count: int, in_flight: int) -> None:
        self._run(call_from_tasks(lambda: self._client.enqueue(self._task), count, in_flight))

    def enqueue_one(self) -> Callable[[], float]:
        job = self._run(self._client.enqueue(self._task))
        return lambda: self._run(job.result(TIMEOUT_SECONDS))

    def finished(self) -> int:
        return sum(queue.totals["succeeded"] for queue in self._run(self._client.jobs.status()).queues)

    def write(self) -> None:
        self._run(self._client.kv.put("key", b"v" * 92))
