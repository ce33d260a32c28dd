"""A node that has led brings its entries to the archive before it stops, or says which are missing."""

import pytest

from tests.replica.archiving.archived_cluster import Archived
from tests.replica.archiving.archives import MemoryStore, catch_up


def behind(members, operation="write"):
    """Return a cluster whose last upload has failed, and the names that it has acknowledged."""
    archived = Archived(members=members)
    archived.write()
    archived.store.broken = {operation}
    archived.write(3, waits=False)
    archived.world.run(10.0)
    return archived, archived.names


def warned(caplog):
    return [each.getMessage() for each in caplog.records if "stops although the archive" in each.getMessage()]


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_a_stop_outlasts_a_short_outage(members, caplog):
    """It does not wait for the long pause that the earlier failures have caused, and does not flood the store."""
    archived, names = behind(members)
    leader, requests = archived.cluster.leader, archived.store.requests
    for node in archived.cluster.followers:
        node.stop()
    archived.world.at(0.7, archived.store.broken.clear)
    leader.stop()
    assert archived.store.requests - requests < 6
    assert archived.restored() == names
    assert not warned(caplog)


@pytest.mark.slow_variants
@pytest.mark.parametrize("order", ["alone", "leader first", "leader last"])
def test_a_stop_in_a_long_outage_names_the_entries_and_a_restart_uploads_them(order, caplog):
    """The last leader warns, also if it has lost its majority long before."""
    archived, names = behind(1 if order == "alone" else 3)
    cluster, first = archived.cluster, archived.replica.archiver.report()["index"] + 1
    nodes = [cluster.leader, *cluster.followers]
    for node in reversed(nodes) if order == "leader last" else nodes:
        node.stop()
        archived.world.run(3.0)
    assert warned(caplog)[0].startswith(f"node {nodes[0].id}: ")
    assert all(f"may lack entries {first} to " in each and "cannot write" in each for each in warned(caplog))
    assert "with the --state-machine of this node" in warned(caplog)[0]
    assert archived.restored() != names
    archived.store.broken.clear()
    cluster.start()
    catch_up(cluster)
    assert archived.restored() == names


@pytest.mark.slow
def test_a_former_leader_without_a_successor_keeps_trying():
    """It does so even if it has never reached the archive, and its status warns meanwhile."""
    archived, names = behind(3)
    archived.store.broken = {"list"}
    archived.cluster.leader.kill()
    archived.write(waits=False)
    archived.world.run(1.0)
    leader, names = archived.cluster.leader, archived.names
    archived.cluster.followers[0].kill()
    archived.world.run(5.0)
    assert "cannot list" in leader.replica.status.warnings.find()["archive"]
    archived.store.broken.clear()
    archived.world.run(5.0)
    assert archived.restored() == names
    assert "archive" not in leader.replica.status.warnings.find()


@pytest.mark.slow
def test_a_former_leader_leaves_a_failing_archive_to_its_successor(caplog):
    """It has no warning then, and none when it stops later."""
    archived, _ = behind(3)
    old = archived.cluster.leader
    old.enter(lambda: old.replica.cluster.transfer.transfer("the test wants it"))
    archived.world.run(3.0)
    assert "archive" not in old.replica.status.warnings.find()
    old.stop()
    assert not warned(caplog)


@pytest.mark.slow
def test_a_rolling_restart_with_a_healthy_archive_has_no_warning(caplog):
    """Each leader stops with entries that still wait for the interval."""
    archived = Archived(archive_interval=100.0)
    archived.world.run(1.0)
    for _ in range(4):
        archived.write(2, waits=False)
        leader, names = archived.cluster.leader, archived.names
        leader.stop()
        assert archived.restored() == names
        leader.start()
        archived.world.run(1.0)
    assert not warned(caplog)


def test_a_node_that_halts_uploads_what_it_has_acknowledged():
    """Without other members, nobody else could."""
    archived = Archived(members=1, archive_interval=100.0)
    archived.world.run(1.0)
    for _ in range(2):
        archived.write(waits=False)
        archived.world.run(0.2)
    node, names = archived.cluster.leader, archived.names
    assert archived.restored() != names

    def run_out_of_memory(_):
        raise MemoryError

    node.state_machine.trouble = run_out_of_memory
    archived.client.propose(b"too much")
    archived.world.run(1.0)
    assert node.replica.availability.failure is not None
    assert archived.restored() == names


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_only_a_leader_with_a_majority_uploads_a_snapshot_at_its_stop(members, caplog):
    """Any other node gives that as the cause, and not the outage that has ended."""
    store = MemoryStore()
    store.broken = {"write"}
    archived = Archived(store=store, members=members)
    archived.write(3, waits=False)
    archived.world.run(10.0)
    leader, names = archived.cluster.leader, archived.names
    for node in archived.cluster.followers:
        node.stop()
    archived.world.run(3.0)
    store.broken.clear()
    leader.stop()
    if members == 1:
        assert (archived.restored(), warned(caplog)) == (names, [])
    else:
        assert "needs a new snapshot, which only a leader uploads" in warned(caplog)[0]


def test_a_node_that_has_never_reached_the_archive_does_not_guess_its_end(caplog):
    """It has restarted during the outage."""
    archived, _ = behind(1)
    node, archived.store.broken = archived.cluster.leader, {"list", "write"}
    node.kill()
    node.start()
    archived.write(waits=False)
    node.stop()
    assert "may lack entries up to " in warned(caplog)[0]
