"""When snapshots are taken, how they are sent, and what a crash leaves."""

import errno
import os

import msgspec
import pytest
import xxhash

from octopii.raft import ConfState
from octopii.replica.apply.members import Members
from octopii.replica.apply.work import SnapshotFailed, SnapshotManifest
from octopii.replica.disk.snapshots import IncomingSnapshot, StepCounter
from octopii.replica.disk.tasks import run_at_once
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, PowerLoss, Survives, survive_all, survive_none
from octopii.wire import requests
from octopii.wire.entries import ReplicatedTime
from octopii.wire.requests import Done
from tests.replica.clusters import KIB, Cluster, Node
from tests.replica.journal import Journal, Ledger
from tests.support.sampling import representatives


def big_machine(ledger: Ledger) -> Journal:
    """Return a state machine whose snapshot has many chunks."""
    return Journal(ledger, filler=40 * KIB, frozen=False)


@pytest.mark.slow
def test_snapshots_are_taken_every_so_many_entries_on_every_replica() -> None:
    """Each node takes its own, and trims its log."""
    cluster = Cluster(1, snapshot_every_entries=10, log_keep_entries=2)
    client = cluster.client()
    for _ in range(40):
        cluster.write(client)
    cluster.settle()
    cluster.world.run(0.5)
    for node in cluster.nodes.values():
        assert node.replica.directory.snapshots.newest is not None
        assert node.replica.directory.snapshots.newest.index > 20
        assert node.replica.store.first_index() > 20
        files = [name for name in node.vfs.list_directory(f"/node-{node.id}") if name.startswith("snapshot-")]
        assert files == [node.replica.directory.snapshots.newest.file_name]


def test_snapshots_are_taken_every_so_many_bytes() -> None:
    """A few large entries are enough."""
    cluster = Cluster(2, snapshot_every_bytes=20_000)
    client = cluster.client()
    for _ in range(30):
        cluster.wait(client.propose(b"x" * 1000))
    cluster.world.run(0.5)
    assert all(node.replica.directory.snapshots.newest is not None for node in cluster.nodes.values())


def test_a_forced_snapshot_is_taken_on_the_node_that_is_asked() -> None:
    """The reply has its index, and comes when it is on disk."""
    cluster = Cluster(3)
    cluster.write(cluster.client(), 5)
    cluster.settle()
    reply = cluster.reply(cluster.nodes[2], requests.ForceSnapshot(7))
    assert isinstance(reply, Done)
    assert reply.index == cluster.nodes[2].applier.state.index
    assert cluster.nodes[1].replica.directory.snapshots.newest is None
    cluster.nodes[2].crash(survive_none)
    cluster.nodes[2].start()
    assert cluster.nodes[2].replica.directory.snapshots.newest is not None


def test_a_snapshot_is_sent_by_force() -> None:
    """The leader can send one to a member that could get the entries."""
    cluster = Cluster(4)
    cluster.write(cluster.client(), 5)
    leader = cluster.wait_for_leader()
    follower = cluster.followers[0]
    cluster.reply(leader, requests.ForceSnapshot(1))
    cluster.world.network.cut(leader.id, follower.id)
    cluster.write(cluster.client(at=leader.id), 5)
    cluster.reply(leader, requests.ForceSnapshot(2))
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: follower.id in leader.replica.node.connected, what="they have met again")
    reply = cluster.reply(leader, requests.ForceSnapshotToPeer(3, follower.id))
    assert isinstance(reply, Done), reply
    cluster.settle()
    cluster.recover()
    cluster.check()


def test_a_snapshot_that_cannot_be_sent_is_not_said_to_be() -> None:
    """A leader cannot send one to itself."""
    cluster = Cluster(15)
    cluster.write(cluster.client(), 5)
    leader = cluster.wait_for_leader()
    cluster.reply(leader, requests.ForceSnapshot(1))
    reply = cluster.reply(leader, requests.ForceSnapshotToPeer(2, leader.id))
    assert isinstance(reply, requests.Failure)
    assert reply.kind is requests.FailureKind.NOT_APPLIED


