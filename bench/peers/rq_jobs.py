"""RQ as a contestant: a pool of `SimpleWorker` processes, which do not fork for each job."""

from collections.abc import Callable

from redis import Redis
from rq import Queue, SimpleWorker
from rq.worker_pool import WorkerPool

from bench.job_queue import call_from_threads, now


def work(concurrency: int, port: int) -> None:
    pool = WorkerPool(["default"], Redis("127.0.0.1", port), num_workers=concurrency, worker_class=SimpleWorker)
    pool.start(logging_level="ERROR")


class RqJobs:
    def __init__(self, port: int) -> None:
        self.worker_arguments = (port,)
        self._queue = Queue(connection=Redis("127.0.0.1", port))

    def enqueue(self, count: int, in_flight: int) -> None:
        call_from_threads(self.enqueue_one, count, in_flight)

    def enqueue_one(self) -> Callable[[], float]:
        return self._queue.enqueue(now).return_value

    def finished(self) -> int:
        return self._queue.finished_job_registry.get_job_count(cleanup=False)
