"""A removed member learns of its removal, and helps the members that do not know of it yet."""

import pytest

from octopii.errors import RemovedNode
from octopii.sim.filesystem import survive_none
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.requests import ChangeMembership, Failure, FailureKind, MemberChange, MemberOperation, TransferLeader
from tests.replica.clusters import Cluster, Node


def removal(node_id: int) -> ChangeMembership:
    """Return the request to remove a member."""
    return ChangeMembership(0, [MemberChange(operation=MemberOperation.REMOVE, node_id=node_id)])


def knows(node: Node, removed: int) -> bool:
    """Whether a node knows that another one was removed."""
    return removed in node.replica.membership.members.removed


def is_told(node: Node) -> bool:
    """Whether a node knows that it was removed."""
    return isinstance(node.replica.availability.exclusion, RemovedNode)


def test_the_others_tell_the_removed_member_when_the_leader_dies() -> None:
    """The leader loses power when the removal is committed, and before any other node knows it."""
    cluster = Cluster(1, members=5)
    leader, network = cluster.wait_for_leader(), cluster.world.network
    gone, *others = cluster.followers
    for node in [leader, *others]:
        network.cut(gone.id, node.id)
    cluster.request(leader, removal(gone.id))
    index = leader.replica.store.last_index()
    cluster.world.run_until(lambda: leader.replica.raft.committed >= index, what="the removal is committed")
    assert not any(knows(node, gone.id) for node in others)
    leader.crash(survive_none)
    cluster.world.run_until(lambda: all(knows(node, gone.id) for node in others), what="all know of the removal")
    network.restore_all_links()
    cluster.world.run_until(lambda: is_told(gone), limit=5.0, what="the removed member knows it")


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(5))
def test_a_removed_member_helps_those_who_do_not_know_of_it(seed: int) -> None:
    """One of four members is removed. The leader crashes when only these two know that it is committed.

    The other two need the removed member for three of four voters. It votes and acknowledges until they have applied
    the removal (thesis, section 4.2.2).
    """
    cluster = Cluster(seed, members=4)
    world, network = cluster.world, cluster.world.network
    leader = cluster.wait_for_leader()
    gone, informed, behind = cluster.followers
    network.isolate(behind.id)
    cluster.request(leader, removal(gone.id))
    index = leader.replica.store.last_index()
    world.run_until(lambda: informed.replica.store.last_index() >= index, what="it has the entry")
    network.cut_one_way(leader.id, informed.id)
    world.run_until(lambda: knows(leader, gone.id) and is_told(gone), what="the removed member is told")
    assert not knows(informed, gone.id)
    leader.crash(survive_none)
    network.restore_all_links()
    cluster.wait_for_leader(among=(informed.id, behind.id))
    world.run_until(lambda: knows(informed, gone.id) and knows(behind, gone.id), limit=10.0, what="both know it")


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(8))
def test_the_leader_is_removed_without_a_second_try(seed: int) -> None:
    """It transfers leadership first. The new leader does not know the progress of the others yet, and still accepts the
    change.
    """
    cluster = Cluster(seed)
    leader = cluster.wait_for_leader()
    removed = cluster.client().request(removal(leader.id), timeout=10.0)
    cluster.wait(removed)
    assert removed.error is None
    assert leader.id not in cluster.wait_for_leader().replica.raft.conf_state.voters


def test_a_member_that_was_away_replies_to_a_leader_that_it_does_not_know() -> None:
    """A new node has become the leader while the member was down. The member catches up although it does not know the
    node.
    """
    cluster = Cluster(1)
    world, network = cluster.world, cluster.world.network
    away = cluster.followers[0]
    network.isolate(away.id)
    new = Node(cluster, node_config(4, 3, is_initial_leader=False, peers={}))
    new.start()
    network.cut(away.id, new.id)
    client = cluster.client(at=cluster.wait_for_leader().id)
    for change in (
        MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=new.address),
        MemberChange(operation=MemberOperation.PROMOTE, node_id=4),
    ):
        asked = client.request(ChangeMembership(0, [change]), timeout=10.0)
        cluster.wait(asked)
        assert asked.error is None
        cluster.settle(new)
        world.run(1.0)
    cluster.wait(client.request(TransferLeader(0, 4), timeout=10.0))
    assert cluster.wait_for_leader() is new
    network.restore_all_links()
    world.run_until(lambda: cluster.applied(away), limit=5.0, what="the member has caught up")


def test_the_leader_is_removed_although_its_successor_applies_slowly() -> None:
    """The request reaches the successor before that has applied the entries of the term before."""
    cluster = Cluster(1)
    client, leader = cluster.client(), cluster.wait_for_leader()
    writer = cluster.client()  # it changes its node when its call is late, which would end the request
    cluster.write(client)
    cluster.write(writer)
    cluster.world.conditions.job_time = (0.5, 0.5)
    writer.propose(cluster.name())
    cluster.world.run(0.05)
    asked = client.request(removal(leader.id), timeout=10.0)
    cluster.wait(asked)
    assert asked.error is None


def test_a_change_that_was_forwarded_to_a_frozen_leader_ends_after_the_election() -> None:
    """Its outcome is unknown."""
    cluster = Cluster(1)
    cluster.wait_for_leader().pause()
    asked, other = cluster.followers
    reply = cluster.reply(asked, removal(other.id))
    assert isinstance(reply, Failure)
    assert reply.kind is FailureKind.CONNECTION_LOST
