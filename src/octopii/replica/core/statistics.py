"""What a replica counts, for metrics, the status page and `octopii status --json`.

The parts of a replica add to these numbers where something happens: once per request, log entry or sync, and never once
per command. `Statistics.report` returns them as JSON values. All numbers begin at 0 when the process starts, and only
grow. Whatever has a present value, such as the length of a queue, is not counted here but read by `status.py`.

A command passes these stages, each with a histogram of its duration:

    queue        on the leader, until the Raft core accepts its log entry; mostly the sync of the entry before it
    replicate    on the leader, from there until a majority has the entry on disk
    apply        on every replica, from there until the state machine has run
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from octopii.raft import Role, SoftState
from octopii.wire.entries import CommandResult
from octopii.wire.requests import FailureKind

BOUNDS_SECONDS: Final = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
"""Upper bounds of a histogram's buckets. A last bucket has everything above."""

MAX_ENTRIES_IN_PROGRESS = 4096
"""Entries whose stages are timed at once. With more, the oldest are left out."""

_UNKNOWN_OUTCOMES = frozenset({
    FailureKind.CALL_TIMEOUT, FailureKind.CONNECTION_LOST, FailureKind.SESSION_EXPIRED, FailureKind.OUTCOME_UNKNOWN,
})  # fmt: skip


class Histogram:
    """Durations by size. To record one, call `observe(seconds)`.

    That only appends to a list, which costs no call of a Python function. `collect` counts them later.
    """

    def __init__(self) -> None:
        self.new: list[float] = []
        self.observe: Final[Callable[[float], None]] = self.new.append
        self._counts = [0] * (len(BOUNDS_SECONDS) + 1)
        self._sum = 0.0

    def collect(self) -> None:
        """Count what was observed since the last time."""
        for seconds in self.new:
            self._counts[bisect_left(BOUNDS_SECONDS, seconds)] += 1
        self._sum += sum(self.new)
        self.new.clear()

    def report(self) -> dict[str, object]:
        """Return the number of durations per bucket, and their sum."""
        self.collect()
        return {"counts": list(self._counts), "sum": self._sum}


class CallStatistics:
    """The commands, or the queries, that this node has received from clients, by outcome.

    A client that repeats a call after a failure is counted again. `seconds` has one duration per request, which may
    carry many calls.
    """

    def __init__(self) -> None:
        self.seconds: Final = Histogram()
        self.cost: float = 0.0
        """The seconds for which the user's state machine has run for each of the last calls."""
        self._succeeded = 0
        self._rejected = 0
        self._not_applied = 0
        self._outcome_unknown = 0

    def on_results(self, results: list[CommandResult], seconds: float, cost_us: int = 0) -> None:
        """Count a request that was served."""
        if cost_us:
            self.cost = (self.cost + cost_us / 1e6 / len(results)) / 2
        succeeded = type(results[0]) is bytes if len(results) == 1 else list(map(type, results)).count(bytes)
        self._succeeded += succeeded
        self._rejected += len(results) - succeeded
        self.seconds.observe(seconds)

    def on_failure(self, kind: FailureKind, calls: int) -> None:
        """Count a request that failed."""
        if kind in _UNKNOWN_OUTCOMES:
            self._outcome_unknown += calls
        else:
            self._not_applied += calls

    def report(self) -> dict[str, int]:
        """Return the number of calls by outcome."""
        return {
            "succeeded": self._succeeded,
            "rejected": self._rejected,
            "not_applied": self._not_applied,
            "outcome_unknown": self._outcome_unknown,
        }


class SnapshotCounts(msgspec.Struct):
    """Snapshots that this node took, failed to take, and received from the leader to replace its own state."""

    taken: int = 0
    failed: int = 0
    installed: int = 0


