"""Replicated time that a test controls."""

from octopii.state_machine import Clock
from octopii.testing.scratch import TemporaryDirectories

START_TIME = 1_700_000_000.0
"""Default start of a manual clock, in UTC seconds (14 November 2023)."""


class ManualClock(Clock):
    """A clock for `StateMachine.use_clock`. It advances only when the test says so.

        state_machine.use_clock(clock := ManualClock())
        state_machine.apply(b"...")
        clock.next_entry(seconds=60)        # a minute later, at the next index, so with other random numbers

    `advance` and `set` work as on every clock outside of a cluster: `advance` lets time pass, and `set` only changes
    the date. A state machine with this clock also has a `scratch_dir`, which is deleted with the clock.
    """

    __slots__ = ()

    def __init__(self, time: float = START_TIME, *, index: int = 1, term: int = 1) -> None:
        """Start at `time` (UTC seconds), log index and term; `monotonic()` starts at 0.

        Raises `ValueError` for a time that is negative or not finite.
        """
        super().__init__()
        self.octopii_environment.create_scratch_dir = TemporaryDirectories().create
        self.set(time, index=index, term=term)

    def next_entry(self, *, seconds: float = 0.0, term: int | None = None) -> None:
        """Advance to the next log index, `seconds` later, optionally in a later term. This also changes `rng`.

        In a cluster, several commands may share an entry. To test that, apply them without a call in between.
        """
        self.advance(seconds)
        self.set(self.now(), index=self.index + 1, term=term)