def test_a_member_that_has_all_of_a_snapshot_is_sent_none() -> None:
    """If the member already has all entries, the request is finished at once."""
    cluster = Cluster(16)
    cluster.write(cluster.client(), 5)
    leader = cluster.wait_for_leader()
    (follower, _) = cluster.followers
    taken = cluster.reply(leader, requests.ForceSnapshot(1))
    assert isinstance(taken, requests.Done)
    cluster.world.run_until(lambda: leader.replica.raft.match_index(follower.id) >= taken.index)
    assert cluster.reply(leader, requests.ForceSnapshotToPeer(2, follower.id)) == requests.Done(2, taken.index)
    assert not leader.replica.snapshots.sender.peers


@pytest.mark.slow
def test_a_peer_that_lags_far_behind_is_sent_a_snapshot_where_that_is_less() -> None:
    """Beyond the threshold, it gets the snapshot if that is smaller than the entries."""
    cluster = Cluster(5, snapshot_lag_threshold=20, log_keep_entries=1000, snapshot_every_entries=50)
    follower = cluster.followers[0]
    leader = cluster.wait_for_leader()
    cluster.world.network.isolate(follower.id)
    client = cluster.client(at=leader.id)
    for _ in range(80):
        cluster.wait(client.propose(b"y" * 500))
    assert leader.replica.store.first_index() == 1
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: cluster.applied(follower), what="the follower has caught up")
    assert follower.replica.directory.snapshots.newest is not None
    assert follower.replica.store.first_index() > 1
    cluster.recover()


def test_a_transfer_goes_on_where_it_broke_off() -> None:
    """After a broken connection, only the data in flight is sent again."""
    cluster = Cluster(6, state_machine=big_machine, snapshot_every_entries=5, log_keep_entries=0)
    client = cluster.client()
    cluster.nodes[3].crash(survive_none)
    for _ in range(10):
        cluster.write(client)
    leader = cluster.wait_for_leader()
    node = cluster.nodes[3]
    node.start()
    receiver = node.replica.snapshots.receiver

    def half_way() -> bool:
        incoming = receiver._incoming
        return incoming is not None and incoming.position > 10 * KIB

    cluster.world.run_until(half_way, what="the transfer is half-way")
    incoming = receiver._incoming
    connection = cluster.world.network.connection(leader.id, 3)
    assert connection is not None
    connection.close()
    cluster.world.run_until(lambda: cluster.applied(node), what="the follower has caught up")
    assert incoming is not None
    assert incoming.complete
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_compaction_is_at_one_index_on_three_replicas() -> None:
    """On request or by time, every replica compacts at the same index, also after a restart."""
    cluster = Cluster(7, compact_interval=1.0, session_ttl=600.0)
    client = cluster.client()
    cluster.write(client, 3)
    reply = cluster.reply(cluster.followers[0], requests.CompactRequest(1))
    assert isinstance(reply, Done)
    assert reply.index in cluster.ledger.compacted
    cluster.world.run(5.0)
    cluster.nodes[2].crash(survive_none)
    cluster.nodes[2].start()
    cluster.world.run(3.0)
    cluster.settle()
    counts = {node.state_machine.state.compactions for node in cluster.nodes.values()}
    assert len(counts) == 1
    assert counts == {len(cluster.ledger.compacted)}
    assert len(cluster.ledger.compacted) >= 6


