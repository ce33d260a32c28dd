"""What waiters of a lock cost the leader and their program, counted in Python calls and in memory."""

import asyncio
import contextlib
import tracemalloc
from collections import deque
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.client.api import operations
from octopii.net.clock import boot_time
from octopii.replica.calls import observed_queries
from tests.costs.counts import SteppedCluster
from tests.costs.stepping import Scheduler

STEPS = 10


class Workers:
    """Tasks beside the leader that take a semaphore again and again, and each time hold it until they are told."""

    def __init__(self, cluster: SteppedCluster, limit: int) -> None:
        self._cluster, self._limit = cluster, limit
        self._holders: deque[asyncio.Future[None]] = deque()
        self.tasks: list[asyncio.Task[None]] = []

    async def _work(self) -> None:
        while True:
            async with self._cluster.nodes[1].semaphore("busy", limit=self._limit, ttl=600):
                self._holders.append(done := self._cluster.program.create_future())
                await done

    async def _take_free_lock(self) -> None:
        async with self._cluster.nodes[1].lock("free"):
            pass

    def grow(self, waiters: int) -> None:
        """Start tasks until this many wait."""
        while len(self.tasks) < self._limit + waiters:
            self.tasks.append(self._cluster.program.create_task(self._work()))
        self._cluster.scheduler.advance(1.0)
        assert self._cluster.nodes[1]._thread.driver.replica.calls.subscriptions._count == waiters

    def hand_over(self) -> None:
        """Let the oldest holder go to the end of the queue."""
        self._holders.popleft().set_result(None)
        self._cluster.scheduler.advance(0.01)
        assert len(self._holders) == self._limit

    def take_free_lock(self) -> None:
        """Take another lock, and release it."""
        task = self._cluster.program.create_task(self._take_free_lock())
        self._cluster.scheduler.advance(0.01)
        task.result()

    def cost(self, step: Callable[[], None]) -> tuple[int, int]:
        """Return the calls and the bytes of some steps."""
        process = self._cluster.processes[1]
        process.is_measured = True
        step()
        process.reset()
        tracemalloc.start()
        try:
            for _ in range(STEPS):
                step()
        finally:
            tracemalloc.stop()
        return process.calls.total(), process.allocated_bytes


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "many"), [(1, 100), pytest.param(5, 10_000, marks=pytest.mark.integration)])
def test_more_waiters_make_no_lock_more_expensive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, many: int
) -> None:
    """A handover, and the use of another lock, cost at most twice as much as with 10 waiters."""
    monkeypatch.setattr(observed_queries, "MAX_SHARE", 1.0)  # the pause after a run depends on the real clock
    monkeypatch.setattr(operations, "watch_loop", lambda *_: None)  # so does its thread, whose memory would count
    scheduler = Scheduler()
    scheduler.now = boot_time() + 3600  # handles compare their leases with the real clock
    with scheduler.installed(), contextlib.closing(SteppedCluster(scheduler, tmp_path)) as cluster:
        workers, costs = Workers(cluster, limit), []
        try:
            for waiters in (10, many):
                workers.grow(waiters)
                costs.append([*workers.cost(workers.hand_over), *workers.cost(workers.take_free_lock)])
        finally:
            for task in workers.tasks:
                task.cancel()
            scheduler.advance(0.1)
    assert all(with_many <= 2 * with_few for with_few, with_many in zip(*costs, strict=True)), costs
