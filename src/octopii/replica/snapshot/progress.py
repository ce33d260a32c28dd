"""Tells a snapshot that hangs from one that is large, while it is written or sent.

One long step looks like a hang until it ends. So each long step extends the patience, and the next attempt succeeds.
"""

from octopii.replica.core.local_node import LocalClock

OVERDUE_SECONDS = 3.0
"""Seconds without progress after which commands no longer wait for a snapshot. Their callers wait longer by default."""

HANGING_SECONDS = 30.0
"""Seconds without progress after which an operator has to look."""

STEP_FACTOR = 3
"""Both limits grow by this many times the longest recent step."""

STEP_DECAY = 0.75
"""The share of that step that still counts for the next snapshot, so that a past hang is forgotten."""


class ProgressTimer:
    """Follows one snapshot after the other."""

    def __init__(self, clock: LocalClock) -> None:
        self._clock = clock
        self._began = self._longest_step = 0.0
        self.moved_at: float = 0.0
        self.is_overdue: bool = False
        """It stays set until this snapshot ends, which is outdated once commands have gone on."""
        self.is_hanging: bool = False

    def begin(self) -> None:
        """A snapshot begins."""
        self._began = self.moved_at = self._clock.now
        self._longest_step *= STEP_DECAY
        self.is_overdue = self.is_hanging = False

    def on_progress(self) -> None:
        """A step has ended."""
        self._longest_step = max(self._longest_step, self._clock.running_since(self.moved_at))
        self.moved_at = self._clock.now

    def check(self, expected_seconds: float = 0.0) -> None:
        """Update the verdicts. The time that the whole snapshot is expected to take does not count as a hang."""
        excess = self._clock.running_since(self.moved_at) - STEP_FACTOR * self._longest_step
        invested = self.moved_at - self._began  # another attempt would hold commands for as long again
        self.is_overdue |= excess > OVERDUE_SECONDS + invested
        self.is_hanging = excess > HANGING_SECONDS + expected_seconds
