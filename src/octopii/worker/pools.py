"""Where a worker runs its jobs: what it asks of a pool, and the default pool, which has threads."""

import queue
import threading
from collections.abc import Callable
from typing import Any, Protocol

from octopii.client.cluster_check import ClusterCheck
from octopii.jobs.messages import ClaimedJob, Outcome
from octopii.jobs.tasks import Task, WorkerCluster
from octopii.worker.attempts import Attempt, LocalAttempt
from octopii.worker.stalls import StallWatcher


class Pool(Protocol):
    """All calls are made on the worker's loop."""

    def open(self, on_room: Callable[[], None], on_error: Callable[[Exception], None]) -> None:
        """Begin. `on_room` is called when `room` grows by itself, and `on_error` if the pool cannot go on."""
        ...

    def on_lease(self, ttl: float, cluster: WorkerCluster) -> None:
        """The worker has a new lease in this cluster."""
        ...

    def room(self, unused: int) -> int:
        """Return how many jobs could start now, if the worker's concurrency leaves this many places."""
        ...

    def start(
        self,
        job: ClaimedJob,
        task: Task[..., Any],
        on_outcome: Callable[[Outcome], None],
        on_end: Callable[[Attempt], None],
    ) -> Attempt | None:
        """Start an attempt; returns None if there is no room any more."""
        ...

    async def close(self) -> None:
        """End the threads or processes."""
        ...


class ThreadPool:
    """Runs coroutines on the loop, and plain functions on threads that do not keep the process alive."""

    def __init__(self, *, owns_process: bool = False) -> None:
        self._owns_process = owns_process
        self._cluster: WorkerCluster | None = None
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads = 0
        self._attempts = 0  # whose code has not ended
        self._stalls = StallWatcher()

    def open(self, on_room: Callable[[], None], on_error: Callable[[Exception], None]) -> None:
        """Do nothing: threads start when jobs need them."""

    def on_lease(self, ttl: float, cluster: WorkerCluster) -> None:
        """Watch for calls that keep the worker from renewing the lease."""
        self._stalls.watch(ttl)
        self._cluster = cluster
        if self._owns_process:
            ClusterCheck.claim_process(cluster)

    def room(self, unused: int) -> int:
        """There is a thread for every job."""
        return unused

    def start(
        self,
        job: ClaimedJob,
        task: Task[..., Any],
        on_outcome: Callable[[Outcome], None],
        on_end: Callable[[Attempt], None],
    ) -> Attempt:
        """Start an attempt."""

        def end(attempt: Attempt) -> None:
            self._attempts -= 1
            self._stalls.on_end(job)
            on_end(attempt)

        self._stalls.on_start(job)
        attempt = LocalAttempt(job, task, on_outcome, end)
        attempt.start(self._run, self._cluster)
        self._attempts += 1
        return attempt

    def _run(self, function: Callable[[], None]) -> None:
        if self._threads <= self._attempts:
            threading.Thread(target=self._serve, name="octopii-job", daemon=True).start()
            self._threads += 1
        self._work.put(function)

    def _serve(self) -> None:
        while (function := self._work.get()) is not None:
            function()
            del function

    async def close(self) -> None:
        """End each thread once it is idle."""
        self._stalls.close()
        for _ in range(self._threads):
            self._work.put(None)
        self._threads = 0
