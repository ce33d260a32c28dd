"""A corrupt entry in the log of one member costs neither data nor an operator's time."""

import random
from collections import Counter
from itertools import count

import pytest

from octopii.errors import CorruptLogError
from octopii.replica.apply.work import SnapshotManifest
from octopii.sim.filesystem import survive_all, survive_none
from octopii.sim.world.disk import arm_fault
from octopii.walrus.inspect import ReadOnlyLog
from octopii.wire.requests import ForceSnapshot
from tests.replica.clusters import Cluster, Node
from tests.replica.disk.faults import corrupt
from tests.support.corruption import KINDS, choose_place


@pytest.mark.slow
@pytest.mark.parametrize("graceful", [True, False])
@pytest.mark.parametrize("back", [0, 1, 5])
@pytest.mark.parametrize("leads", [False, True])
def test_a_corrupt_log_is_repaired_from_the_others(graceful: bool, back: int, leads: bool) -> None:
    """Whichever entry it is, and whether the node led or not, all members are equal in the end."""
    cluster = Cluster(1)
    client = cluster.client()
    for _ in range(12):
        cluster.write(client)
    cluster.settle()
    cluster.world.run(1.0)
    node = cluster.leader if leads else cluster.followers[0]
    assert node is not None
    index = node.replica.store.last_index() - back
    if graceful:
        node.stop_without_snapshot()
    else:
        node.crash(survive_all)
    corrupt(node, index)
    cluster.write(client, 3)
    node.start()
    cluster.write(client, 3)
    cluster.world.run_until(lambda: cluster.applied(node), what="it has caught up")
    cluster.world.run(1.0)
    if graceful or back:  # otherwise the entry looks like a torn write, and the other members notice the loss
        assert node.replica.directory.repairs
    assert not node.replica.directory.has_cut_entries
    assert all(not each.replica.cluster.quarantine.reasons for each in cluster.nodes.values())
    assert len(node.state_machine.state.names) == 18
    cluster.recover()
    cluster.check()


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [False, True])
def test_nobody_is_elected_without_the_entries_that_a_corrupt_log_has_lost(is_first: bool) -> None:
    """Of the two nodes with some calls, one is down and the log of the other is corrupt. The third has none of them.

    The last of these calls is corrupt, or the first. Then what is left of the log is as long as that of the third node.
    The others remember nothing, because all processes have restarted.
    """
    cluster = Cluster(2)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    holder = cluster.wait_for_leader()
    loser, third = cluster.followers
    cluster.world.network.cut(holder.id, third.id)
    cluster.world.network.cut(loser.id, third.id)
    cluster.world.run(0.6)
    at_holder = cluster.client(at=holder.id)
    for _ in range(4):
        cluster.write(at_holder)
    cluster.settle(holder, loser)
    cluster.world.run(0.5)
    index = (third if is_first else loser).replica.store.last_index() + is_first
    third.crash(survive_all)
    loser.stop_without_snapshot()
    holder.crash(survive_all)
    corrupt(loser, index)
    cluster.world.network.restore_all_links()
    loser.start()
    third.start()
    for _ in range(40):
        cluster.world.run(0.1)
        assert cluster.leader is None
    assert list(loser.replica.cluster.quarantine.reasons) == [loser.id]
    assert loser.replica.directory.has_cut_entries == is_first
    holder.start()
    cluster.write(client, 3)
    cluster.recover()
    cluster.check()
    assert len(holder.state_machine.state.names) == 11


@pytest.mark.parametrize("back", [0, 1])
def test_one_intact_log_of_two_suffices(back: int) -> None:
    """The other node votes for its owner, although it does not know the term of a last entry that is corrupt."""
    cluster = Cluster(8, members=2)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    node = cluster.followers[0]
    index = node.replica.store.last_index() - back
    node.stop_without_snapshot()
    corrupt(node, index)
    cluster.world.run_until(lambda: cluster.leader is None, what="the other node has no majority")
    node.start()
    cluster.write(client)
    assert node.replica.directory.repairs
    cluster.recover()
    cluster.check()


