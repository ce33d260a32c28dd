"""A node with a large state in files uses less than five times its size. The tests add up the sizes of its parts."""

from contextlib import closing

import msgspec
import pytest

from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.snapshot import retention
from octopii.wire.requests import FetchSnapshot, ForceSnapshot, SnapshotPart
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal

STATE = 200_000


class LargeCluster(Cluster):
    """Its nodes have `file_bytes` in their scratch directories. `peak` is the most that one has used, in states."""

    def __init__(self, monkeypatch, members=1):
        self.file_bytes = STATE
        self.peak = 0.0
        open_directory = DataDirectory.__init__

        def open_with_files(directory, *arguments, **options):
            open_directory(directory, *arguments, **options)
            directory.uses_scratch_dir = True
            directory.measure_scratch = lambda: self.file_bytes

        monkeypatch.setattr(DataDirectory, "__init__", open_with_files)
        monkeypatch.setattr(retention, "LARGE_STATE_BYTES", STATE // 4)
        super().__init__(
            1,
            members=members,
            state_machine=lambda ledger: Journal(ledger, filler=STATE),
            snapshot_every_bytes=STATE // 2,
            snapshot_lag_threshold=50_000,
            log_keep_entries=retention.MIN_KEEP_ENTRIES,
        )
        self.node = self.wait_for_leader()
        self.writer = self.client(at=self.node.id)

    def used(self, node):
        sizes = {}
        for name in node.vfs.list_directory(f"/node-{node.id}"):
            if "snapshot-" in name:
                with closing(node.vfs.open(f"/node-{node.id}/{name}", writable=False)) as file:
                    sizes[name] = file.size()
        for download in node.replica.snapshots.downloads._open.values():  # its file may have been deleted
            sizes[download.manifest.file_name] = download.manifest.size
        store = node.replica.store
        return (self.file_bytes + sum(sizes.values()) + store.size_from(store.first_index())) / STATE

    def watch_until(self, condition):
        def measure():
            self.peak = max([self.peak, *(self.used(node) for node in self.nodes.values() if node.up)])
            return condition()

        self.world.run_until(measure)

    def log(self, size=100):
        """Add an entry that leaves the state as it is, and wait for the snapshot that it may cause."""
        call = self.writer.propose(b"refuse".ljust(size))
        self.watch_until(lambda: call.done)
        self.watch_until(lambda: not self.node.replica.snapshots.snapshotter.is_running)

    def snapshot(self, node=None):
        node = node or self.node
        self.log()
        replies = self.request(node, ForceSnapshot(1))
        self.watch_until(lambda: replies)
        return node.replica.directory.snapshots.newest

    def fetch(self, origin, index=0, position=0):
        replies = []
        self.node.reply_to[origin] = replies.append
        self.node.take_request(origin, FetchSnapshot(request_id=1, index=index, position=position))
        self.watch_until(lambda: replies)
        return replies[0]

    @property
    def earlier(self):
        return self.node.replica.directory.snapshots.earlier


@pytest.fixture
def cluster(monkeypatch):
    return LargeCluster(monkeypatch)


def test_snapshots_and_restarts_keep_the_oldest_snapshot_and_no_other(cluster):
    """So a backup and a stop after a mistake do not delete the state before it."""
    first = cluster.snapshot()
    for _ in range(2):
        cluster.snapshot()
        cluster.log()
        cluster.node.stop()
        cluster.node.start()
        assert cluster.earlier == [first]
    assert 4 < cluster.peak < 5


def test_a_small_state_keeps_its_whole_history(cluster, monkeypatch):
    """That takes little space."""
    monkeypatch.setattr(retention, "LARGE_STATE_BYTES", 2 * STATE)
    for _ in range(4):
        cluster.snapshot()
    assert len(cluster.earlier) == 2


def test_large_commands_do_not_pile_up_in_the_log(cluster):
    """They are far fewer than `log_keep_entries`. The previous snapshot is still there."""
    for _ in range(50):
        cluster.log(STATE // 10)
    cluster.snapshot()
    assert cluster.earlier
    assert cluster.peak < 5


def test_a_higher_log_keep_entries_holds(cluster):
    """The operator has asked for that log."""
    cluster.node.stop()
    cluster.node.config = cluster.node.config.replace(log_keep_entries=retention.MIN_KEEP_ENTRIES + 1)
    cluster.node.start()
    for _ in range(20):
        cluster.log(STATE // 10)
    assert cluster.node.replica.store.first_index() == 1


def test_the_history_gives_way_to_a_huge_transaction(cluster):
    """The snapshot from just before that transaction is kept."""
    cluster.snapshot()
    before = cluster.snapshot()
    cluster.file_bytes = 2 * STATE
    cluster.snapshot()
    assert cluster.earlier == [before]
    assert cluster.peak < 5


def test_a_state_that_has_shrunk_keeps_the_snapshot_from_before(cluster):
    """Its rows may have been deleted by mistake."""
    before = cluster.snapshot()
    cluster.node.state_machine.state.filler = bytes(STATE // 3)
    cluster.snapshot()
    assert cluster.earlier == [before]


def test_the_snapshot_of_other_code_comes_before_an_older_one(cluster):
    """It is the way back from a deploy."""
    cluster.snapshot()
    last_of_old_code = cluster.snapshot()
    directory = cluster.node.replica.directory
    directory.program = msgspec.structs.replace(directory.program, code="new")
    for _ in range(2):
        cluster.snapshot()
        assert cluster.earlier == [last_of_old_code]


def test_finished_backups_keep_no_snapshots(cluster):
    """A deleted file takes its space for as long as it is open."""
    for number in range(4):
        manifest = cluster.snapshot()
        cluster.fetch(("backup", number))
        cluster.fetch(("backup", number), manifest.index, manifest.size - 1)
    assert cluster.peak < 5


def test_interrupted_backups_keep_no_snapshots(cluster):
    """Their clients have gone."""
    for number in range(4):
        cluster.snapshot()
        cluster.fetch(("backup", number))
        del cluster.node.reply_to["backup", number]
    assert cluster.peak < 5


def test_a_slow_backup_takes_the_place_of_the_history(cluster):
    """It goes on, although another client has finished with the same snapshot."""
    cluster.snapshot()
    manifest = cluster.snapshot()
    cluster.fetch(("backup", "slow"))
    cluster.fetch(("backup", "quick"), manifest.index, manifest.size - 1)
    for _ in range(20):
        cluster.log(STATE // 10)
    assert isinstance(cluster.fetch(("backup", "slow"), manifest.index, 1), SnapshotPart)
    assert cluster.peak < 5


def test_a_member_that_receives_a_snapshot_while_it_takes_one_has_no_history(monkeypatch):
    """These two and the newest one are three files already."""
    cluster = LargeCluster(monkeypatch, members=3)
    node = cluster.followers[0]
    for _ in range(2):
        cluster.snapshot(node)
    cluster.log()
    cluster.settle()
    node.is_snapshot_stuck = True
    node.replica.snapshots.snapshotter.request("a test")
    cluster.world.network.isolate(node.id)
    cluster.snapshot()
    cluster.node.replica.snapshots.retention.release()
    assert node.replica.directory.snapshots.earlier
    cluster.world.network.restore_all_links()
    cluster.watch_until(lambda: node.replica.snapshots.receiver.is_receiving)
    assert not node.replica.directory.snapshots.earlier
