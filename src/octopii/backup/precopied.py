"""Finds out whether a replay outside a node has to follow a pre-copy, as a standby has.

Until the next program has taken a snapshot, the log after the newest one has commands of two programs. The next one can
still replay it, with the logged effects in place of the earlier commands.
"""

from collections.abc import Iterable

from octopii.raft import Entry
from octopii.replica.apply.precopy import has_commands
from octopii.wire.entries import Effects, SetHold, SwitchProgram, items_of


def find_precopied(entries: Iterable[Entry], until: int | None) -> int:
    """Return the hold up to which records cover all commands, if commands of the next program follow it; else 0."""
    covered = 0  # the entry up to which no command lacks a record; 0 before the first command
    has_records = has_switched = is_released = False
    for entry in entries:
        if until is not None and entry.index > until:
            break
        for item in items_of(entry):
            if has_commands([item]):
                if is_released:
                    return covered
                covered = covered or entry.index - 1
            elif has_switched:
                is_released |= isinstance(item, SetHold) and not item.program
            elif isinstance(item, Effects) and item.size and item.after <= covered < item.last:
                covered = item.last
                has_records = True
            elif isinstance(item, SwitchProgram):
                has_switched = item.held_at == covered and has_records
    return 0