@pytest.mark.slow
def test_a_snapshot_that_raises_keeps_the_log_and_is_tried_again() -> None:
    """If the user's `snapshot` fails, no data is lost, and a later attempt succeeds."""
    cluster = Cluster(8, snapshot_every_entries=10, log_keep_entries=0)
    node = cluster.followers[0]
    failures = 0

    def fail() -> None:
        nonlocal failures
        failures += 1
        if failures <= 2:
            raise ValueError("not now")

    node.state_machine.snapshot_trouble = fail
    client = cluster.client()
    for _ in range(15):
        cluster.write(client)
    cluster.world.run(0.5)
    assert failures == 1
    assert node.replica.store.first_index() == 1
    assert "snapshot" in node.replica.status.warnings.find()
    cluster.world.run(5.0)
    assert failures == 3
    assert node.replica.store.first_index() > 10
    assert "snapshot" not in node.replica.status.warnings.find()


@pytest.mark.slow
def test_a_snapshot_that_could_not_be_restored_does_not_count() -> None:
    """The log is kept, the snapshot is not sent, and `status` has the reason. With a corrected state, the next one is
    valid.
    """
    cluster = Cluster(15, snapshot_every_entries=10, log_keep_entries=0)
    node = cluster.followers[0]
    node.state_machine.verify_trouble = ValueError("the field 'names' does not fit")
    client = cluster.client()
    for _ in range(15):
        cluster.write(client)
    cluster.world.run(0.5)
    assert node.replica.directory.snapshots.newest is None
    assert node.replica.store.first_index() == 1
    warning = node.replica.status.warnings.find()["snapshot"]
    assert "the field 'names' does not fit; correct the state with a command" in warning
    assert "it keeps its log" in warning
    assert not [name for name in node.vfs.list_directory(f"/node-{node.id}") if name.startswith("snapshot-")]
    reply = cluster.reply(node, requests.ForceSnapshot(1))
    assert isinstance(reply, requests.Failure)
    assert "could not be restored" in reply.text
    node.state_machine.verify_trouble = None
    cluster.world.run(5.0)
    assert node.replica.store.first_index() > 10
    assert "snapshot" not in node.replica.status.warnings.find()


def test_a_snapshot_of_other_bytes_than_were_written_does_not_count() -> None:
    """The node notices wrong bytes on the disk before it trims the log."""
    cluster = Cluster(16, log_keep_entries=0)
    cluster.write(cluster.client(), 5)
    cluster.settle()
    node = cluster.followers[0]
    rename = node.vfs.rename

    def rename_and_flip(old: str, new: str) -> None:
        rename(old, new)
        node.vfs.contents(new)[3] ^= 1

    node.vfs.rename = rename_and_flip  # type: ignore[method-assign]
    reply = cluster.reply(node, requests.ForceSnapshot(1))
    assert isinstance(reply, requests.Failure)
    assert "the disk returned other bytes" in reply.text
    assert node.replica.store.first_index() == 1


def crash_at(node: Node, number: int) -> None:
    """Let a node lose power at one of the next operations of its disk."""
    left = number

    def before(_operation: DiskOperation) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise PowerLoss

    node.vfs.faults.before = before


@pytest.mark.slow
@pytest.mark.parametrize("survives", [survive_none, survive_all])
def test_a_crash_at_each_step_of_taking_a_snapshot_loses_nothing(survives: Survives) -> None:
    """The node returns with a valid snapshot, or with the whole log."""
    cluster = Cluster(9, state_machine=big_machine, snapshot_every_entries=100_000, log_keep_entries=0)
    node = cluster.followers[0]
    node.survives = survives
    client = cluster.client(at=cluster.wait_for_leader().id)
    for number in range(1, 60):
        cluster.write(client)
        cluster.commit_receipts()
        epoch = node.incarnation
        node.vfs.faults.before = None
        crash_at(node, number)
        replies = cluster.request(node, requests.ForceSnapshot(1))
        cluster.world.run(0.3)
        if node.incarnation == epoch:
            assert replies, "the snapshot was taken before the power went"
            break
        node.start()
        cluster.settle()
        cluster.reply(node, requests.ForceSnapshot(1))  # or each crash leaves the next snapshot a file more to delete
    else:
        raise AssertionError("a snapshot takes more operations than that?")
    assert number > 8
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_a_failed_sync_at_each_step_of_taking_a_snapshot_loses_nothing() -> None:
    """A snapshot or manifest whose sync failed is never used, not even after a restart or a power loss."""
    cluster = Cluster(9, state_machine=big_machine, snapshot_every_entries=100_000, log_keep_entries=0)
    node = cluster.followers[0]
    client = cluster.client(at=cluster.wait_for_leader().id)
    syncs = 0

    def fail(operation: DiskOperation) -> None:
        nonlocal syncs
        if operation.kind in ("datasync", "sync_directory"):
            syncs += 1
            if syncs == number:
                raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)

    ended = 0
    for number in range(1, 20):
        cluster.write(client)
        cluster.settle()
        syncs = 0
        node.vfs.faults.before = fail
        cluster.request(node, requests.ForceSnapshot(1))
        cluster.world.run(0.3)
        if syncs < number:
            break
        if not node.up:
            ended += 1
            node.start()
        cluster.write(client)
        cluster.settle()
        node.crash(survive_none)
        node.start()
    assert number > 3
    assert ended, "a log whose sync fails ends its process"
    cluster.recover()
    cluster.check()


