"""A restore can be repeated after any interruption, and takes over no directory that has data."""

import itertools
import random
from contextlib import closing
from functools import cache

import pytest

from octopii.backup.restore import bootstrap_from_file
from octopii.errors import ConfigError
from octopii.replica.disk.backup_file import encode_header
from octopii.replica.disk.snapshots import encode_manifest
from octopii.sim.filesystem import PowerLoss, survive_all, survive_none, survive_randomly
from octopii.walrus import Log
from tests.replica.clusters import Cluster
from tests.replica.deploys import result, take_snapshots


@cache
def backup():
    cluster = Cluster(1, members=1)
    result(cluster, b"saved")
    take_snapshots(cluster)
    snapshots = cluster.leader.replica.directory.snapshots
    with closing(snapshots.open(snapshots.newest)) as payload:
        return encode_header(encode_manifest(snapshots.newest)) + payload.read(0, payload.size)


def new_cluster():
    """Return a cluster of one node that has not started, and has the backup on its disk."""
    cluster = Cluster(2, members=1, start=False)
    files = cluster.nodes[1].vfs
    with closing(files.open("/backup", create=True)) as file:
        file.write_at(backup(), 0)
        file.datasync()
    files.sync_directory("/")
    return cluster, cluster.nodes[1]


def restore(node):
    bootstrap_from_file(node.config, "/backup", vfs=node.vfs, storage_id=b"s" * 16, cluster_id=b"c" * 16)


def interrupted_restores(survives):
    """Yield one cluster for each file operation of a restore. Its power has failed before that operation."""
    for step in itertools.count():
        cluster, node = new_cluster()
        left = itertools.count(step, -1)

        def cut(_operation, left=left):
            if next(left) <= 0:
                raise PowerLoss

        node.vfs.faults.before = cut
        try:
            restore(node)
        except PowerLoss:
            node.vfs.faults.before = None
            node.vfs.crash(survives)
            yield cluster, node
        else:
            assert step > 10
            return


@pytest.mark.integration
@pytest.mark.parametrize("survives", [survive_all, survive_none, survive_randomly(random.Random(0))])
def test_restore_is_repeated_after_any_interruption(survives):
    """The node then serves the state of the backup."""
    for cluster, node in interrupted_restores(survives):
        restore(node)
        node.start()
        result(cluster, b"later")
        assert node.state_machine.state.names == [b"saved", b"later"]


@pytest.mark.integration
def test_abandoned_restore_never_replaces_later_writes():
    """Its snapshot may be on the disk of a node that then begins a cluster without it."""
    for cluster, node in interrupted_restores(survive_all):
        node.start()
        result(cluster, b"first")
        before = list(node.state_machine.state.names)
        node.kill()
        node.start()
        result(cluster, b"second")
        assert node.state_machine.state.names == [*before, b"second"]


def test_restore_refuses_the_directory_of_a_cluster():
    """Only there can a start without the option continue with any data."""
    cluster, node = new_cluster()
    cluster.start()
    node.stop()
    with pytest.raises(ConfigError, match=r"is not empty.*without --restore"):
        restore(node)


@pytest.mark.parametrize("has_log", [False, True])
def test_restore_refuses_a_directory_with_other_data(has_log):
    """A start without the option would begin an empty cluster, so the error does not advise it."""
    _, node = new_cluster()
    directory = str(node.config.effective_data_dir)
    if has_log:
        with Log(directory, vfs=node.vfs) as log:
            log.append_for_topic("orders", b"one")
    else:
        node.vfs.make_directory(directory)
        node.vfs.open(f"{directory}/notes", create=True).close()
    with pytest.raises(ConfigError, match=r"is not empty.*choose another --data-dir$"):
        restore(node)
