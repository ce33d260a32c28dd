"""Nodes that have lost their data create no empty cluster if they have heard of theirs, or are told not to."""

import pytest

from octopii.replica.cluster.joining import REMEMBER_ELECTIONS
from octopii.sim.nemesis.cluster import node_config
from octopii.sim.world.node import Observer
from tests.replica.cluster.member_lists import LONG, A, B, C, listed_cluster, settle, waits_for
from tests.replica.clusters import Cluster, Node

FORGETS = 2 * REMEMBER_ELECTIONS * node_config(1, 1).election_timeout
"""Seconds after which a cluster that was heard of no longer counts as running."""


def wiped_beside_a_stopped_member():
    """A and B began the cluster, and have lost their disks. They have heard from C, which their list lacks."""
    cluster = listed_cluster(2)
    cluster.run_task(cluster.grow(1, keeps_disks=False, rolls=False))
    settle(cluster)
    cluster.world.observer = Observer()  # nobody restarts a node
    wiped = [cluster.by_name[name] for name in (A, B)]
    for node in wiped:
        node.config = node.config.replace(members=[A, B])
        cluster.lose_disk(node)
        node.start()
    cluster.world.run(LONG)
    cluster.by_name[C].kill()
    cluster.world.run(FORGETS)
    return cluster, *wiped


@pytest.mark.slow
def test_empty_nodes_never_forget_a_node_with_data():
    """Not with time, and not at a restart. All of them have to be emptied again."""
    cluster, first, second = wiped_beside_a_stopped_member()
    for node in (first, second):
        node.crash()
        node.start()
    cluster.world.run(LONG)
    assert f"has heard of a cluster with data from {C}" in waits_for(first)
    for node in (first, second):
        assert first.replica.identity.is_empty
        cluster.lose_disk(node)
        node.start()
        cluster.world.run(LONG)
    assert not first.replica.identity.is_empty


def test_a_backup_is_restored_only_by_a_process_that_has_heard_of_no_data():
    """The option may be left over from an earlier restore. The second node needs no restart."""
    cluster, first, _ = wiped_beside_a_stopped_member()
    first.replica.cluster.joining.restores = True
    cluster.world.run(LONG)
    assert "restart this node to restore the backup" in waits_for(first)
    first.kill()
    first.start()
    first.replica.cluster.joining.restores = True
    cluster.world.run_until(lambda: first.replica.cluster.joining.restored_members, limit=LONG)


def test_the_first_node_stays_reachable_until_its_backup_is_ready():
    """An archive may take long to read."""
    cluster, asked = listed_cluster(start=False), []
    cluster.start()
    joining = cluster.by_name[A].replica.cluster.joining
    joining.restores, joining.ask_for_backup = True, lambda: asked.append(True)
    cluster.world.run(LONG)
    assert (bool(asked), joining.restored_members) == (True, [])
    joining.ask_for_backup = lambda: True
    cluster.world.run_until(lambda: joining.restored_members, limit=LONG)


@pytest.mark.parametrize("name", [A, C])
def test_one_listed_node_without_allow_bootstrap_prevents_an_empty_cluster(name):
    """A restore is still possible."""
    cluster = listed_cluster(start=False)
    node, first = cluster.by_name[name], cluster.by_name[A]
    node.config = node.config.replace(allow_bootstrap=False)
    cluster.start()
    cluster.world.run(LONG)
    assert all(each.replica.identity.is_empty for each in cluster.running)
    assert "allow_bootstrap is off" in waits_for(node)
    first.replica.cluster.joining.restores = True
    cluster.world.run_until(lambda: first.replica.cluster.joining.restored_members, limit=LONG)


@pytest.mark.slow
def test_a_node_without_allow_bootstrap_joins_a_running_cluster():
    """So the setting can stay."""
    cluster = listed_cluster()
    node = cluster.by_name[A]
    node.config = node.config.replace(allow_bootstrap=False)
    cluster.lose_disk(node)
    assert settle(cluster) == [4, 2, 3]


def test_an_initial_leader_without_allow_bootstrap_creates_no_cluster():
    """It says why."""
    cluster = Cluster(1, members=1, start=False, allow_bootstrap=False)
    cluster.nodes[1].start()
    cluster.world.run(LONG)
    assert "allow_bootstrap is off" in waits_for(cluster.nodes[1])


def test_a_wiped_initial_leader_remembers_a_member_that_has_dialled_it():
    """Its settings lack that member, and its only peer is empty too."""
    cluster = Cluster(1)
    for node_id in (1, 2):
        cluster.nodes[node_id].kill()
    first = Node(cluster, node_config(1, 2))
    first.start()
    cluster.world.run(LONG)
    cluster.nodes[3].kill()
    first.kill()
    first.start()
    Node(cluster, node_config(2, 2)).start()
    cluster.world.run(LONG)
    assert f"has heard of a cluster with data from {cluster.nodes[3].address}" in waits_for(first)
