"""Which program each committed entry belongs to, and which entries a switch has cancelled.

This reads the log without `replica/apply/gate.py`, so that a bug there does not hide itself.
"""

from bisect import bisect_right
from operator import itemgetter

from octopii.raft import Entry
from octopii.replica.apply.items import items_of
from octopii.wire.entries import NameProgram, SetHold, SwitchProgram


class ProgramLog:
    """Follows the committed entries in order."""

    def __init__(self) -> None:
        self.named: list[tuple[int, str]] = []
        """The entries that have made a program active, with its name."""
        self.switches: dict[int, SwitchProgram] = {}
        """Those that have taken effect, by index."""
        self._held_at = 0

    def follow(self, entry: Entry) -> None:
        """Read the next entry."""
        for item in items_of(entry):
            if isinstance(item, NameProgram) and not self.named:
                self.named.append((entry.index, item.program))
            if not (self.named and isinstance(item, SetHold | SwitchProgram)):
                continue
            if (item.since, item.held_at) != (self.named[-1][0], self._held_at):
                continue
            if isinstance(item, SetHold):
                self._held_at = entry.index if item.program else 0
            elif item.term == entry.term:
                self.named.append((entry.index, item.program))
                self.switches[entry.index], self._held_at = item, entry.index

    def program_at(self, index: int) -> str:
        """Return the active program after an entry. The first one counts from the start; empty while there is none."""
        position = bisect_right(self.named, index, key=itemgetter(0))
        return self.named[max(position - 1, 0)][1] if self.named else ""

    @property
    def cancelled(self) -> list[range]:
        """The entries whose commands have no effect."""
        return [range(switch.base + 1, index + 1) for index, switch in self.switches.items()]
