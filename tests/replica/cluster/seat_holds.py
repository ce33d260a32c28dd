"""A state machine whose state expires with replicated time."""

from octopii import TypedStateMachine, command
from octopii.errors import CommandError


class Holds(TypedStateMachine, transactional=False):
    """Seats that are held for a while. It records what it found at each compaction."""

    holds: dict[str, float]
    compactions: list[float]
    is_stuck: bool = False

    @command
    def hold(self, seat: str, seconds: float) -> None:
        if seat in self.holds:
            raise CommandError("taken")
        self.holds[seat] = self.clock.monotonic() + seconds

    @command
    def get_stuck(self) -> None:
        self.is_stuck = True

    def next_wakeup(self) -> float | None:
        return min(self.holds.values(), default=None)

    def compact(self) -> None:
        self.compactions.append(self.clock.monotonic())
        if not self.is_stuck:
            self.holds = {seat: until for seat, until in self.holds.items() if until > self.clock.monotonic()}
