"""The programs that have run in a data directory, and which of them has logged an entry.

A call is judged by the shapes of the program that ran when it entered the log. So a program that has logged nothing
holds nobody up, and one that has is not forgotten before a snapshot includes its entries.
"""

from collections.abc import Sequence

from octopii.program import ProgramRecord
from octopii.raft import Entry

MAX_PROGRAMS = 16
"""Programs that a data directory remembers. Each start compares its commands with theirs."""


def find_writer(programs: Sequence[ProgramRecord], entry: Entry) -> int:
    """Return the position of the program that ran when an entry came. A higher term has replaced an earlier entry."""
    later = (at for at, each in enumerate(programs) if entry.index > each.log_index or entry.term > each.log_term)
    return max(later, default=0)


def add_program(
    programs: Sequence[ProgramRecord], new: ProgramRecord, *, snapshot_index: int
) -> tuple[ProgramRecord, ...] | None:
    """Return the programs once `new` has started; None if there are too many whose entries no snapshot includes."""
    if not programs:  # it has accepted the entries so far
        return (ProgramRecord(new.command_version, new.shapes),)
    if programs[-1].has_same_commands(new):
        return tuple(programs)
    kept = [*programs, new]
    if len(kept) <= MAX_PROGRAMS:
        return tuple(kept)
    # A program may be forgotten if no start has to judge its calls: it has logged none, or a snapshot includes them.
    for at, (program, following) in enumerate(zip(programs, kept[1:], strict=True)):
        has_logged = (following.log_index, following.log_term) != (program.log_index, program.log_term)
        if not has_logged or following.log_index <= snapshot_index:
            return (*kept[:at], *kept[at + 1 :])
    return None
