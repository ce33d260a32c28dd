"""Time spent in `apply` triggers snapshots, so that a restart is short."""

import itertools

from octopii.replica.snapshot import snapshotter
from octopii.sim import SimulatedNode
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal


def snapshots_after(cluster, commands):
    """Apply commands that take half a second each, and return the number of snapshots since the start."""
    node, client = cluster.nodes[1], cluster.client()
    node.applier._commands._timer = itertools.count(step=0.5).__next__
    for _ in range(commands):
        cluster.write(client)
        cluster.world.run(2 * node.config.tick_interval)
        cluster.world.run_until(lambda: not node.replica.snapshots.snapshotter.is_running)
    return node.replica.statistics.snapshots.taken


def test_slow_commands_lead_to_snapshots():
    """One for every two seconds."""
    cluster = Cluster(1, members=1)
    assert [snapshots_after(cluster, commands) for commands in (3, 1, 3, 1)] == [0, 1, 1, 2]


def test_a_slow_snapshot_is_taken_less_often(monkeypatch):
    """It takes at most a tenth of the time of the commands."""
    cluster = Cluster(1, members=1)
    monkeypatch.setattr(f"{SimulatedNode.__module__}.VIEW_TIME", (0.6, 0.6))
    assert [snapshots_after(cluster, commands) for commands in (4, 11, 3)] == [1, 1, 2]


def test_after_a_start_the_size_stands_for_the_time(monkeypatch):
    """A huge state is not written again after two seconds."""
    monkeypatch.setattr(snapshotter, "SNAPSHOT_BYTES_PER_SECOND", 10_000)
    cluster = Cluster(1, members=1, state_machine=lambda ledger: Journal(ledger, filler=6000))
    cluster.write(cluster.client())
    cluster.nodes[1].stop()
    cluster.nodes[1].start()
    assert [snapshots_after(cluster, commands) for commands in (11, 3)] == [0, 1]
