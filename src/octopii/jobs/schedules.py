"""The replicated schedules: for each, its definition and the date of its next tick.

Workers compute the dates. A `Tick` counts only if it names the next tick that is stored, and replaces it. So each tick
makes one job, however many workers send it.

The definition is that of the newest worker that lives and has the task. Without such a worker, or if its task has no
schedule, there are no ticks. A schedule is forgotten after `UNUSED_SECONDS` of that.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from octopii.jobs.messages import ScheduleRecord, Tick

UNUSED_SECONDS = 30 * 86_400
"""Seconds without a worker after which a schedule is forgotten, with the tick that it would catch up."""


class Schedules:
    """The schedules by task. `on_change` gets the task of each one that changes."""

    def __init__(self, on_change: Callable[[str], None], records: Iterable[ScheduleRecord] = ()) -> None:
        self._on_change = on_change
        self.records: dict[str, ScheduleRecord] = {record.task: record for record in records}

    def declare(self, task: str, definition: str | None, now: float) -> None:
        """Follow the newest worker of a task. Its `definition` is empty if it has none, and None if it has left."""
        old = self.records.get(task)
        if old is None:
            if definition:
                self._put(ScheduleRecord(task, definition, after=now))
        elif definition is None:
            self._put(replace(old, unused_since=now))
        elif not definition:
            del self.records[task]
            self._on_change(task)
        elif definition == old.definition:
            self._put(replace(old, unused_since=0.0))
        else:  # a tick that is overdue is not lost by the change, and none runs twice
            after = min(now, old.next_at - 0.001) if old.next_at else old.after
            self._put(replace(old, definition=definition, after=after, next_at=0.0, unused_since=0.0))

    def forget_unused(self, now: float) -> None:
        """Delete the schedules that have had no worker for long."""
        for task in [task for task, each in self.records.items() if 0 < each.unused_since < now - UNUSED_SECONDS]:
            del self.records[task]
            self._on_change(task)

    def tick(self, tick: Tick, now: float, enqueue: Callable[[int], int]) -> None:
        """Apply a tick. `enqueue` gets the job of the last tick, and returns the new one, or 0 if it makes none."""
        old = self.records.get(tick.task)
        if old is None or old.unused_since or (old.definition, old.next_at) != (tick.definition, tick.expected):
            return
        if tick.next_at <= max(old.next_at, tick.scheduled_at) or max(old.next_at, tick.scheduled_at) > now:
            return
        new = replace(old, next_at=tick.next_at)
        if tick.scheduled_at > old.last_at:
            job = 0 if tick.is_missed else enqueue(old.job)
            new = replace(new, last_at=tick.scheduled_at, job=job or old.job, skipped=old.skipped + (not job))
        self._put(new)

    def _put(self, record: ScheduleRecord) -> None:
        self.records[record.task] = record
        self._on_change(record.task)