@pytest.mark.slow
@pytest.mark.parametrize("lag", representatives([1, 3], 1))
def test_a_crash_at_each_step_of_installing_a_snapshot_loses_nothing(lag: int) -> None:
    """A follower returns with its old state, or with the snapshot."""
    cluster = Cluster(10, state_machine=big_machine, snapshot_every_entries=2, log_keep_entries=0)
    leader = cluster.wait_for_leader()
    node = cluster.followers[0]
    client = cluster.client(at=leader.id)
    finished = 0
    for number in range(1, 120):
        if node.up:
            node.crash()
        for _ in range(lag + 2):
            cluster.write(client)
        cluster.world.run(0.1)
        node.start()
        epoch = node.incarnation
        installed = node.replica.directory.snapshots.newest.index if node.replica.directory.snapshots.newest else 0
        crash_at(node, number)
        cluster.world.run(0.6)
        if node.incarnation == epoch and node.replica.directory.snapshots.newest is not None:
            finished += node.replica.directory.snapshots.newest.index > installed
        if finished > 3:
            break
    assert number > 10
    cluster.recover()
    cluster.check()


def test_a_corrupt_snapshot_is_noticed_at_open() -> None:
    """The node does not load a file with a flipped byte, and names it."""
    cluster = Cluster(11)
    cluster.write(cluster.client(), 5)
    node = cluster.followers[0]
    cluster.settle()
    cluster.reply(node, requests.ForceSnapshot(1))
    assert node.replica.directory.snapshots.newest is not None
    name = node.replica.directory.snapshots.newest.file_name
    node.stop()
    path = f"/node-{node.id}/{name}"
    node.vfs.contents(path)[10] ^= 1
    node.start()
    assert node.replica.directory.snapshots.newest is None
    assert name in node.replica.directory.repairs[0]


def test_membership_and_sessions_travel_with_a_snapshot() -> None:
    """A node that got only a snapshot knows the members and the results of retried calls."""
    cluster = Cluster(12, snapshot_every_entries=5, log_keep_entries=0)
    client = cluster.client()
    node = cluster.followers[0]
    node.crash(survive_none)
    for _ in range(20):
        cluster.write(client)
    node.start()
    cluster.settle()
    leader = cluster.wait_for_leader()
    assert node.applier.state.sessions.capture() == leader.applier.state.sessions.capture()
    assert node.applier.state.members == leader.applier.state.members
    assert node.replica.raft.conf_state == leader.replica.raft.conf_state
    cluster.reply(leader, requests.TransferLeader(1, node.id))
    cluster.write(client, 3)
    cluster.recover()
    cluster.check()


