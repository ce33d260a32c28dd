"""Keeps the replicated time current for the queries that read the clock.

A query sees the time of the newest entry, so that no later command or query can see an earlier one. On a quiet cluster
that entry may be hours old. If a query has read such an *outdated* time, its node asks the leader for an empty entry,
and runs the query once more: as soon as the entry is applied, or else after a short wait.
"""

import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from octopii.replica.apply.clock_reading import MAX_TIME_AGE_SECONDS
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.core.replicated_clock import ReplicatedClock
from octopii.version import QUERY_TIME_VERSION
from octopii.wire.entries import EntryItem, ExpireLeases, ReplicatedTime
from octopii.wire.peer_messages import TimeRequest

MAX_WAIT_SECONDS = 0.5
"""Maximum time for which a query waits for the entry. Its client hears nothing, and must not take it for lost."""

MAX_WAIT_SHARE = 0.1
"""The same as a share of its timeout."""


@dataclass(order=True, frozen=True)
class TimeWaiter:
    """Wants a time that was current at `since`. `resume` is called when there is one, and at `until` at the latest."""

    until: float
    since: float
    resume: Callable[[], None] = field(compare=False)


class QueryTime:
    """Asks the leader to log the time, and holds the queries that wait for that."""

    def __init__(
        self,
        node: LocalNode,
        clock: ReplicatedClock,
        pipeline: ApplyPipeline,
        propose: Callable[[EntryItem], None],
        cluster_version: Callable[[], int],
    ) -> None:
        self._node = node
        self.clock: ReplicatedClock = clock
        self._pipeline = pipeline
        self._propose = propose
        self._cluster_version = cluster_version
        self._next_request = self._next_entry = -math.inf
        self._waiters: list[TimeWaiter] = []  # a heap; they count towards the limits of queries and subscriptions
        self.next_wake: float | None = None
        """When to call `resume_late`; None if nobody waits."""

    @property
    def applied(self) -> ReplicatedTime:
        """The time that queries see."""
        return self._pipeline.applied_time

    def refresh(self, since: float) -> bool:
        """Ask for an entry if the applied time was outdated at `since`. Return whether one is worth waiting for."""
        node = self._node
        if node.availability.write_refusal or not self.clock.reading.outdates(self.applied, since):
            return False
        if node.leadership.is_leader:
            self.log_time()
        elif self._cluster_version() < QUERY_TIME_VERSION:
            return False
        elif node.leadership.leader in node.connected and node.clock.now >= self._next_request:
            self._next_request = node.clock.now + node.config.tick_interval / 2  # so that each tick can repeat it
            node.outbox.send(node.leadership.leader, TimeRequest())
        return True

    def log_time(self) -> None:
        """As leader, write an entry for its time alone, unless the last such entry is recent enough."""
        node = self._node
        if node.leadership.is_leader and node.availability.write_refusal is None and node.clock.now >= self._next_entry:
            self._next_entry = node.clock.now + MAX_TIME_AGE_SECONDS
            self._propose(ExpireLeases(node.raft.term, []))

    def wait(self, resume: Callable[[], None], since: float, timeout: float = math.inf) -> None:
        """Call `resume` when the time that a query of `since` needs is applied, or cannot be expected soon."""
        if not self.refresh(since):
            resume()
            return
        until = self._node.clock.now + min(MAX_WAIT_SECONDS, MAX_WAIT_SHARE * timeout)
        self._add(TimeWaiter(until, since, resume))

    def _add(self, waiter: TimeWaiter) -> None:
        heapq.heappush(self._waiters, waiter)
        self.next_wake = self._waiters[0].until

    def review(self) -> None:
        """Resume those who need not wait any longer, and ask again for the others. The leader may have changed."""
        waiters, self._waiters, self.next_wake = self._waiters, [], None
        for waiter in waiters:
            if self.refresh(waiter.since):
                self._add(waiter)
            else:
                waiter.resume()

    def resume_late(self) -> None:
        """Resume those who have waited long enough."""
        while self._waiters and self._waiters[0].until <= self._node.clock.now:
            heapq.heappop(self._waiters).resume()
        self.next_wake = self._waiters[0].until if self._waiters else None
