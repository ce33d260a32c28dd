"""The changes of the members that a leader refuses, and whether the caller may try again."""

import pytest

from octopii.errors import ConfigError, NoLeader, NotApplied
from octopii.raft import ChangeInProgress, ChangeRefused, ProposalDropped
from octopii.wire.requests import ChangeMembership, MemberChange, MemberOperation
from tests.replica.clusters import Cluster

ADD = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address="127.0.0.1:9004")


@pytest.fixture
def leader():
    """The replica of a sole voter."""
    cluster = Cluster(1, members=1)
    cluster.write(cluster.client())
    return cluster.wait_for_leader().replica


def change(leader, *changes):
    leader.cluster.leader_requests.serve(ChangeMembership(0, list(changes)))


def test_the_last_voter_is_not_removed(leader):
    with pytest.raises(ConfigError, match="without a voter"):
        change(leader, MemberChange(operation=MemberOperation.REMOVE, node_id=1))


def test_no_change_is_made_while_the_cluster_is_being_created(leader):
    leader.membership.members.pending_voters.add(2)
    with pytest.raises(NotApplied, match="still being created"):
        change(leader, ADD)


@pytest.mark.parametrize(
    ("error", "expected"), [(ChangeRefused, ConfigError), (ChangeInProgress, NoLeader), (ProposalDropped, NoLeader)]
)
def test_a_first_change_that_raft_drops_is_retried_unless_it_is_invalid(leader, monkeypatch, error, expected):
    def drop(*_):
        raise error("dropped")

    monkeypatch.setattr(type(leader.raft), "propose_membership", drop)
    with pytest.raises(expected, match="dropped"):
        change(leader, ADD)
