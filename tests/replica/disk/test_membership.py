"""The saved membership never goes back, whichever of its sources is late."""

import pytest

from octopii.raft import ConfState
from octopii.replica.apply.members import Member, Members
from octopii.replica.disk.membership import SavedMembership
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
