"""What is stored of queues, from cluster version 3 on: which are paused, and the totals of the tasks that have left."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from octopii.errors import StoreFull
from octopii.jobs.messages import QueueRecord
from octopii.jobs.task_jobs import TaskRecord


class Queues:
    """At most `limit` records. The one that was changed longest ago makes room, unless its queue is paused."""

    def __init__(self, limit: int, records: Iterable[QueueRecord] = ()) -> None:
        self._limit = limit
        self.records: Final = {record.name: record for record in records}

    def is_paused(self, name: str) -> bool:
        """Whether a queue is paused."""
        return name in self.records and self.records[name].is_paused

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        """Pause or resume a queue. Raises `StoreFull`."""
        if not self._put(replace(self.records.get(name) or QueueRecord(name), is_paused=is_paused)):
            raise StoreFull(f"{self._limit:,} queues are paused, which is the maximum; resume some", limit="tasks")

    def take_totals(self, task: TaskRecord) -> None:
        """Move the totals of a task to its queue, before the task is forgotten or gets another queue."""
        if task.succeeded or task.failed or task.failed_attempts:
            old = self.records.get(task.queue) or QueueRecord(task.queue)
            self._put(
                replace(
                    old,
                    succeeded=old.succeeded + task.succeeded,
                    failed=old.failed + task.failed,
                    failed_attempts=old.failed_attempts + task.failed_attempts,
                )
            )
            task.succeeded = task.failed = task.failed_attempts = 0

    def _put(self, record: QueueRecord) -> bool:
        if self.records.pop(record.name, None) is None and len(self.records) >= self._limit:
            oldest = next((name for name, each in self.records.items() if not each.is_paused), None)
            if oldest is None:
                return False
            del self.records[oldest]
        if record != QueueRecord(record.name):
            self.records[record.name] = record
        return True
