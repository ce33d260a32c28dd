"""Nodes that lose power and restart, alone or together."""

import pytest

from octopii.sim.filesystem import survive_none
from tests.replica.clusters import Cluster


def test_a_cluster_founds_itself_elects_and_applies() -> None:
    """Three empty nodes, one of them the initial leader, create a cluster, and have the same results."""
    cluster = Cluster(1)
    client = cluster.client()
    results = [asked.result for asked in cluster.write(client, 20)]
    assert results == [[b"%d" % number] for number in range(1, 21)]
    cluster.recover()
    cluster.check()


def test_a_cluster_of_one_founds_itself() -> None:
    """A node without peers creates its own cluster."""
    cluster = Cluster(2, members=1)
    cluster.write(cluster.client(), 3)
    cluster.nodes[1].crash(survive_none)
    cluster.recover()
    assert len(cluster.nodes[1].state_machine.state.names) == 4
    cluster.check()


@pytest.mark.parametrize("node_id", [1, 2])
def test_restart_of_one(node_id: int) -> None:
    """Any node, also the leader, catches up after a restart, and calls continue meanwhile."""
    cluster = Cluster(3)
    client = cluster.client()
    cluster.write(client, 10)
    cluster.nodes[node_id].crash(survive_none)
    cluster.write(client, 10)
    cluster.nodes[node_id].start()
    cluster.settle()
    assert len(cluster.nodes[node_id].state_machine.state.names) == 20
    cluster.recover()
    cluster.check()


@pytest.mark.parametrize("away", [(1, 2), (2, 3)])
def test_restart_of_a_majority(away: tuple[int, int]) -> None:
    """Without a quorum no call succeeds. Afterwards all acknowledged data still exists."""
    cluster = Cluster(4)
    client = cluster.client()
    cluster.write(client, 10)
    for node_id in away:
        cluster.nodes[node_id].crash(survive_none)
    asked = client.propose(cluster.name(), timeout=2.0)
    cluster.wait(asked)
    assert asked.error is not None
    for node_id in away:
        cluster.nodes[node_id].start()
    cluster.write(client, 10)
    cluster.recover()
    cluster.check()


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(10))
def test_restart_of_all(seed: int) -> None:
    """If all nodes lose power at once, no acknowledged data is lost."""
    cluster = Cluster(seed, snapshot_every_entries=7, log_keep_entries=0)
    client = cluster.client()
    cluster.write(client, 30)
    for _ in range(20):
        client.propose(cluster.name())
    cluster.world.run(0.004)
    for node in cluster.nodes.values():
        node.crash(survive_none)
    cluster.recover()
    cluster.check()


def test_a_restart_applies_nothing_twice_to_the_state() -> None:
    """The state is that of the snapshot and one pass over the log after it."""
    cluster = Cluster(5, snapshot_every_entries=5, log_keep_entries=0)
    client = cluster.client()
    for _ in range(12):
        cluster.write(client)
    cluster.settle()
    before = cluster.nodes[2].state_machine.state
    cluster.nodes[2].stop_without_snapshot()
    cluster.nodes[2].start()
    cluster.settle()
    assert cluster.nodes[2].state_machine.state == before


@pytest.mark.slow
def test_a_restarted_founder_goes_on_with_founding() -> None:
    """If the initial leader loses power during the bootstrap, it completes it later."""
    for moment in range(40):
        cluster = Cluster(moment, start=False)
        for node in cluster.nodes.values():
            node.start()
        cluster.world.run(0.05 + moment * 0.002)
        cluster.nodes[1].crash(survive_none)
        cluster.world.run(0.1)
        cluster.nodes[1].start()
        cluster.world.run_until(cluster.is_complete, what=f"founded after a crash at moment {moment}")
        cluster.write(cluster.client(), 2)


def test_a_member_behind_the_start_of_the_log_is_sent_a_snapshot() -> None:
    """If no member has its next entry any longer, it gets a snapshot."""
    cluster = Cluster(6, snapshot_every_entries=5, log_keep_entries=0)
    client = cluster.client()
    cluster.write(client)
    cluster.nodes[3].crash(survive_none)
    for _ in range(20):
        cluster.write(client)
    leader = cluster.wait_for_leader()
    assert leader.replica.store.first_index() > 10
    cluster.nodes[3].start()
    cluster.settle()
    assert cluster.nodes[3].replica.store.first_index() > 10
    cluster.recover()
    cluster.check()
