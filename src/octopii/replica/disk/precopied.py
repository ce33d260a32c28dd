"""Finds the pre-copy in a stored log, for a replay that has to know ahead whether to follow it.

Until the next program has taken a snapshot, the log after the newest one has commands of two programs. Later code can
still replay it, with the logged effects in place of the earlier program's commands.
"""

from collections.abc import Iterable

from octopii.raft import Entry
from octopii.raft.messages import MEMBERSHIP
from octopii.replica.apply.items import has_commands, items_of
from octopii.wire.entries import Effects, SwitchProgram


def find_precopied(entries: Iterable[Entry], until: int | None = None) -> int:
    """Return the hold of a switch if records cover all commands before it; otherwise 0."""
    covered = 0  # the entry up to which no command lacks a record; 0 before the first command
    has_records = is_interrupted = False
    for entry in entries:
        if until is not None and entry.index > until:
            break
        items = items_of(entry)
        if not covered and has_commands(items):
            covered = entry.index - 1
        is_interrupted |= entry.kind == MEMBERSHIP and covered > 0
        for item in items:
            if isinstance(item, Effects) and item.size and item.after <= covered < item.last and not is_interrupted:
                covered = item.last
                has_records = True
            elif isinstance(item, SwitchProgram) and has_records and item.held_at == covered:
                return covered
    return 0