def test_a_snapshot_makes_up_for_corrupt_entries() -> None:
    """The node has everything, and is not quarantined."""
    cluster = Cluster(3)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    node = cluster.followers[0]
    index = node.replica.store.last_index() - 1
    node.replica.snapshots.snapshotter.request("a test")
    cluster.world.run_until(lambda: node.replica.directory.snapshots.newest is not None, what="it has a snapshot")
    cluster.write(client)
    node.stop_without_snapshot()
    corrupt(node, index)
    node.start()
    assert "its snapshot has them" in node.replica.directory.repairs[0]
    assert not node.replica.cluster.quarantine.reasons
    cluster.recover()
    cluster.check()


def test_the_only_voter_keeps_its_corrupt_log() -> None:
    """Nobody could send it the entries. The error names the command that saves the rest."""
    cluster = Cluster(4, members=1)
    cluster.write(cluster.client(), 3)
    node = cluster.nodes[1]
    index = node.replica.store.last_index() - 1
    node.stop_without_snapshot()
    corrupt(node, index)
    for _ in range(2):
        with pytest.raises(CorruptLogError, match="octopii snapshot export /node-1 FILE"):
            node.start()


@pytest.mark.slow
def test_corruption_that_is_found_while_running_is_repaired_by_a_restart() -> None:
    """The leader reads an old entry for a member that was away, and stops."""
    cluster = Cluster(7, entry_cache_bytes=4096)
    client = cluster.client()
    away = cluster.followers[0]
    away.crash(survive_all)
    leader = cluster.wait_for_leader()
    cluster.write(client)
    index = leader.replica.store.last_index()
    for _ in range(60):
        cluster.write(client, 10)
    corrupt(leader, index, copy=cluster.followers[0])
    away.start()
    cluster.world.run_until(lambda: leader.broken is not None, what="the leader has found it")
    assert isinstance(leader.broken, CorruptLogError)
    leader.start()
    assert leader.replica.directory.repairs
    cluster.recover()
    cluster.check()


def corrupt_anything(cluster: Cluster, kind: str, rng: random.Random) -> str:
    """Flip a random bit of a random member, and start it again. Return what has happened."""
    node = rng.choice(list(cluster.nodes.values()))
    if rng.random() < 0.5:
        cluster.world.run(0.5)  # a crash right after a write may make the last entry look like a torn write
        node.crash(survive_all)
    else:
        node.stop_without_snapshot()
    directory = f"/node-{node.id}"
    files = {path: bytes(node.vfs.contents(path)) for name in node.vfs.list_directory(directory)
             if (path := f"{directory}/{name}") and name not in ("lock", "reserve")}  # fmt: skip
    with ReadOnlyLog(directory, vfs=node.vfs) as log:
        place = choose_place(kind, log, files, rng)
    if place is None:
        node.start()
        return "nothing of this kind"
    node.vfs.flip(place.path, place.position, place.mask)
    try:
        node.start()
    except CorruptLogError as error:
        if f"octopii member replace {node.id} --with ID HOST:PORT" not in str(error):
            raise
        for path, data in files.items():  # instead of a replacement: put everything back
            node.vfs.contents(path)[:] = data
        node.start()
        return "replace this member"
    return "repaired" if node.replica.directory.repairs else "hit nothing in use"


@pytest.mark.slow
def test_random_corruption_costs_nothing() -> None:
    """Of 20 bits that flip on the disks of a running cluster, none costs an acknowledged call.

    Each is repaired, hits nothing in use, or ends in an error with the command that replaces the member.
    """
    rng, cluster = random.Random(5), Cluster(5, snapshot_every_entries=30)
    client, outcomes = cluster.client(), Counter[str]()
    for number in range(20):
        cluster.write(client, 2)
        kind = KINDS[number % len(KINDS)]
        outcome = corrupt_anything(cluster, kind, rng)
        print(f"{kind}: {outcome}")
        outcomes[outcome] += 1
        assert outcome != "replace this member" or kind != "log"
        cluster.write(client)
        cluster.settle()
    assert min(outcomes["repaired"], outcomes["replace this member"]) > 1
    cluster.recover()
    cluster.check()


def cluster_with_snapshots(members: int = 3, **changes: object) -> Cluster:
    """Return a cluster in which each node has a snapshot, and entries after it."""
    cluster = Cluster(1, members=members, **changes)
    client = cluster.client()
    for _ in range(8):
        cluster.write(client)
    for node in cluster.nodes.values():
        cluster.reply(node, ForceSnapshot(1))
    cluster.write(client, 2)
    cluster.settle()
    return cluster


