"""`TaskJobs`: the queued jobs of one task, and which of them its limits allow to start.

Jobs with a key are sorted by it, and only the first job of each key competes with other jobs. So the search for a job
never passes over one that waits for its limit. These orders follow from the records, so no snapshot has them.
"""

import math
from collections import Counter
from itertools import islice
from typing import Final, TypeAlias

import msgspec
from sortedcontainers import SortedList

from octopii.jobs.limits import MAX_TIMERS_PER_ENTRY
from octopii.jobs.messages import NO_LIMITS, DeclaredTask, JobRecord, JobState, LimitName, TaskLimits
from octopii.jobs.rates import RateWindow, advance_window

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
    """What is stored of a task. `is_drained` says that a claim has found too few jobs since the last arrival.

    Windows with an earlier rate are among the first `stale_windows` of the task.
    """

    name: str
    queue: str
    arrivals: int = 0
    is_drained: bool = True
    succeeded: int = 0
    failed: int = 0
    failed_attempts: int = 0
    limits: TaskLimits = NO_LIMITS
    stale_windows: int = 0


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
        self.has_suspects: bool = False
        """Whether either of these two has a job. Asking a sorted list costs a call."""
        self.counts: Final[Counter[JobState]] = Counter()
        self.keys: Final[dict[str, int]] = {}
        """The jobs by idempotency key."""
        self.unique: Final[dict[tuple[str, bytes], int]] = {}
        """The unique jobs that wait for their first attempt, by their key and arguments."""
        self.unfit: Final[set[int]] = set()
        """The waiting jobs that a worker has postponed because of their arguments. Only the status may use
        them, because no snapshot has them: a node that has loaded one learns of a job at its next postponement."""
        self.workers: Final[dict[int, DeclaredTask]] = {}
        """What each worker that runs the task has declared, by its lease."""
        self.windows: Final[dict[str, RateWindow]] = {}
        """The recent starts by key; under the empty key if the rate is for the whole task. They are in the order of
        their last change, also in a snapshot."""
        self._rate_timers = rate_timers
        self._keyed: SortedList[tuple[str, QueueEntry]] = SortedList()
        self._heads: dict[str, tuple[QueueEntry, SortedList[QueueEntry]]] = {}  # by key, with the list that has it
        self._running: dict[str, int] = {}  # by key, with the jobs whose code goes on after their attempt
        self._running_total = 0
        self.running_plain: int = 0
        """The running jobs without options. They need no `count_running`, because they have no key."""
        self._isolated_keys: dict[str, int] = {}  # how many of `isolated` have each key

    # --- queued jobs --------------------------------------------------------------------------------------------------

    def push(self, job: JobRecord) -> None:
        """Give a queued job its place."""
        entry = (-job.priority, job.at, job.id)
        if job.losses >= MAX_LOSSES:
            self.isolated.add(entry)
            self._count_key(self._isolated_keys, job.limit_key, 1)
            self.has_suspects = True
        elif job.losses >= SUSPECT_LOSSES:
            self.suspects.add(entry)
            self.has_suspects = True
        elif job.options is None or not job.options.key:
            self.queued.add(entry)
        else:
            self._keyed.add((job.options.key, entry))
            self._update_head(job.options.key)

    def pull(self, job: JobRecord) -> None:
        """Take a queued job from its place."""
        entry = (-job.priority, job.at, job.id)
        if job.losses >= MAX_LOSSES:
            self.isolated.remove(entry)
            self._count_key(self._isolated_keys, job.limit_key, -1)
            self.has_suspects = bool(self.suspects or self.isolated)
        elif job.losses >= SUSPECT_LOSSES:
            self.suspects.remove(entry)
            self.has_suspects = bool(self.suspects or self.isolated)
        elif job.options is None or not job.options.key:
            self.queued.remove(entry)
        else:
            self._keyed.remove((job.options.key, entry))
            self._update_head(job.options.key)

    def first(self) -> QueueEntry | None:
        """Return the first job that the limits allow to start, apart from suspects."""
        has_room = not self.is_limited or self.has_room("")
        entry: QueueEntry | None = next(iter(self.queued), None) if has_room else None
        if self._heads and self.open_heads and (has_room or self.record.limits.per_key):
            entry = self.open_heads[0] if entry is None else min(entry, self.open_heads[0])
        return entry

    def _update_head(self, key: str) -> None:
        if (old := self._heads.pop(key, None)) is not None:
            old[1].remove(old[0])
        found = next(self._keyed.irange((key, (-math.inf, 0.0, 0))), None)
        if found is not None and found[0] == key:
            window = self.windows.get(key)  # it may be left from a rate for each key
            is_blocked = not self.has_room(key) if self.record.limits.per_key else window is not None and window.is_full
            heads = self.blocked_heads if is_blocked else self.open_heads
            heads.add(found[1])
            self._heads[key] = found[1], heads

    # --- limits -------------------------------------------------------------------------------------------------------

    def has_room(self, key: str) -> bool:
        """Whether the limits allow a job with this key to start, unless it is isolated."""
        return self.reached_limit(key) is None

    def reached_limit(self, key: str, *, is_isolated: bool = False) -> LimitName | None:
        """Return the limit that keeps a job with this key from starting.

        The last room is kept for an isolated job. Otherwise, busy workers would use it before any worker is free.
        """
        limits = self.record.limits
        kept = not is_isolated and (key in self._isolated_keys if limits.per_key else bool(self._isolated_keys))
        running = self._running.get(key, 0) if limits.per_key else self._running_total
        if not (limits.per_key and key):
            running += self.running_plain
        if 0 < limits.max_running <= kept + running:
            return "max_running"
        window = self.windows.get(key if limits.per_key else "")
        count, rate = (0, limits.rate) if window is None else (window.count, window.limits.rate)
        return "rate" if 0 < rate <= kept + count else None

    def count_running(self, key: str, change: int) -> None:
        """The code of a job has begun (1) or ended (-1)."""
        self._running_total += change
        self._count_key(self._running, key, change)

    def _count_key(self, counts: dict[str, int], key: str, change: int) -> None:
        if count := counts.pop(key, 0) + change:
            counts[key] = count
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
        """Change the limits. This does not look at the queue, and leaves most windows to `convert_windows`."""
        old, self.record.limits, self.is_limited = self.record.limits, limits, limits != NO_LIMITS
        if (old.rate, old.period, old.per_key) != (limits.rate, limits.period, limits.per_key):
            self.record.stale_windows = len(self.windows)
            self.convert_windows(now)
        for key in filter(None, (*self._running, *self._isolated_keys)):
            self._update_head(key)

    def convert_windows(self, now: float) -> None:
        """Give the present limits to as many of the stale windows as one entry may."""
        count = min(self.record.stale_windows, MAX_TIMERS_PER_ENTRY)
        self.record.stale_windows -= count
        for key in list(islice(self.windows, count)):
            self.expire_starts(key, now)
