"""A backup of a stopped node has the state that its log leads to, and says what it lacks."""

import time

import msgspec
import pytest

from octopii.backup.directory_history import Gap
from octopii.program import Program
from octopii.replica.apply.applier import Applier
from tests.backup.exports import export_backup
from tests.replica.clusters import Cluster, Node
from tests.replica.disk.faults import corrupt
from tests.replica.journal import Journal, Ledger


def export(node: Node) -> tuple[int, Gap]:
    """Export the directory of a stopped node. Return the last entry of the backup, and what it lacks."""
    applier = Applier(Journal(Ledger()), timer=time.perf_counter)
    gap = export_backup(f"/node-{node.id}", f"/node-{node.id}/backup", applier, Program(), vfs=node.vfs)
    return applier.state.index, gap


def written_cluster() -> Cluster:
    """Return a cluster with six entries of a client."""
    cluster = Cluster(1)
    client = cluster.client()
    for _ in range(6):
        cluster.write(client)
    cluster.settle()
    return cluster


@pytest.mark.parametrize("was_cut", [False, True])
@pytest.mark.parametrize("after", [0, 3])
def test_a_backup_ends_before_a_corrupt_entry_and_says_so(was_cut: bool, after: int) -> None:
    """That is also so if the node has been started since, and has cut its log in the hope of a leader."""
    cluster = written_cluster()
    node = cluster.followers[0]
    index = node.replica.store.last_index() - after
    node.stop_without_snapshot()
    corrupt(node, index)
    if was_cut:
        for other in cluster.nodes.values():
            if other.up:
                other.kill()
        node.start()
        node.stop_without_snapshot()
    assert export(node) == (index - 1, Gap(range(index, index + 1), after))


def test_a_repaired_log_lacks_nothing() -> None:
    """The node still has the record of its loss."""
    cluster = written_cluster()
    node = cluster.followers[0]
    last = node.replica.store.last_index()
    node.stop_without_snapshot()
    corrupt(node, last - 2)
    node.start()
    cluster.settle()
    node.stop_without_snapshot()
    index, gap = export(node)
    assert (index >= last, gap) == (True, Gap(None, 0))


def test_entries_that_a_snapshot_has_replaced_are_not_applied() -> None:
    """A node may crash after it has received a snapshot, and before it deletes its entries of another term."""
    cluster = written_cluster()
    node = cluster.followers[0]
    node.replica.snapshots.snapshotter.request("a test")
    cluster.world.run_until(lambda: node.replica.directory.snapshots.newest is not None, what="it has a snapshot")
    cluster.write(cluster.clients[0])
    cluster.settle()
    store, snapshot = node.replica.store, node.replica.directory.snapshots.newest
    assert snapshot is not None
    store.append([msgspec.structs.replace(each, term=each.term - 1) for each in store.entries_from(snapshot.index)])
    node.replica.directory.sync()
    node.kill()
    assert export(node)[0] == snapshot.index