def flip_snapshot(node: Node, manifest: SnapshotManifest | None = None) -> None:
    """Flip one bit of the newest snapshot. A second call undoes that."""
    node.vfs.flip(f"/node-{node.id}/{(manifest or node.replica.directory.snapshots.newest).file_name}", 3, 4)


def assert_is_repaired(cluster: Cluster, node: Node) -> None:
    """Check that the node gets the state, and starts the next time without a repair."""
    cluster.write(cluster.client())
    cluster.world.run_until(lambda: cluster.applied(node), what="it has caught up")
    cluster.world.run(1.0)
    assert all(not each.replica.status.warnings.find() for each in cluster.nodes.values())
    node.crash(survive_none)
    node.start()
    assert not node.replica.directory.repairs
    cluster.recover()
    cluster.check()


@pytest.mark.slow
@pytest.mark.parametrize("log_keep_entries", [0, 50])
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize("is_missing", [False, True])
def test_a_corrupt_snapshot_is_replaced_by_that_of_the_leader(log_keep_entries, leads, is_missing) -> None:
    """The node is quarantined meanwhile, and keeps its id."""
    cluster = cluster_with_snapshots(log_keep_entries=log_keep_entries)
    node = cluster.leader if leads else cluster.followers[0]
    node.stop()  # its snapshot is now newer than that of any leader
    if is_missing:
        node.vfs.remove(f"/node-{node.id}/{node.replica.directory.snapshots.newest.file_name}")
    else:
        flip_snapshot(node)
    node.start()
    assert node.replica.raft.has_lost_entries
    assert_is_repaired(cluster, node)


def test_a_corrupt_snapshot_is_replaced_from_the_log_of_a_leader_that_has_none() -> None:
    """The node takes a new one by itself."""
    cluster = Cluster(1)
    cluster.write(cluster.client(), 3)
    node = cluster.followers[0]
    node.stop()
    flip_snapshot(node)
    node.start()
    assert_is_repaired(cluster, node)
    assert cluster.leader.replica.directory.snapshots.newest is None


@pytest.mark.integration
def test_the_repair_of_a_snapshot_survives_a_crash_at_any_moment() -> None:
    """The leader's snapshot ends before the log of the node begins."""
    for operation in count(1):
        cluster = cluster_with_snapshots(log_keep_entries=0)
        node = cluster.followers[0]
        cluster.reply(node, ForceSnapshot(1))
        node.replica.snapshots.retention.release()
        assert node.replica.store.first_index() > cluster.leader.replica.directory.snapshots.newest.index + 1
        node.stop()
        flip_snapshot(node)
        arm_fault(node, "power", after=operation)
        node.survives = survive_all
        node.start()
        cluster.world.run(0.5)
        if node.up:
            break
        node.start()
        cluster.world.run_until(lambda cluster=cluster, node=node: cluster.applied(node), what="it has caught up")
    assert operation > 10


@pytest.mark.slow
def test_nothing_is_deleted_while_no_leader_can_replace_a_corrupt_snapshot() -> None:
    """All three are corrupt, so nobody leads. When the files are put back, all writes are there."""
    cluster = cluster_with_snapshots(log_keep_entries=0)
    manifests = {node: node.replica.directory.snapshots.newest for node in cluster.nodes.values()}
    for is_corrupt in (True, False):
        for node, manifest in manifests.items():
            node.kill()
            flip_snapshot(node, manifest)
        for node in manifests:
            node.start()
        cluster.world.run(2.0)
        assert (cluster.leader is None) is is_corrupt
    cluster.recover()
    cluster.check()


def test_a_leader_replaces_its_snapshot_when_a_member_receives_it_corrupt() -> None:
    """It has checked the file only when it wrote it."""
    cluster = cluster_with_snapshots(log_keep_entries=0)
    node = cluster.followers[0]
    node.kill()
    flip_snapshot(node)
    flip_snapshot(cluster.leader)
    node.start()
    assert_is_repaired(cluster, node)


def test_the_only_voter_with_a_corrupt_snapshot_names_the_remedy() -> None:
    """Nobody could send it the state."""
    node = cluster_with_snapshots(members=1).nodes[1]
    node.kill()
    flip_snapshot(node)
    with pytest.raises(CorruptLogError, match=r"only voter.*restore a backup"):
        node.start()
