"""A disk that is short of space keeps the entries that a working archive is about to get, but none for an outage."""

import pytest

from octopii import cleanup_commands
from octopii.replica.archiving import archiver, uploader
from tests.replica.archiving.archived_cluster import Archived
from tests.replica.clusters import KIB
from tests.replica.disk.faults import fill
from tests.replica.journal import Journal


@cleanup_commands(b"name")
class Deletes(Journal):
    """Its commands pass while the disks are full."""


def low(members=1, **settings):
    """Return a cluster whose disks have just become low, with entries that wait for the interval."""
    archived = Archived(members=members, state_machine=Deletes, disk_low_water_bytes=2048 * KIB, **settings)
    archived.world.run(1.0)
    archived.write(3, waits=False)
    for node in archived.cluster.nodes.values():
        fill(node, 1024 * KIB)
    return archived


def delete(archived, count):
    """Write ten commands a second, and return the names that each index has."""
    states = {}
    for _ in range(count):
        index = archived.write(waits=False)
        states[index] = archived.names
        archived.world.run(0.1)
    return states


@pytest.mark.slow
@pytest.mark.parametrize(("members", "interval"), [(1, 1.0), (3, 1.0), (1, 3600.0)])
def test_hurried_deletes_all_reach_a_working_archive(members, interval):
    """The node takes a snapshot each second, uploads none of them, and trims its log without awaiting the interval."""
    archived = low(members, archive_interval=interval)
    states = delete(archived, 30)
    archived.world.run(3.0)
    assert archived.replica.statistics.snapshots.taken > 3
    assert len(archived.store.named("snapshot")) == 1
    assert not archived.warnings
    assert all(archived.restored(index) == states[index] for index in list(states)[::3])
    assert archived.replica.store.first_index() > max(states)


def test_one_failed_upload_leaves_no_gap():
    """The entries are kept for the next attempts."""
    archived = low()
    archived.store.broken = {"write"}
    delete(archived, 20)
    archived.store.broken.clear()
    archived.write()
    assert (len(archived.store.named("snapshot")), archived.warnings) == (1, {})


@pytest.mark.slow_variants
@pytest.mark.parametrize(("fault", "interval"), [("fails", 3600.0), ("hangs", 1.0), ("hangs", 3600.0)])
def test_an_outage_does_not_keep_the_disk_full(fault, interval):
    """The log is trimmed once the archive is late."""
    archived = low(archive_interval=interval)
    if fault == "fails":
        archived.store.broken = {"write"}
    else:
        archived.store.delay = 1000.0
    last = max(delete(archived, 5))
    archived.world.run(archiver.LATE_SECONDS + 2)
    assert archived.replica.store.first_index() > last


@pytest.mark.slow
def test_the_wait_for_the_interval_does_not_count_as_an_outage():
    """The entries are older than ten seconds when the disk becomes low."""
    archived = Archived(members=1, state_machine=Deletes, disk_low_water_bytes=2048 * KIB, archive_interval=60.0)
    for seconds in (1.0, 15.0):
        archived.write(waits=False)
        archived.world.run(seconds)
    archived.write(3, waits=False)
    archived.world.run(15.0)
    archived.store.broken = {"write"}
    fill(archived.cluster.leader, 1024 * KIB)
    delete(archived, 20)
    archived.store.broken.clear()
    archived.write()
    assert (len(archived.store.named("snapshot")), archived.warnings) == (1, {})


@pytest.mark.slow
def test_a_slow_archive_that_keeps_up_gets_no_gap():
    """It is behind the node's newest snapshot all the time."""
    archived = low()
    archived.store.delay = 2.0
    delete(archived, 150)
    archived.write()
    assert (len(archived.store.named("snapshot")), archived.warnings) == (1, {})


def test_a_snapshot_that_does_not_arrive_does_not_keep_the_disk_full(monkeypatch):
    """The log files still arrive, so nothing is missing, and the next generation begins once a snapshot does."""
    archived = Archived(members=1, state_machine=Deletes, disk_low_water_bytes=2048 * KIB)
    archived.world.run(1.0)
    archived.write()
    write, held = archived.replica.archiver._to.snapshots._run, []
    monkeypatch.setattr(uploader, "GENERATION_FILES", 1)
    monkeypatch.setattr(archived.replica.archiver._to.snapshots, "_run", lambda *task: held.append(task))
    archived.write(2)
    fill(archived.cluster.leader, 1024 * KIB)
    states = delete(archived, 20)
    archived.world.run(archiver.LATE_SECONDS + 2)
    assert held
    assert archived.replica.store.first_index() > max(states)
    monkeypatch.setattr(archived.replica.archiver._to.snapshots, "_run", write)
    write(*held[0])
    states |= delete(archived, 20)
    archived.world.run(5.0)
    assert len(archived.store.named("snapshot")) > 1
    assert all(archived.restored(index) == states[index] for index in list(states)[::3])
