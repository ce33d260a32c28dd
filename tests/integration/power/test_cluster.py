"""The power of three nodes fails at the same time, while clients write to typed state, SQL and keys."""

import contextlib

import pytest

from tests.integration.power.cluster import Cluster
from tests.integration.power.tracing import KERNEL_SYNC

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("mounts"), pytest.mark.timeout(600)]


@pytest.fixture
def cluster(new_volume, tmp_path):
    """A cluster that has never been started."""
    volumes = [new_volume(f"node-{number}") for number in (1, 2, 3)]
    with contextlib.closing(Cluster(tmp_path, volumes)) as cluster:
        yield cluster


def cut_during_writes(cluster, rng, write_back=None):
    """Cut the power after a random number of writes, while further writes are in flight."""
    with cluster.writing():
        cluster.wait_for_writes(rng.randint(10, 40))
        cluster.cut_power(write_back)


def test_every_node_syncs_through_the_kernel_and_the_real_file_system(cluster):
    """These tests run the code that the simulator replaces, and no node has fallen back to threads for all syncs."""
    cluster.start()
    with cluster.writing():
        cluster.wait_for_writes(10)
    for trace in cluster.traces:
        assert trace.operations() >= {KERNEL_SYNC, "RealFile.datasync", "RealFileSystem.sync_directory"}


def test_a_cluster_without_syncs_loses_writes(cluster, rng):
    """This is the control: under `no-fsync`, the check of the other tests finds a loss."""
    cluster.configure(fsync_schedule="no-fsync")
    cluster.start()
    cut_during_writes(cluster, rng)
    cluster.start()
    with pytest.raises(AssertionError, match="acknowledged writes are lost"):
        cluster.check()


def test_a_cluster_keeps_what_it_has_acknowledged(cluster, rng):
    """With the default settings, the steps of the control lose nothing."""
    cluster.start()
    cut_during_writes(cluster, rng)
    cluster.start()
    cluster.check()


def test_a_cluster_survives_a_cut_during_its_recovery(cluster, rng):
    """Nothing acknowledged is lost if the power fails again while the nodes open their logs."""
    cluster.start()
    cut_during_writes(cluster, rng, write_back=rng)

    for trace in cluster.traces:
        trace.set_breakpoint("", rng.randint(1, 3))
    cluster.spawn()
    cluster.wait_for_breakpoints(3)
    cluster.cut_power(write_back=rng)

    cluster.start()
    cluster.check()


def test_a_cluster_survives_a_cut_during_a_snapshot(cluster, rng):
    """Nothing acknowledged is lost, although earlier snapshots have replaced most of the log."""
    cluster.configure(snapshot_every_entries=30, log_keep_entries=5)
    cluster.start()
    for pattern in (r"\.sync_directory ", r"\.datasync .*/snapshot-"):  # with and without the final file name
        with cluster.writing():
            cluster.wait_for_writes(rng.randint(10, 40))
            for trace in cluster.traces:
                trace.set_breakpoint(pattern, rng.randint(2, 3))
            cluster.wait_for_breakpoints(1)
            cluster.cut_power(write_back=rng)
        cluster.start()
        cluster.check()
