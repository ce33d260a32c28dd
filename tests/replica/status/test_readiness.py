"""A node says that it is ready only while it accepts calls."""

import pytest
from msgspec.structs import force_setattr

from octopii.errors import RemovedNode
from octopii.replica.apply.work import FailureCause, LocalFailure
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.peer_messages import Diagnosis, Fitness, Resource
from octopii.wire.requests import ChangeMembership, Done, MemberChange, MemberOperation
from tests.replica.clusters import Cluster, Node


def missing(node: Node) -> str:
    """Return why a node is not ready."""
    return "; ".join(node.replica.status.readiness.missing())


def wait_until_ready(cluster: Cluster) -> Cluster:
    """Wait until all nodes are ready."""
    cluster.world.run_until(lambda: not any(map(missing, cluster.nodes.values())), what="all are ready")
    return cluster


def test_no_node_is_ready_before_its_new_cluster_accepts_calls() -> None:
    """The first node leads and has applied its log, but waits for the disks of the others."""
    cluster = Cluster(1, start=False)
    for node in cluster.nodes.values():
        node.start()
    for node_id in (2, 3):
        cluster.nodes[node_id].stall_disk(True)
    cluster.world.run(3.0)
    assert cluster.nodes[1].replica.status.report()["not_ready"] == ["its cluster is being created"]
    assert all(map(missing, cluster.nodes.values()))
    for node_id in (2, 3):
        cluster.nodes[node_id].stall_disk(False)
    wait_until_ready(cluster)


@pytest.mark.parametrize("leads", [True, False])
def test_a_node_is_not_ready_once_it_has_lost_its_connections(leads: bool) -> None:
    """It does not wait until Raft gives up the leader."""
    cluster = wait_until_ready(Cluster(1, election_timeout=2.0))
    node = cluster.wait_for_leader() if leads else cluster.followers[0]
    cluster.world.network.isolate(node.id)
    cluster.world.run_until(lambda: not node.replica.node.connected)
    assert ("cannot reach a majority" if leads else "cannot reach its leader") in missing(node)
    cluster.world.network.restore_all_links()
    wait_until_ready(cluster)


def test_a_learner_that_hears_nothing_is_not_ready() -> None:
    """It starts no election, and names its leader for a while."""
    cluster = Cluster(1)
    leader, learner = cluster.wait_for_leader(), Node(cluster, node_config(4, 4))
    learner.start()
    change = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=learner.address)
    assert isinstance(cluster.reply(leader, ChangeMembership(0, [change])), Done)
    wait_until_ready(cluster)
    cluster.world.network.cut_one_way(leader.id, 4)
    cluster.world.run(0.7)
    assert missing(learner) == f"it gets no messages from its leader, node {leader.id}"


def test_a_node_is_not_ready_while_it_catches_up_after_a_partition() -> None:
    """Its process is the same, and it needs no snapshot."""
    cluster = wait_until_ready(Cluster(1))
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    cluster.world.network.isolate(follower.id)
    cluster.write(cluster.client(at=leader.id), 3)
    cluster.world.run(2.0)
    cluster.world.conditions.job_time = (1.5, 1.5)
    cluster.world.network.restore_all_links()
    cluster.world.run(1.0)
    assert missing(follower).startswith("it has not caught up with the leader")
    cluster.world.conditions.job_time = (0.0, 0.001)
    wait_until_ready(cluster)


def test_a_leader_is_not_ready_from_the_beginning_of_its_stop() -> None:
    """It still has its connections while it transfers leadership."""
    cluster = wait_until_ready(Cluster(1))
    leader, seen = cluster.wait_for_leader(), list[str]()
    cluster.world.at(0.0, lambda: seen.append(missing(leader)))
    leader.stop()
    assert seen == ["it is shutting down"]


def test_a_full_disk_a_halt_and_an_exclusion_each_have_a_text() -> None:
    """All that hold are named."""
    node = wait_until_ready(Cluster(1)).followers[0]
    node.replica.core.writer.is_disk_full = True
    node.replica.availability.halt(LocalFailure(7, "it diverged", FailureCause.DIVERGENCE))
    node.replica.availability.exclude(RemovedNode("removed"))
    refused, halted, disk = node.replica.status.readiness.missing()
    assert refused == "the cluster refuses it: removed"
    assert halted == "it has stopped applying commands at entry 7: it diverged"
    assert disk.startswith("its disk is nearly full")


def test_a_node_with_a_member_list_has_not_started_while_it_is_a_learner() -> None:
    """Without a list, a learner may be meant to stay one."""
    cluster = Cluster(1)
    learner = Node(cluster, node_config(4, 4))
    learner.start()
    change = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=learner.address)
    assert isinstance(cluster.reply(cluster.wait_for_leader(), ChangeMembership(0, [change])), Done)
    wait_until_ready(cluster)
    assert learner.replica.status.report()["started"]
    force_setattr(learner.replica.config, "members", (learner.address,))
    status = learner.replica.status.report()
    assert (status["caught_up"], status["started"]) == (True, False)


def test_a_sick_node_with_a_full_disk_has_started() -> None:
    """`systemctl start` would otherwise never return."""
    replica = wait_until_ready(Cluster(1)).followers[0].replica
    replica.availability.set_diagnosis(Diagnosis(Fitness.SICK, Resource.DISK))
    replica.core.writer.is_disk_full = True
    status = replica.status.report()
    assert (len(status["not_ready"]), status["started"]) == (2, True)