class Statistics:
    """See the module's docstring. All times are monotonic seconds."""

    def __init__(self) -> None:
        self.commands: Final = CallStatistics()
        self.queries: Final = CallStatistics()
        self.queue: Final = Histogram()
        self.replicate: Final = Histogram()
        self.apply: Final = Histogram()
        self.sync: Final = Histogram()
        self.snapshots: Final = SnapshotCounts()
        self.applied_commands: int = 0
        """Commands that the state machine of this replica has run, whichever node received them."""
        self.elections: int = 0
        """Elections that this node has started."""
        self.leader_changes: int = 0
        self.applied_at: float = 0.0
        self.queried_at: float = 0.0
        """When the apply thread last finished entries, and when queries."""
        self.committed_at: float = 0.0
        """When the entries that were applied last had been committed."""
        self.commit_seconds: float = 0.0
        self.read_index_seconds: float = 0.0
        """How long the last command of this node, and its last query, have waited for a majority."""
        self.longest_sync: float = 0.0
        self.longest_apply_stage: float = 0.0
        self.longest_apply: float = 0.0
        """The longest durations since `WaitMeter` has taken them. The last leaves out the time behind queries."""
        self._last_state = SoftState(leader=0, role=Role.FOLLOWER, term=0)
        self._proposed: deque[tuple[int, float]] = deque(maxlen=MAX_ENTRIES_IN_PROGRESS)
        self._committed: deque[tuple[int, float]] = deque(maxlen=MAX_ENTRIES_IN_PROGRESS)
        self._histograms = {
            "command": self.commands.seconds,
            "query": self.queries.seconds,
            "queue": self.queue,
            "replicate": self.replicate,
            "apply": self.apply,
            "sync": self.sync,
        }

    def on_soft_state(self, state: SoftState) -> None:
        """The leader, this node's role or the term has changed."""
        campaigned = self._last_state.role in (Role.CANDIDATE, Role.LEADER)
        # An election that is won within one pass of the driver is only seen by its result.
        if state.role is Role.CANDIDATE or (state.role is Role.LEADER and not campaigned):
            self.elections += 1
        if state.leader and (state.leader, state.term) != (self._last_state.leader, self._last_state.term):
            self.leader_changes += 1
        self._last_state = state

    def on_proposed(self, index: int, now: float, *, waited: float) -> None:
        """As leader, the Raft core has accepted an entry, whose oldest command has `waited` this long."""
        self.queue.observe(waited)
        self._proposed.append((index, now))

    def on_committed(self, index: int, now: float) -> None:
        """All entries up to `index` are committed, and go to the apply thread."""
        while self._proposed and self._proposed[0][0] <= index:
            self.replicate.observe(now - self._proposed.popleft()[1])
        self._committed.append((index, now))

    def on_applied(self, index: int, commands: int, now: float) -> None:
        """The state machine has run the commands of all entries up to `index`."""
        self.applied_commands += commands
        self.applied_at = now
        while self._committed and self._committed[0][0] <= index:
            committed_at = self.committed_at = self._committed.popleft()[1]
            self.apply.observe(now - committed_at)
            if now - committed_at > self.longest_apply_stage:
                self.longest_apply_stage = now - committed_at
                self.longest_apply = now - max(committed_at, self.queried_at)

    def on_leadership_lost(self) -> None:
        """The entries in progress may never be committed."""
        self._proposed.clear()

    def tick(self) -> None:
        """Count what was observed, so that the lists stay short."""
        for histogram in self._histograms.values():
            if histogram.new:
                histogram.collect()

    def report(self) -> dict[str, object]:
        """Return all numbers as JSON values."""
        return {
            "applied_commands": self.applied_commands,
            "commands": self.commands.report(),
            "queries": self.queries.report(),
            "elections": self.elections,
            "leader_changes": self.leader_changes,
            "snapshots": msgspec.to_builtins(self.snapshots),
            "seconds": {name: histogram.report() for name, histogram in self._histograms.items()},
            "seconds_bounds": list(BOUNDS_SECONDS),
        }
