"""Any restart may change the environment, so the archive gets a snapshot from which the present one can replay."""

import pytest

from octopii.backup.catalog import Catalog
from octopii.replica.archiving import uploader
from octopii.wire.requests import TransferLeader
from tests.replica.archiving import archives
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal, Ledger

SETTLE_SECONDS = 2.0
UPLOAD_SECONDS = 0.5
"""Simulated seconds that suffice to take a snapshot and to upload it."""


@pytest.fixture(autouse=True)
def _quick_settling(monkeypatch):
    monkeypatch.setattr(uploader, "SETTLE_SECONDS", SETTLE_SECONDS)


class ArchivedCluster(Cluster):
    """A cluster whose archive has one snapshot, and a command after it."""

    def __init__(self, members=1, **settings):
        super().__init__(1, members=members, archive_interval=0.1, **settings)
        self.store = archives.attach(self)
        archives.catch_up(self)
        self.write_and_archive()

    @property
    def snapshots(self):
        return len(self.store.named("snapshot"))

    @property
    def is_snapshot_due(self):
        return self.leader.replica.archiver.report()["snapshot_due"]

    def write_and_archive(self, count=1):
        client = self.client()
        for _ in range(count):
            self.write(client)
        archives.catch_up(self)

    def restart_all(self):
        for node in self.nodes.values():
            node.stop()
            node.start()
            self.settle()
        archives.catch_up(self)

    def elect(self, node):
        self.reply(self.leader, TransferLeader(1, node.id))
        self.wait_for_leader(among=(node.id,))
        archives.catch_up(self)

    def wait_for_snapshot(self):
        self.world.run_until(lambda: not self.is_snapshot_due, limit=20.0, what="no snapshot is due")

    def run_past_settling(self):
        self.world.run(SETTLE_SECONDS + UPLOAD_SECONDS)


def test_an_idle_node_uploads_a_snapshot_after_the_settling_time():
    """No command has to follow the restart."""
    cluster = ArchivedCluster()
    cluster.restart_all()
    cluster.world.run(UPLOAD_SECONDS)
    assert cluster.snapshots == 1
    assert cluster.is_snapshot_due
    cluster.run_past_settling()
    assert cluster.snapshots == 2
    assert not cluster.is_snapshot_due


def test_a_node_that_replays_the_whole_generation_uploads_no_snapshot():
    """Its own replay has shown that the present environment fits."""
    cluster = ArchivedCluster()
    cluster.nodes[1].kill()
    cluster.nodes[1].start()
    cluster.run_past_settling()
    assert cluster.snapshots == 1
    assert not cluster.is_snapshot_due


@pytest.mark.slow
def test_a_rolling_restart_needs_one_snapshot(monkeypatch):
    """That snapshot also serves all later leaders."""
    monkeypatch.setattr(uploader, "SETTLE_SECONDS", 5.0)
    cluster = ArchivedCluster(3)
    cluster.restart_all()
    cluster.wait_for_snapshot()
    for node in cluster.followers:
        cluster.elect(node)
        assert not cluster.is_snapshot_due
    assert cluster.snapshots == 2


def test_a_leader_that_got_its_state_from_a_peer_uploads_a_snapshot():
    """Like a new host, it has never run the commands before that state."""
    cluster = ArchivedCluster(3, snapshot_every_entries=10, log_keep_entries=2)
    node = cluster.followers[0]
    node.kill()
    cluster.write_and_archive(25)
    node.start()
    cluster.settle()
    assert node.replica.statistics.snapshots.installed
    cluster.elect(node)
    cluster.wait_for_snapshot()
    assert cluster.snapshots == 2


@pytest.mark.parametrize(("seconds", "uploads"), [(0.25 * SETTLE_SECONDS, 0), (1.5 * SETTLE_SECONDS, 2)])
def test_a_crash_loop_does_not_upload_for_each_start(seconds, uploads):
    """Each process leaves a new snapshot. The first process that keeps running uploads one."""
    cluster = ArchivedCluster()
    for _ in range(4):
        cluster.write_and_archive()
        cluster.restart_all()
        cluster.world.run(seconds)
    assert cluster.snapshots == 1 + uploads
    cluster.wait_for_snapshot()
    assert cluster.snapshots == 2 + uploads


@pytest.mark.slow
def test_a_crash_loop_without_writes_stops_uploading():
    """All its snapshots have the date of the last write, which is days ago."""
    cluster = ArchivedCluster(compact_interval=600.0)
    cluster.nodes[1].wall_offset = 2 * uploader.GENERATION_SECONDS
    for _ in range(8):
        cluster.restart_all()
        cluster.run_past_settling()
    assert cluster.snapshots == 4


def test_old_generations_do_not_prolong_the_settling_time():
    """Restarts that are hours apart are no crash loop."""
    cluster = ArchivedCluster()
    for _ in range(3):
        cluster.nodes[1].wall_offset += uploader.RECENT_SECONDS
        cluster.write_and_archive()
        cluster.restart_all()
        cluster.run_past_settling()
    assert cluster.snapshots == 4


def refuse_writes(store, patch, is_refused):
    write = store.write

    def write_unless_refused(path, chunks, size):
        if is_refused(path):
            raise OSError("cannot write")
        write(path, chunks, size)

    patch.setattr(store, "write", write_unless_refused)


def test_entries_reach_the_old_generation_while_the_snapshot_fails(monkeypatch):
    """Most restarts change nothing, so they must not hold up the backup."""
    cluster = ArchivedCluster()
    refuse_writes(cluster.store, monkeypatch, lambda path: path.endswith("snapshot"))
    cluster.restart_all()
    cluster.run_past_settling()
    cluster.write_and_archive()
    restored = archives.restore(cluster.store, Journal(Ledger())).state_machine
    assert restored.state.names == cluster.leader.state_machine.state.names
    assert cluster.is_snapshot_due


def behind_with_the_snapshot():
    """Return a cluster whose next snapshot is older than its last archived command, and the present generation."""
    cluster = ArchivedCluster()
    old = Catalog(cluster.store).find(None).generation
    with pytest.MonkeyPatch.context() as patch:
        refuse_writes(cluster.store, patch, lambda path: path.endswith("snapshot"))
        cluster.restart_all()
        cluster.run_past_settling()
        cluster.write_and_archive()
    return cluster, old


def test_a_snapshot_is_due_until_a_restore_uses_it():
    """The new generation first has to get the entries that went to the old generation during its upload."""
    cluster, old = behind_with_the_snapshot()
    cluster.wait_for_snapshot()
    assert Catalog(cluster.store).find(None).generation > old


def test_a_snapshot_stays_due_if_its_leader_dies_before_a_restore_uses_it():
    """The next leader finds a new generation that has not caught up."""
    cluster, old = behind_with_the_snapshot()
    cluster.world.run_until(lambda: cluster.snapshots == 2, limit=40.0)
    cluster.nodes[1].kill()
    cluster.store.delay = 0.5
    cluster.nodes[1].start()
    cluster.world.run_until(lambda: cluster.leader and cluster.is_snapshot_due is False, limit=40.0)
    assert Catalog(cluster.store).find(None).generation > old


@pytest.mark.slow
def test_a_bulk_load_does_not_prolong_the_settling_time():
    """The generations of one leader are no crash loop."""
    cluster = ArchivedCluster(snapshot_every_bytes=2048)
    while cluster.snapshots < 4:
        cluster.write_and_archive(10)
    cluster.wait_for_snapshot()
    cluster.write_and_archive()
    cluster.restart_all()
    assert cluster.is_snapshot_due
    cluster.run_past_settling()
    assert not cluster.is_snapshot_due
