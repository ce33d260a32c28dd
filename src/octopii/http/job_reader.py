"""Reads the queues and schedules that a node has applied, for any number of HTTP clients.

That is a stale query, so it needs no quorum. It does need the apply thread, which may hang. So requests share one
query, wait for it only briefly, and otherwise get the last result with its age.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from octopii import JobStatus, OctopiiError, OctopiiNode, QueueInfo, ScheduleInfo

MAX_AGE_SECONDS = 0.5
"""Age up to which a result is used for further requests."""

WAIT_SECONDS = 0.5
"""Seconds after the start of a query for which requests wait for it."""

MAX_QUEUES = 100
MAX_SCHEDULES = 500
"""Maximum queues and schedules that are reported by name, which bounds the series in Prometheus."""

OTHER_QUEUES: Final = "(others)"
"""The name under which all further queues are summed."""


class JobReport(msgspec.Struct, frozen=True):
    """Queues and schedules as they were `age` seconds ago."""

    queues: list[QueueInfo] = []
    schedules: list[ScheduleInfo] = []
    omitted_schedules: int = 0
    age: float = 0.0

    @classmethod
    def from_status(cls, status: JobStatus) -> "JobReport":
        """Keep the first queues and schedules by name."""
        queues, schedules = status.queues, status.schedules[:MAX_SCHEDULES]
        if len(queues) > MAX_QUEUES:
            named = [queue for queue in queues[:MAX_QUEUES] if queue.name != OTHER_QUEUES]
            others = [queue for at, queue in enumerate(queues) if at >= MAX_QUEUES or queue.name == OTHER_QUEUES]
            queues = [*named, _sum(others)]
        return cls(queues, schedules, len(status.schedules) - len(schedules))


def _sum(queues: list[QueueInfo]) -> QueueInfo:
    return QueueInfo(
        name=OTHER_QUEUES,
        counts={state: sum(queue.counts[state] for queue in queues) for state in queues[0].counts},
        oldest_age=max(queue.oldest_age for queue in queues),
        workers=max(queue.workers for queue in queues),  # one worker may serve several
        totals={name: sum(queue.totals[name] for queue in queues) for name in queues[0].totals},
        unknown_tasks=[task for queue in queues for task in queue.unknown_tasks],
        is_paused=any(queue.is_paused for queue in queues),
    )


class JobReader:
    """See the module's docstring."""

    def __init__(self, node: OctopiiNode) -> None:
        self._node = node
        self._query: asyncio.Task[None] | None = None
        self._began = 0.0
        self._report: JobReport | None = None
        self._read_at = 0.0

    async def read(self, status: Mapping[str, Any]) -> JobReport | None:
        """Return the newest report, given the node's status; None if the node has not answered any query yet."""
        if not status["store"]["uses_jobs"]:  # a query would only disturb the statistics
            return JobReport()
        now, query = time.monotonic(), self._query
        is_usable = query is not None and query.get_loop() is asyncio.get_running_loop()
        if query is None or not is_usable or (query.done() and now - self._began >= MAX_AGE_SECONDS):
            self._began = now
            query = self._query = asyncio.create_task(self._refresh())
        await asyncio.wait([query], timeout=max(0.0, self._began + WAIT_SECONDS - now))
        return self._report and msgspec.structs.replace(self._report, age=time.monotonic() - self._read_at)

    async def _refresh(self) -> None:
        try:
            status = await self._node.jobs.status(consistency="stale")
        except OctopiiError:  # the status of the node has the reason
            return
        self._report, self._read_at = JobReport.from_status(status), time.monotonic()
