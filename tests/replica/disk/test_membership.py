"""The saved membership never goes back, whichever of its sources is late."""

from contextlib import contextmanager
from unittest import mock

import pytest

from octopii.errors import LogFull
from octopii.raft import (
    ChangeOperation,
    ConfState,
    Entry,
    EntryKind,
    MembershipChange,
    MembershipStep,
    encode_membership_change,
)
from octopii.replica.apply.members import Member, Members
from octopii.replica.disk.membership import MembershipStore, SavedMembership
from octopii.wire.entries import encode_members
from tests.replica.parts import Parts


def members(*node_ids, host="old"):
    return Members(cluster_id=b"c" * 16, by_id={each: Member(f"{host}:{each}") for each in node_ids})


@pytest.fixture
def directory():
    """A data directory that has saved the voters 1 to 3 as of entry 5."""
    directory = Parts().directory
    directory.membership.save(SavedMembership(5, ConfState(voters=[1, 2, 3]), members(1, 2, 3), applied=2))
    return directory


def test_an_entry_before_the_saved_change_adds_only_its_addresses(directory):
    assert directory.membership.on_applied(3, ConfState(voters=[1, 4]), members(1, 4, host="new"))
    expected = members(1, 2, 3)
    expected.set_address(1, "new:1")
    assert directory.membership.saved == SavedMembership(5, ConfState(voters=[1, 2, 3]), expected, applied=3)


@contextmanager
def full_disk():
    with mock.patch.object(MembershipStore, "save", side_effect=LogFull("full", path="/node-1", needed=1)):
        yield


def commit_removal(directory, node_id, *, index):
    """Do what the writer does for this entry. It gets room on a full disk by deleting the reserve."""
    change = MembershipChange(steps=[MembershipStep(ChangeOperation.REMOVE, node_id)], context=encode_members([]))
    directory.store.reset(index - 1, 1)
    directory.store.append(
        [Entry(term=1, index=index, kind=EntryKind.MEMBERSHIP, data=encode_membership_change(change))]
    )
    directory.membership.save_committed(index)


def test_a_write_that_is_repeated_after_a_full_disk_does_not_undo_a_later_change(directory):
    with full_disk():
        directory.membership.on_applied(6, ConfState(voters=[1, 2, 3]), members(1, 2, 3, host="new"))
    commit_removal(directory, 3, index=7)
    directory.membership.tick()
    assert directory.membership.saved.conf_state.voters == [1, 2]
    assert directory.membership.members.by_id == members(1, 2, host="new").by_id


def test_a_change_builds_on_the_membership_of_a_snapshot_that_a_full_disk_has_held_up(directory):
    with full_disk():
        directory.membership.on_snapshot(20, ConfState(voters=[1, 3, 4]), members(1, 3, 4))
    commit_removal(directory, 3, index=21)
    assert directory.membership.saved.conf_state.voters == [1, 4]
