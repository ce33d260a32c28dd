"""What a node concludes from the handshakes of its peers, and from their refusals."""

from contextlib import nullcontext

import pytest

from octopii.config import Config
from octopii.errors import RefusedError, RemovedNode, WipedNode, WrongCluster
from octopii.replica.cluster.bootstrap import BootstrapCheck
from octopii.wire.handshake import ConnectionKind, Hello
from tests.replica.cluster.member_lists import A, B, listed_cluster


def test_an_initial_leader_ignores_a_node_that_is_not_its_peer():
    check = BootstrapCheck(Config(node_id=1, peers={2: B}, is_initial_leader=True), storage_id=b"s" * 16)
    check.on_hello(Hello(kind=ConnectionKind.NODE, node_id=9, cluster_id=b"c" * 16))
    assert (check.missing, check.is_superseded) == ([2], False)


@pytest.mark.parametrize(
    ("own", "was_empty", "member_ids", "is_superseded"),
    [
        (1, True, (), True),
        (1, False, (1, 2), True),
        (3, False, (), True),
        (1, False, (), False),
        (3, False, (2,), False),
    ],
)
def test_an_initial_leader_waits_only_for_a_cluster_that_may_have_been_created_with_it(
    own, was_empty, member_ids, is_superseded
):
    """Any other cluster is an error."""
    check = BootstrapCheck(Config(node_id=own, peers={2: B}, is_initial_leader=True), storage_id=b"s" * 16)
    if was_empty:
        check.on_hello(Hello(kind=ConnectionKind.NODE, node_id=2))
    with nullcontext() if is_superseded else pytest.raises(RefusedError, match="already belongs to cluster"):
        check.on_hello(Hello(kind=ConnectionKind.NODE, node_id=2, cluster_id=b"c" * 16, member_ids=member_ids))
    assert check.is_superseded is is_superseded


@pytest.mark.parametrize("error", [WipedNode, RemovedNode])
def test_an_empty_listed_node_whose_id_is_refused_waits_for_another(error):
    node = listed_cluster(start=False).by_name[A]
    node.start()
    node.replica.on_outbound_refused(2, error("refused"), B)
    assert node.replica.availability.exclusion is None


@pytest.mark.parametrize("pending", [set(), {2}])
def test_only_the_leader_of_an_unfinished_cluster_suspects_a_second_initial_leader(pending):
    leader = listed_cluster().leader.replica
    peer = leader.raft.peers()[0]
    leader.membership.members.pending_voters = pending
    leader.on_outbound_refused(peer, WrongCluster("refused"), B)
    assert ("also started as initial leader" in leader.cluster.peers.refusals[peer]) is bool(pending)
