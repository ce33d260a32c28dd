"""`TaskJobs`: the queued jobs of one task, and which of them its limits allow to start.

Jobs with a key are sorted by it, and only the first job of each key competes with other jobs. So the search for a job
never passes over one that waits for its limit. These orders follow from the records, so no snapshot has them.
"""

import math
from collections import Counter
from typing import Final, TypeAlias

import msgspec
from sortedcontainers import SortedList

from octopii.jobs.messages import NO_LIMITS, DeclaredTask, JobRecord, JobState, TaskLimits
from octopii.jobs.rates import RateWindow, advance_window, convert_window

SUSPECT_LOSSES = 2
"""Dead workers after which a job is suspected of killing them. No worker runs two such jobs at a time."""

MAX_LOSSES = SUSPECT_LOSSES + 1
"""Dead workers after which a job has failed. From cluster version 3 on, a job that shared the last of them with other
jobs runs once more, alone."""

QueueEntry: TypeAlias = tuple[int, float, int]
"""The place of a queued job: its negated priority, since when it waits, and its id."""

RateTimer: TypeAlias = tuple[float, str, str]
"""The `wakeup`, task and key of a `RateWindow`."""


class TaskRecord(msgspec.Struct, array_like=True):
    """What is stored of a task. `is_drained` says that a claim has found too few jobs since the last arrival."""

    name: str
    queue: str
    arrivals: int = 0
    is_drained: bool = True
    succeeded: int = 0
    failed: int = 0
    failed_attempts: int = 0
    limits: TaskLimits = NO_LIMITS


class TaskJobs:
    """A task that has jobs or workers. It keeps the timers of its windows in `rate_timers`, which all tasks share."""

    def __init__(self, record: TaskRecord, rate_timers: "SortedList[RateTimer]") -> None:
        self.record: Final = record
        self.is_limited: bool = record.limits != NO_LIMITS
        self.is_paused: bool = False
        self.queued: Final[SortedList[QueueEntry]] = SortedList()
        """The queued jobs that have no key and are no suspects."""
        self.open_heads: Final[SortedList[QueueEntry]] = SortedList()
        self.blocked_heads: Final[SortedList[QueueEntry]] = SortedList()
        """The first queued job of each key, by whether a limit of that key holds it back."""
        self.suspects: Final[SortedList[QueueEntry]] = SortedList()
        self.isolated: Final[SortedList[QueueEntry]] = SortedList()
        """The queued jobs with `SUSPECT_LOSSES`, and those with `MAX_LOSSES`."""
        self.counts: Final[Counter[JobState]] = Counter()
        self.keys: Final[dict[str, int]] = {}
        """The jobs by idempotency key."""
        self.unique: Final[dict[bytes, int]] = {}
        """The unique jobs that wait for their first attempt, by their arguments."""
        self.workers: Final[dict[int, DeclaredTask]] = {}
        """What each worker that runs the task has declared, by its lease."""
        self.windows: Final[dict[str, RateWindow]] = {}
        """The recent starts by key; under the empty key if the rate is for the whole task."""
        self._rate_timers = rate_timers
        self._keyed: SortedList[tuple[str, QueueEntry]] = SortedList()
        self._heads: dict[str, tuple[QueueEntry, SortedList[QueueEntry]]] = {}  # by key, with the list that has it
        self._running: dict[str, int] = {}  # by key, with the jobs whose code goes on after their attempt
        self._running_total = 0

    # --- queued jobs --------------------------------------------------------------------------------------------------

    def push(self, job: JobRecord) -> None:
        """Give a queued job its place."""
        entry = (-job.priority, job.at, job.id)
        if job.losses >= SUSPECT_LOSSES:
            (self.suspects if job.losses < MAX_LOSSES else self.isolated).add(entry)
        elif job.options is None or not job.options.key:
            self.queued.add(entry)
        else:
            self._keyed.add((job.options.key, entry))
            self._update_head(job.options.key)

    def pull(self, job: JobRecord) -> None:
        """Take a queued job from its place."""
        entry = (-job.priority, job.at, job.id)
        if job.losses >= SUSPECT_LOSSES:
            (self.suspects if job.losses < MAX_LOSSES else self.isolated).remove(entry)
        elif job.options is None or not job.options.key:
            self.queued.remove(entry)
        else:
            self._keyed.remove((job.options.key, entry))
            self._update_head(job.options.key)

    def first(self) -> QueueEntry | None:
        """Return the first job that the limits allow to start, apart from suspects."""
        has_room = not self.is_limited or self.has_room("")
        entry: QueueEntry | None = self.queued[0] if has_room and self.queued else None
        if self._heads and self.open_heads and (has_room or self.record.limits.per_key):
            entry = self.open_heads[0] if entry is None else min(entry, self.open_heads[0])
        return entry

    def _update_head(self, key: str) -> None:
        if (old := self._heads.pop(key, None)) is not None:
            old[1].remove(old[0])
        found = next(self._keyed.irange((key, (-math.inf, 0.0, 0))), None)
        if found is not None and found[0] == key:
            heads = self.blocked_heads if self.record.limits.per_key and not self.has_room(key) else self.open_heads
            heads.add(found[1])
            self._heads[key] = found[1], heads

    # --- limits -------------------------------------------------------------------------------------------------------

    def has_room(self, key: str) -> bool:
        """Whether the limits allow a job with this key to start."""
        limits = self.record.limits
        if 0 < limits.max_running <= (self._running.get(key, 0) if limits.per_key else self._running_total):
            return False
        window = self.windows.get(key if limits.per_key else "")
        return window is None or window.count < limits.rate

    def count_running(self, key: str, change: int) -> None:
        """The code of a job has begun (1) or ended (-1)."""
        self._running_total += change
        if count := self._running.pop(key, 0) + change:
            self._running[key] = count
        if key:
            self._update_head(key)

    def count_start(self, key: str, now: float) -> None:
        """A job has started. Call it only for a task with a rate."""
        limits = self.record.limits
        key = key if limits.per_key else ""
        window = self.windows.get(key) or RateWindow(self.record.name, key)
        self.put_window(advance_window(window, limits, now, adds_start=True))

    def expire_starts(self, key: str, now: float) -> None:
        """Forget the starts of a window that no longer count."""
        self.put_window(advance_window(self.windows[key], self.record.limits, now))

    def put_window(self, window: RateWindow) -> None:
        """Store a window, or delete it if it is empty."""
        if (old := self.windows.pop(window.key, None)) is not None:
            self._rate_timers.remove((old.wakeup, old.task, old.key))
        if window.starts:
            self.windows[window.key] = window
            self._rate_timers.add((window.wakeup, window.task, window.key))
        if window.key:
            self._update_head(window.key)

    def set_limits(self, limits: TaskLimits, now: float) -> None:
        """Change the limits. This looks at the keys with running or recently started jobs, and not at the queue."""
        old, self.record.limits, self.is_limited = self.record.limits, limits, limits != NO_LIMITS
        if (old.rate, old.period, old.per_key) != (limits.rate, limits.period, limits.per_key):
            for window in list(self.windows.values()):
                self.put_window(convert_window(window, old, limits, now))
        for key in filter(None, self._running):
            self._update_head(key)
