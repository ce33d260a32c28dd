"""A clean stop takes a snapshot of all that the node has applied, or says why it has not."""

import pytest

from octopii.replica.apply.work import FailureCause, LocalFailure
from octopii.sim import SimulatedNode
from tests.replica.clusters import Cluster


def written(members=3):
    cluster = Cluster(1, members=members)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    return cluster, client, cluster.nodes[members]


def test_a_stop_waits_for_the_entries_in_flight():
    """An entry that is not on disk yet is part of the snapshot, so nothing is left to replay."""
    cluster, client, node = written(members=1)
    node.slow_sync, last = node.config.election_timeout, node.replica.store.last_index()
    client.propose(cluster.name())
    cluster.world.run_until(lambda: node.replica.store.last_index() > last)
    assert node.replica.raft.committed == last
    node.stop()
    assert node.replica.directory.snapshots.newest.index == node.replica.store.last_index() > last


def test_a_running_snapshot_is_followed_by_one_of_the_rest(monkeypatch):
    """The entries that were applied in the meantime are not left to the next start."""
    cluster, client, node = written(members=1)
    monkeypatch.setattr(f"{SimulatedNode.__module__}.VIEW_TIME", (node.config.election_timeout,) * 2)
    dispatched = node.replica.core.pipeline.dispatched_index
    node.replica.snapshots.snapshotter.request("a test")
    client.propose(cluster.name())
    cluster.world.run_until(lambda: node.replica.core.pipeline.dispatched_index > dispatched)
    assert node.replica.snapshots.snapshotter.is_running
    node.stop()
    assert node.replica.statistics.snapshots.taken == 2
    assert node.replica.directory.snapshots.newest.index > dispatched


def test_a_transfer_that_fails_leaves_time_for_the_snapshot(monkeypatch):
    """The leader gives up on a successor that does not take over."""
    cluster = Cluster(1, stop_timeout=1)
    cluster.write(cluster.client(), 3)
    node = cluster.wait_for_leader()
    monkeypatch.setattr(type(node.replica.raft), "transfer_leader", lambda *_: None)
    node.stop()
    assert node.replica.directory.snapshots.newest is not None


@pytest.mark.parametrize("cause", [FailureCause.LOCAL_ERROR, FailureCause.DIVERGENCE])
def test_a_halted_or_diverged_node_takes_none(cause):
    """Its state may be wrong."""
    _, _, node = written()
    node.replica._halt(LocalFailure(node.applier.state.index, "a test", cause))
    node.state_machine.snapshot_trouble = lambda: calls.append(1)
    calls = []
    node.stop()
    assert (node.replica.directory.snapshots.newest, calls) == (None, [])


def test_a_snapshot_that_raises_is_reported(caplog):
    """The stop ends in order, and the next start has the state from the log."""
    cluster, _, node = written()
    node.state_machine.snapshot_trouble = lambda: 1 / 0
    node.stop()
    assert node.stopped
    assert "stops without a snapshot (snapshot() raised ZeroDivisionError" in caplog.text
    cluster.recover()
    cluster.check()


def test_a_snapshot_that_fails_half_way_leaves_no_file():
    """Otherwise each retry would leave another one."""
    cluster, _, node = written()
    node.state_machine.snapshot = lambda: (bytes(1 // number) for number in (1, 0))
    node.replica.snapshots.snapshotter.request("a test")
    cluster.world.run_until(lambda: node.replica.snapshots.snapshotter.error)
    assert not [name for name in node.vfs.list_directory(f"/node-{node.id}") if name.startswith("snapshot-")]
