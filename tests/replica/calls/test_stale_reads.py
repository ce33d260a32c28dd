"""A restarted node answers stale reads from what it knew to be committed, even without a leader."""

import pytest
from msgspec.structs import replace

from octopii.replica import replica
from octopii.sim.filesystem import survive_none
from octopii.wire.requests import Consistency, Failure, Query
from tests.replica.integrity.prices import LISTED, Shop, buy, start, started


def crashed(**settings):
    """Return a cluster that has sold three times, and has then lost its power."""
    cluster = started(100, 100, 100, **settings)
    for _ in range(3):
        buy(cluster)
    cluster.world.run(2.0)
    for node in cluster.nodes.values():
        node.crash(survive_none)
    return cluster


def read_stale(cluster, node_id):
    query = Query(request_id=1, consistency=Consistency.STALE, commands=[LISTED])
    return cluster.reply(cluster.nodes[node_id], query)


@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("settings", [{}, {"rolling_deploys": False}, {"cluster_version": 1}], ids=str)
def test_survivor_has_the_writes_after_its_snapshot(node_id, settings):
    """No later entry is needed to save the commit index."""
    cluster = crashed(**settings)
    start(cluster, node_id, 100)
    assert Shop.listed.decode(read_stale(cluster, node_id).results[0]) == [100] * 3


def test_stale_read_waits_for_a_long_replay(monkeypatch):
    """The apply thread gets only a part of the log at a time."""
    cluster = crashed()
    create = replica.raft_config
    monkeypatch.setattr(replica, "raft_config", lambda *a, **k: replace(create(*a, **k), max_applying_bytes=1))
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


def test_idle_node_saves_its_commit_index_only_once():
    """Afterwards it leaves its disk alone."""
    cluster = started(100, 100, 100)
    buy(cluster)
    cluster.world.run(3.0)
    operations = []
    cluster.nodes[2].vfs.faults.before = operations.append
    cluster.world.run(5.0)
    assert operations == []
