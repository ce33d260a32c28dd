"""Earlier snapshots and their log outlive a new snapshot, within limits."""

import msgspec
import pytest

from octopii import Config
from octopii.replica.disk.snapshots import is_payload_name
from octopii.replica.snapshot import retention
from octopii.wire.requests import ForceSnapshot
from tests.replica.clusters import Cluster


@pytest.fixture(autouse=True)
def no_entries_kept_by_default(monkeypatch):
    """Let `log_keep_entries=0` stand for the default, so that a few entries reach the limits."""
    assert Config(node_id=1).log_keep_entries == retention.MIN_KEEP_ENTRIES
    monkeypatch.setattr(retention, "MIN_KEEP_ENTRIES", 0)


def single(**settings):
    cluster = Cluster(1, members=1, log_keep_entries=0, **settings)
    return cluster, cluster.client(), cluster.nodes[1]


def files(node):
    return set(filter(is_payload_name, node.vfs.list_directory(f"/node-{node.id}")))


def history_entries(node):
    """Return the length of the history, after checking that exactly its files exist."""
    snapshots = node.replica.directory.snapshots
    assert files(node) == {each.file_name for each in (*snapshots.earlier, snapshots.newest)}
    return snapshots.newest.index - (snapshots.oldest.index if snapshots.oldest else 0)


def request(cluster, node):
    node.replica.snapshots.snapshotter.request("a test")
    cluster.world.run_until(lambda: not node.replica.snapshots.snapshotter.is_running)


@pytest.mark.slow
def test_restarts_neither_wipe_the_history_nor_pile_up_files(monkeypatch):
    """Also with a requested snapshot after each, and a short log. The previous snapshot is always there."""
    monkeypatch.setattr(retention, "MIN_KEEP_ENTRIES", 1)
    cluster, client, node = single(snapshot_every_entries=20)
    for _ in range(30):
        cluster.write(client)
        previous = node.replica.directory.snapshots.newest
        request(cluster, node)
        assert previous in (None, *node.replica.directory.snapshots.earlier)
        node.stop()
        node.start()
        index = node.replica.directory.snapshots.newest.index
        assert min(index, 15) <= history_entries(node) < 40
        assert len(files(node)) <= 4
    assert index > 60


@pytest.mark.parametrize("limit", [{"snapshot_every_entries": 10}, {"snapshot_every_bytes": 10_000}])
def test_a_periodic_snapshot_keeps_the_previous_one(limit):
    """The log reaches back to it, and no further."""
    cluster, client, node = single(**limit)
    for _ in range(55):
        cluster.wait(client.propose(b"x" * 1000))
    cluster.world.run(0.1)
    assert 9 <= history_entries(node) <= 20
    assert node.replica.store.first_index() == node.replica.directory.snapshots.oldest.index > 20


def test_a_low_log_keep_entries_asks_for_no_history(monkeypatch):
    """A snapshot for a client then trims the log."""
    monkeypatch.setattr(retention, "MIN_KEEP_ENTRIES", 1)
    cluster, client, node = single()
    cluster.write(client)
    cluster.reply(node, ForceSnapshot(1))
    assert history_entries(node) == 0


def test_the_history_spans_a_limited_number_of_snapshots(monkeypatch):
    """Their manifests do not pile up."""
    monkeypatch.setattr(retention, "MAX_HISTORY_SNAPSHOTS", 6)
    cluster, client, node = single(snapshot_every_entries=12)
    for _ in range(20):
        cluster.write(client)
        request(cluster, node)
        assert node.replica.directory.snapshots.count_after(0) <= 6
        assert history_entries(node) > 0


@pytest.mark.parametrize("is_low", [False, True])
def test_the_history_gives_way_to_a_lack_of_space(is_low):
    """At the next snapshot if space is short, and without one if the disk is nearly full."""
    cluster, client, node = single()
    cluster.write(client)
    request(cluster, node)
    assert history_entries(node) > 0
    node.vfs.free_bytes = lambda _: node.config.disk_low_water_bytes + (-1 if is_low else 1)
    node.state_machine.snapshot_trouble = (lambda: 1 / 0) if is_low else None
    cluster.world.run(0.1)
    if not is_low:
        cluster.write(client)
        request(cluster, node)
    assert history_entries(node) == 0


def test_a_deleted_earlier_snapshot_is_no_part_of_the_history():
    """Release 1.0 deletes them at its start."""
    cluster, client, node = single(snapshot_every_entries=5)
    for _ in range(17):
        cluster.write(client)
    node.stop()
    for name in files(node) - {node.replica.directory.snapshots.newest.file_name}:
        node.vfs.remove(f"/node-1/{name}")
    node.start()
    assert history_entries(node) == 0


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("has_other_code", "entries", "gets_snapshot"), [(False, 15, True), (True, 15, False), (True, 70, True)]
)
def test_a_member_with_other_code_gets_a_snapshot_only_if_it_has_to(has_other_code, entries, gets_snapshot):
    """Its class may not read the snapshot. One that it gets replaces its own history."""
    cluster = Cluster(5, snapshot_lag_threshold=5, log_keep_entries=0, snapshot_every_entries=20)
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    client = cluster.client(at=leader.id)
    cluster.write(client)
    cluster.settle()
    request(cluster, follower)
    if has_other_code:
        programs = follower.replica.node.programs
        programs[follower.id] = msgspec.structs.replace(programs[follower.id], code="01d")
    cluster.world.run(0.5)
    cluster.world.network.isolate(follower.id)
    for _ in range(entries):
        cluster.wait(client.propose(b"refuse" * 100))
    cluster.reply(leader, ForceSnapshot(1))
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: cluster.applied(follower), what="the follower has caught up")
    assert follower.replica.statistics.snapshots.installed == gets_snapshot
    assert not gets_snapshot or history_entries(follower) == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_space", [True, False])
def test_tail_of_the_log_grows_with_the_snapshot_if_the_disk_has_room(monkeypatch, has_space):
    """It has far more than `log_keep_entries`, but is not the whole log."""
    monkeypatch.setattr(retention, "SPARE_SNAPSHOTS", 2 if has_space else 10**18)
    cluster = Cluster(1, members=1, log_keep_entries=2, snapshot_every_entries=5)
    client, node = cluster.client(), cluster.nodes[1]
    cluster.wait(client.propose(b"x" * 60_000))
    for _ in range(400):
        cluster.write(client)
    request(cluster, node)
    store = node.replica.store
    assert store.last_index() - store.first_index() in (range(50, 300) if has_space else range(5))
