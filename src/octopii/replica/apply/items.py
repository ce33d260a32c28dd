"""What a log entry contains, for code that looks at it without applying it."""

from collections.abc import Sequence

from octopii.raft import Entry, EntryKind
from octopii.wire.entries import USER_BATCHES, Compact, decode_entry


def items_of(entry: Entry) -> Sequence[object]:
    """Return the items of an entry; those of the Raft core have none."""
    return decode_entry(entry.data).items if entry.kind is EntryKind.NORMAL and entry.data else ()


def has_commands(items: Sequence[object]) -> bool:
    """Whether an entry with these items may run the user's code."""
    return any(type(item) in USER_BATCHES or type(item) is Compact for item in items)
