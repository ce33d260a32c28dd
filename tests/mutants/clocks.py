"""Known bugs of replicated time."""

from collections.abc import Callable
from typing import Any

from octopii.wire.entries import ReplicatedTime
from tests.mutants.planting import Mutant

Function = Callable[..., Any]


def count_by_the_wall_clock(right: Function) -> Function:
    """What lasts is counted by the leader's wall clock. An hour ahead for 3 s, it ends all leases, and later none."""

    def wrong(clock: Any) -> Any:
        clock.continue_from(ReplicatedTime(clock._node.clock.utc, clock._node.clock.utc))
        return right(clock)

    return wrong


def date_by_one_clock(right: Function) -> Function:
    """The date is that of the leader's wall clock, whatever the others say."""
    return lambda clock: clock._node.clock.utc_ahead


def count_pauses(right: Function) -> Function:
    """A leader that was paused counts the whole pause at once."""

    def wrong(clock: Any) -> None:
        right(clock)
        clock._countable *= 1e9

    return wrong


def forget_the_time(right: Function) -> Function:
    """Replicated time follows each entry, even if it goes back."""

    def wrong(runner: Any, *args: Any) -> None:
        runner._state.time = ReplicatedTime()
        right(runner, *args)

    return wrong


REPLICA = "octopii.replica."

CLOCK_MUTANTS = [
    Mutant(
        "timeouts by the wall clock",
        19,
        REPLICA + "core.replicated_clock:ReplicatedClock.read",
        count_by_the_wall_clock,
    ),
    Mutant("date by one clock", 19, REPLICA + "core.replicated_clock:ReplicatedClock._median_ahead", date_by_one_clock),
    Mutant("pauses count", 19, REPLICA + "core.replicated_clock:ReplicatedClock.tick", count_pauses, profile="clocks"),
    Mutant("time goes back", 19, REPLICA + "apply.entries:EntryRunner._apply_entry", forget_the_time),
]
