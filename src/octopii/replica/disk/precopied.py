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
    has_records = False
    is_interrupted = False
    for entry in entries:
        if until is not None and entry.index > until:
            break
        items = items_of(entry)
        if not covered and has_commands(items):
            covered = entry.index - 1
        if entry.kind == MEMBERSHIP and covered:
            # Commands wait for their record, but a change of the members cannot wait behind them. Whoever follows the
            # pre-copy gives it up there, so later records are of no use.
            is_interrupted = True
        for item in items:
            if isinstance(item, Effects) and not is_interrupted and _continues(item, covered):
                covered = item.last
                has_records = True
            elif isinstance(item, SwitchProgram) and has_records and item.held_at == covered:
                # Only the record of the hold completes the state. A pre-copy that ends without a switch leaves none.
                return covered
    return 0


def _continues(record: Effects, covered: int) -> bool:
    """Whether a record reaches beyond entry `covered`, without a gap. The leader logs an empty one if it has failed."""
    return record.size > 0 and record.after <= covered < record.last