@pytest.mark.parametrize("survives", [survive_none, survive_all])
def test_a_snapshot_received_at_the_index_of_an_own_one_does_not_touch_its_file(survives: Survives) -> None:
    """The bytes may differ. After a power loss, the old manifest and its file are still complete."""
    cluster = Cluster(13)
    cluster.write(cluster.client(), 5)
    cluster.settle()
    node = cluster.followers[0]
    cluster.reply(node, requests.ForceSnapshot(1))
    store = node.replica.directory.snapshots
    own = store.newest
    assert own is not None
    payload = store.open(own)
    data = payload.read(0, own.size) + b"other"
    payload.close()
    theirs = msgspec.structs.replace(own, size=len(data), checksum=xxhash.xxh3_64_intdigest(data))
    store.run_task = run_at_once
    incoming = store.receive(theirs)
    assert incoming.add(0, data)
    incoming.sync(lambda _: None)
    assert incoming.finish()
    store.sync_directory()
    node.crash(survives)
    node.start()
    assert node.replica.directory.snapshots.newest == own
    files = [
        name for name in node.vfs.list_directory(f"/node-{node.id}") if name.startswith(("snapshot-", "incoming-"))
    ]
    assert files == [own.file_name]
    cluster.recover()
    cluster.check()


def test_of_two_snapshots_at_one_index_the_recorded_one_stays() -> None:
    """The file of the other one is deleted when the newer manifest is on disk."""
    cluster = Cluster(14)
    cluster.write(cluster.client(), 5)
    cluster.settle()
    node = cluster.followers[0]
    directory = f"/node-{node.id}"
    for number in range(6):
        cluster.reply(node, requests.ForceSnapshot(1))
        store = node.replica.directory.snapshots
        newest = store.newest
        assert newest is not None
        data = b"other %d" % number
        theirs = msgspec.structs.replace(newest, size=len(data), checksum=xxhash.xxh3_64_intdigest(data))
        store.run_task = run_at_once
        incoming = store.receive(theirs)
        incoming.add(0, data)
        incoming.sync(lambda _: None)
        assert incoming.finish()
        store.record(theirs)
        store.prune(theirs, [], frozenset())
        assert [name for name in node.vfs.list_directory(directory) if name.startswith("snapshot-")] == [
            theirs.file_name
        ]


def test_chunks_of_another_snapshot_are_not_mixed_in() -> None:
    """A late chunk may have the right position, but the checksum covers the whole snapshot."""
    vfs = MemoryFileSystem()
    vfs.make_directory("/node")
    manifest = SnapshotManifest(
        index=7,
        term=2,
        conf_state=ConfState(voters=[1]),
        members=Members(),
        time=ReplicatedTime(),
        snapshot_version=1,
        size=6,
        checksum=xxhash.xxh3_64_intdigest(b"abcdef"),
    )
    incoming = IncomingSnapshot(vfs, ("/node/incoming", "/node/whole"), manifest, run_at_once, sync_bytes=1 << 20)
    assert incoming.add(0, b"abc")
    assert incoming.add(3, b"DEF")
    assert incoming.complete
    incoming.sync(lambda _: None)
    assert not incoming.finish()
    incoming.abandon()
    assert vfs.list_directory("/node") == []


def test_a_node_outlasts_a_day_of_failed_snapshots() -> None:
    """The pause between two attempts doubles only up to its limit, so it cannot overflow."""
    node = Cluster(1, members=1).nodes[1]
    for _ in range(1500):
        node.replica.snapshots.snapshotter.on_failed(SnapshotFailed("the disk is full"))
    assert node.replica.statistics.snapshots.failed == 1500


def test_only_chunks_with_bytes_are_steps_of_a_snapshot():
    """The counter also tells whether the state machine or the disk is at work."""
    steps = StepCounter()

    def chunks():
        for chunk in (b"a", memoryview(b""), b"b"):
            assert steps.is_in_state_machine
            yield chunk

    seen = [(steps.count, steps.is_in_state_machine) for _ in steps.follow(chunks())]
    assert seen == [(1, False), (1, False), (2, False)]
    assert not steps.is_in_state_machine
