"""A start makes the log continue the newest snapshot, wherever a crash has interrupted the change to that snapshot."""

import pytest

from octopii.errors import CorruptLogError
from octopii.raft import Entry, EntryKind
from octopii.replica.disk.data_directory import DataDirectory
from tests.replica.parts import Parts, write_snapshot

SNAPSHOT_INDEX = 9
SNAPSHOT_TERM = 3


def reopened(indexes, term):
    """Return the log store after a start with these entries, and with the snapshot of `write_snapshot`."""
    parts = Parts()
    directory = parts.directory
    directory.identity.join_cluster(b"c" * 16)
    directory.store.reset(indexes.start - 1, term)
    directory.store.append([Entry(term=term, index=index, kind=EntryKind.NORMAL, data=b"") for index in indexes])
    write_snapshot(parts, b"state")
    directory.sync()
    directory.log.close()
    return DataDirectory(parts.config, vfs=parts.vfs, storage_id=b"s" * 16).store


def test_log_that_agrees_with_the_snapshot_stays():
    store = reopened(range(5, 13), SNAPSHOT_TERM)
    assert (store.first_index(), store.last_index()) == (5, 12)


@pytest.mark.parametrize("indexes", [range(5, 8), range(5, 13)], ids=["behind", "of another leader"])
def test_log_that_the_snapshot_has_replaced_is_deleted(indexes):
    store = reopened(indexes, SNAPSHOT_TERM - 1)
    assert (store.first_index(), store.last_index()) == (SNAPSHOT_INDEX + 1, SNAPSHOT_INDEX)


def test_node_takes_the_term_of_its_snapshot():
    assert reopened(range(5, 8), SNAPSHOT_TERM - 1).hard_state.term == SNAPSHOT_TERM


def test_log_that_begins_after_the_snapshot_is_refused():
    with pytest.raises(CorruptLogError, match="the entries between them are missing"):
        reopened(range(11, 13), SNAPSHOT_TERM)
