"""A replay follows a pre-copy only if its records cover every command up to the hold of a switch."""

import pytest

from octopii.raft import Entry, EntryKind
from octopii.replica.disk.precopied import find_precopied
from octopii.wire.entries import Compact, Effects, EntryPayload, ReplicatedTime, SwitchProgram, encode_entry

COMMAND = Compact()
MEMBERSHIP = None


def record(after, last, size=1):
    return Effects(after, last, size, b"x" * size)


def switch(held_at):
    return SwitchProgram(since=0, held_at=held_at, term=1, program="b", base=held_at, hashes={})


def entry(index, item):
    if item is MEMBERSHIP:
        return Entry(term=1, index=index, kind=EntryKind.MEMBERSHIP, data=b"")
    data = encode_entry(EntryPayload(time=ReplicatedTime(), items=[item]))
    return Entry(term=1, index=index, kind=EntryKind.NORMAL, data=data)


CASES = {
    "complete": ([COMMAND, COMMAND, record(10, 11), record(11, 12), switch(12)], 12),
    "no switch": ([COMMAND, COMMAND, record(10, 12)], 0),
    "a command before the first record": ([COMMAND, COMMAND, record(11, 12), switch(12)], 0),
    "a command after the last record": ([COMMAND, COMMAND, record(10, 11), switch(12)], 0),
    "a record that the leader could not make": ([COMMAND, COMMAND, record(10, 12, size=0), switch(12)], 0),
    "a change of the members before all commands": ([MEMBERSHIP, COMMAND, record(11, 12), switch(12)], 12),
    "a change of the members behind a command": ([COMMAND, MEMBERSHIP, record(10, 12), switch(12)], 0),
}
"""The items of entries 11 and later, and the entry up to which a replay follows the pre-copy."""


@pytest.mark.parametrize("case", CASES)
def test_precopy_is_followed_only_if_no_command_lacks_its_record(case):
    items, expected = CASES[case]
    assert find_precopied(entry(index, item) for index, item in enumerate(items, 11)) == expected
