"""Time spent in `apply` triggers snapshots, so that a restart is short."""

import itertools

import pytest

from octopii.replica.snapshot import snapshotter
from octopii.sim import SimulatedNode
from octopii.wire.requests import ForceSnapshot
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


def large_cluster(monkeypatch, *, assumed_seconds, members=1):
    """Return a cluster whose snapshot would take this long, if one went by its size."""
    monkeypatch.setattr(snapshotter, "SNAPSHOT_BYTES_PER_SECOND", 6000 / assumed_seconds)
    return Cluster(1, members=members, state_machine=lambda ledger: Journal(ledger, filler=6000))


def restart(cluster, *, restore_seconds):
    node = cluster.nodes[1]
    cluster.write(cluster.client())
    node.stop()
    node.slow_apply = restore_seconds
    node.start()
    node.slow_apply = 0.0


def test_a_large_snapshot_that_is_quick_keeps_the_replay_short(monkeypatch):
    """Its measured time counts, not its size."""
    cluster = large_cluster(monkeypatch, assumed_seconds=50)
    assert [snapshots_after(cluster, 4) for _ in range(2)] == [1, 2]


def test_after_a_start_the_time_of_the_restore_stands_for_that_of_a_snapshot(monkeypatch):
    """A huge state is neither written again after two seconds, nor only after minutes."""
    cluster = large_cluster(monkeypatch, assumed_seconds=50)
    restart(cluster, restore_seconds=0.6)
    assert [snapshots_after(cluster, commands) for commands in (10, 4)] == [0, 1]


def test_a_slow_restore_counts_only_as_far_as_the_size_explains_it(monkeypatch):
    """It may have run a migration, or built an index."""
    cluster = large_cluster(monkeypatch, assumed_seconds=0.6)
    restart(cluster, restore_seconds=5.0)
    assert [snapshots_after(cluster, commands) for commands in (11, 3)] == [0, 1]


def test_the_restore_of_a_received_snapshot_is_timed_too(monkeypatch):
    """A new member has never taken one."""
    cluster = large_cluster(monkeypatch, assumed_seconds=50, members=3)
    node = cluster.nodes[1]
    node.stop()
    leader = cluster.wait_for_leader()
    cluster.write(cluster.client(at=leader.id))
    cluster.reply(leader, ForceSnapshot(1))
    leader.replica.snapshots.retention.release()
    node.start()
    cluster.world.run_until(lambda: not node.replica.core.pipeline.is_restoring)
    node.slow_apply = 0.6
    cluster.world.run_until(lambda: node.replica.statistics.snapshots.installed and cluster.applied(node))
    node.slow_apply = 0.0
    assert [snapshots_after(cluster, commands) for commands in (10, 4)] == [0, 1]


class Transacting(Journal):
    """Its query "statement" belongs to a transaction, as the statements of an SQL client do."""

    def query(self, command):
        self.clock.octopii_environment.query_run.has_run_statement = command == b"statement"
        return super().query(command)


@pytest.mark.parametrize(("query", "snapshots"), [(b"statement", 1), (b"report", 0)])
def test_the_statements_of_a_transaction_count_like_commands(query, snapshots):
    """Their commit is quick on the node that has run them already, but a replay runs them again."""
    cluster = Cluster(1, members=1, state_machine=Transacting)
    node, client = cluster.nodes[1], cluster.client()
    node.applier.queries._timer = itertools.count(step=2.0).__next__
    cluster.wait(client.query(command=query))
    cluster.write(client)
    cluster.world.run(0.5)
    assert node.replica.statistics.snapshots.taken == snapshots
