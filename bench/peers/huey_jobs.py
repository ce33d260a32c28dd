"""huey as a contestant, with blocking reads. It removes a job from Redis before it runs it: a crash loses the job."""

from collections.abc import Callable

from huey import RedisHuey
from huey.api import TaskWrapper

from bench.job_queue import call_from_threads, now


def _create(port: int) -> tuple[RedisHuey, TaskWrapper]:
    huey = RedisHuey(host="127.0.0.1", port=port, blocking=True)
    return huey, huey.task()(now)


def work(concurrency: int, port: int, worker_type: str) -> None:
    _create(port)[0].create_consumer(workers=concurrency, worker_type=worker_type, periodic=False).run()


class HueyJobs:
    def __init__(self, port: int, worker_type: str) -> None:
        self.worker_arguments = (port, worker_type)
        self._huey, self._task = _create(port)

    def enqueue(self, count: int, in_flight: int) -> None:
        call_from_threads(self._task, count, in_flight)

    def enqueue_one(self) -> Callable[[], float]:
        return self._task().get

    def finished(self) -> int:
        return self._huey.result_count()
