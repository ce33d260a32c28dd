"""A restarted node answers stale reads from what it knew to be committed, even without a leader."""

import pytest

from octopii.wire.requests import Consistency, Failure, ForceSnapshot, Query
from tests.replica.apply.failing_commands import fail_on, write
from tests.replica.calls.slow_replays import crashed, replay_one_entry_at_a_time
from tests.replica.clusters import Cluster
from tests.replica.deploy import rollouts
from tests.replica.integrity.prices import LISTED, Shop, buy, start, started


def read_stale(cluster, node_id):
    query = Query(request_id=1, consistency=Consistency.STALE, commands=[LISTED])
    return cluster.reply(cluster.nodes[node_id], query)


@pytest.mark.slow
@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("settings", [{}, {"rolling_deploys": False}], ids=str)
def test_survivor_has_the_writes_after_its_snapshot(node_id, settings):
    """No later entry is needed to save the commit index."""
    cluster = crashed(**settings)
    start(cluster, node_id, 100)
    assert Shop.listed.decode(read_stale(cluster, node_id).results[0]) == [100] * 3


@pytest.mark.slow
def test_stale_read_waits_for_a_long_replay(monkeypatch):
    """The apply thread gets only a part of the log at a time."""
    cluster = crashed()
    replay_one_entry_at_a_time(monkeypatch)
    start(cluster, 2, 100)
    assert Shop.listed.decode(read_stale(cluster, 2).results[0]) == [100] * 3


def test_stale_read_fails_if_the_replay_differs_from_a_receipt():
    """The node has halted before, so it has no checkpoint that would stop the replay."""
    cluster = started(100, 90, 100)
    buy(cluster)
    cluster.world.run(2.0)
    for node in cluster.nodes.values():
        node.kill()
    start(cluster, 2, 90)
    assert isinstance(read_stale(cluster, 2), Failure)


@pytest.mark.slow
def test_stale_read_does_not_show_a_state_that_was_outvoted():
    """Nothing could check its replay, so the node waits for a leader."""
    cluster = started(100, 90, 100, result_checks="majority", digest_interval=0.5)
    buy(cluster)
    cluster.world.run(3.0)
    for node in cluster.nodes.values():
        node.kill()
    start(cluster, 2, 90)
    assert Shop.listed.decode(read_stale(cluster, 2).results[0]) == []


@pytest.mark.slow
def test_stale_read_fails_if_a_long_replay_halts(monkeypatch):
    """The entries that it waits for never reach the apply thread."""
    cluster = Cluster(1)
    for command in (b"bad", b"later"):
        write(cluster, command)
    node = cluster.nodes[2]
    node.kill()
    replay_one_entry_at_a_time(monkeypatch)
    node.start()
    fail_on(node, b"bad", MemoryError())
    assert isinstance(read_stale(cluster, 2), Failure)


@pytest.mark.slow
def test_stale_snapshot_waits_for_a_long_replay(monkeypatch):
    """It may be the backup of the last survivor."""
    cluster = crashed()
    replay_one_entry_at_a_time(monkeypatch)
    start(cluster, 2, 100)
    reply = cluster.reply(cluster.nodes[2], ForceSnapshot(1, consistency=Consistency.STALE))
    assert reply.index == cluster.nodes[2].replica.raft.committed


@pytest.mark.slow
def test_node_that_halts_in_its_replay_can_still_be_elected():
    """It has the longest log, and never applies the change of members that it knows to be committed."""
    cluster = Cluster(1, members=4)
    write(cluster, b"bad")
    leader, (halting, lagging, removed) = cluster.leader, cluster.followers
    rollouts.remove(cluster, removed.id)
    cluster.world.run(2.0)
    lagging.kill()
    write(cluster, b"later")
    leader.kill()
    halting.kill()
    halting.start()
    fail_on(halting, b"bad", MemoryError())
    lagging.start()
    cluster.world.run_until(lambda: rollouts.is_ready(cluster, lagging.id))


@pytest.mark.slow
def test_idle_node_saves_its_commit_index_only_once():
    """Afterwards it leaves its disk alone."""
    cluster = started(100, 100, 100)
    buy(cluster)
    cluster.world.run(3.0)
    operations = []
    cluster.nodes[2].vfs.faults.before = operations.append
    cluster.world.run(5.0)
    assert operations == []
