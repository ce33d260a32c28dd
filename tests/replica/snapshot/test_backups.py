"""A requested snapshot has every command that was acknowledged before the request."""

import pytest

from octopii.errors import NoLeader
from octopii.sim.filesystem import survive_all
from octopii.wire.requests import Consistency, Done, Failure, FailureKind, ForceSnapshot
from tests.replica.clusters import Cluster

PATIENT = ForceSnapshot(1, timeout_ns=60 * 10**9)


def write(cluster, count=5):
    """Write one entry after the other; return the index of the last one."""
    client = cluster.client(at=cluster.leader.id)
    for _ in range(count):
        cluster.write(client)
    return cluster.leader.replica.raft.committed


def isolate(cluster, node):
    """Cut all links of a node; return the ids of the others."""
    others = tuple(other for other in cluster.nodes if other != node.id)
    for other in others:
        cluster.world.network.cut(node.id, other)
    return others


@pytest.mark.slow
@pytest.mark.parametrize("on_leader", [True, False])
def test_an_older_snapshot_in_progress_does_not_count(on_leader, monkeypatch):
    """Each request gets the first snapshot that is new enough for it, and later requests share one."""
    monkeypatch.setattr("octopii.sim.world.node.VIEW_TIME", (2.0, 2.0))
    cluster = Cluster(1)
    node = cluster.leader if on_leader else cluster.followers[0]
    early = cluster.request(node, PATIENT)
    acknowledged = write(cluster, 30)
    assert not early
    late = [cluster.request(node, PATIENT) for _ in range(100)]
    cluster.world.run(10.0)
    assert early[0].index < acknowledged <= min(reply.index for (reply,) in late)
    assert node.replica.statistics.snapshots.taken == 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_a_restarted_node_replays_its_log_first(members):
    """The snapshot from before the restart is too old."""
    cluster = Cluster(2, members=members)
    node = cluster.leader
    cluster.reply(node, PATIENT)
    acknowledged = write(cluster)
    node.crash(survive_all)
    node.slow_apply = 2.0
    node.start()
    call = cluster.client(at=node.id).request(PATIENT, timeout=60.0)
    cluster.wait(call)
    assert call.result.index >= acknowledged


def test_a_follower_asks_again_and_catches_up_first():
    """It has missed entries, and its first request for the read index gets no response."""
    cluster = Cluster(3, election_timeout=2.0)
    node = cluster.followers[0]
    isolate(cluster, node)
    acknowledged = write(cluster)
    cluster.world.conditions.loss = 1.0
    replies = cluster.request(node, PATIENT)
    cluster.world.run(0.1)
    cluster.recover()
    cluster.world.run(3.0)
    assert replies[0].index >= acknowledged


@pytest.mark.slow
def test_a_deposed_leader_refuses():
    """It still believes that it leads, while another leader has acknowledged commands."""
    cluster = Cluster(4)
    old = cluster.leader
    old.set_clock_rate(0.05)
    cluster.wait_for_leader(among=isolate(cluster, old))
    write(cluster)
    assert old.replica.leadership.is_leader
    reply = cluster.reply(old, PATIENT)
    assert isinstance(reply, Failure)
    assert reply.kind is FailureKind.NO_LEADER


def test_without_a_quorum_only_a_stale_snapshot_is_taken():
    """The refusal says how to get it."""
    cluster = Cluster(5)
    node, acknowledged = cluster.leader, write(cluster)
    for other in cluster.followers:
        other.crash()
    call = cluster.client(at=node.id).request(PATIENT, timeout=5.0)
    cluster.wait(call)
    assert isinstance(call.error, NoLeader)
    assert 'consistency="stale"' in str(call.error)
    assert cluster.reply(node, ForceSnapshot(1, consistency=Consistency.STALE)) == Done(1, acknowledged)


def test_a_halted_node_says_why_it_takes_none():
    """This holds for a request that was waiting, and for later ones."""
    cluster = Cluster(6)
    node = cluster.followers[0]

    def exhaust_memory(_command):
        raise MemoryError

    node.slow_apply, node.state_machine.trouble = 1.0, exhaust_memory
    write(cluster)
    assert node.replica.availability.failure is None
    for request in (PATIENT, PATIENT, ForceSnapshot(1, consistency=Consistency.STALE)):
        assert "has stopped applying" in cluster.reply(node, request).text


def test_a_node_that_lags_for_too_long_says_so():
    """The request ends when its caller stops waiting."""
    cluster = Cluster(7)
    node = cluster.followers[0]
    node.slow_apply = 10.0
    acknowledged = write(cluster)
    reply = cluster.reply(node, ForceSnapshot(1, timeout_ns=10**9))
    assert reply.kind is FailureKind.CALL_TIMEOUT
    assert f"has not applied entry {acknowledged}" in reply.text
