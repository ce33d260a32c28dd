"""Tells whether the time of the newest entry is too old for a query."""

import math

import msgspec

from octopii.wire.entries import ReplicatedTime

MAX_TIME_AGE_SECONDS = 1.0
"""Age from which the time of an entry is outdated. A leader logs the time for queries at most this often."""


class ClockReading(msgspec.Struct, frozen=True, gc=False):
    """What the leader's replicated clock has shown, and when that was by this node's monotonic clock.

    The defaults stand for a leader that has not told its time yet, so that every time counts as outdated.
    """

    time: ReplicatedTime = ReplicatedTime()
    taken_at: float = -math.inf

    def outdates(self, logged: ReplicatedTime, moment: float) -> bool:
        """Whether a logged time was outdated at a moment of this node's monotonic clock."""
        # Only the date advances in an outage, and only the monotonic time keeps its pace if system clocks are set back.
        ahead = max(self.time.monotonic - logged.monotonic, self.time.utc - logged.utc) / 1e9
        return ahead + moment - self.taken_at > MAX_TIME_AGE_SECONDS
