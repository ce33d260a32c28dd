"""How ready-made state machines recognise commands of release 0.1, to apply them as that release did.

0.1 had only the date. `octopii migrate` makes it the monotonic time too, which in any other cluster begins at 0.
"""

from octopii.state_machine import Clock

_EARLIEST_DATE = 1_700_000_000.0
"""In UTC seconds, before 0.1. A monotonic clock that began at 0 gets there after 53 years."""


def is_migrated(clock: Clock) -> bool:
    """Whether the state began under 0.1."""
    return clock.monotonic() > _EARLIEST_DATE


def retention_start(clock: Clock) -> float:
    """Return `clock.monotonic()`; for a command of 0.1 in whole seconds, which is all that its snapshots have."""
    now = clock.monotonic()
    return now // 1 if now > _EARLIEST_DATE and now == clock.now() else now
