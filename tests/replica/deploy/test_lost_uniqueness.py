"""Every member warns of an index that a restore has rebuilt without UNIQUE, until the index is repaired."""

from functools import cache

import pytest

from octopii import sql
from octopii.sim.nemesis.rebuilding import _restored, create_backup
from octopii.sim.world.node import Release
from octopii.testing.scratch import TemporaryDirectories
from tests.replica.clusters import Cluster
from tests.replica.deploy.precopies import program, prolong_catching_up, statements, typed
from tests.replica.deploy.rollouts import start, states
from tests.replica.deploys import add_learner, deploy, halted, result, running, take_snapshots, warnings

TABLE = "CREATE TABLE offer (number)"
INDEX = "CREATE UNIQUE INDEX once ON offer (price(number))"
ROWS = "INSERT INTO offer VALUES (1), (-1)"
DELETE = "DELETE FROM offer WHERE number = -1"
EARLIER, LATER = program(typed("a"), int), program(typed("a"), abs)


def restored(earlier, later, command):
    """Return three nodes of the later program, which have begun with a backup of the earlier program."""
    original = running(earlier, code="a")
    result(original, command)
    original.world.run(1.0)
    cluster = Cluster(1, start=False, rolling_deploys=True)
    cluster.world.always_precopies = True
    _restored(cluster.nodes[1], create_backup(original.nodes[1]))
    for node in cluster.nodes.values():
        node.state_machine_factory, node.release = later, Release("b")
    cluster.start()
    return cluster


@pytest.fixture
def cluster():
    return restored(EARLIER, LATER, statements(TABLE, INDEX, ROWS))


def index_warnings(cluster):
    return warnings(cluster, "unique-index")


def remedy_of(cluster):
    (text,) = set(index_warnings(cluster))
    return text.partition("as a script: ")[2]


def test_every_member_names_the_index_and_its_part(cluster):
    found = index_warnings(cluster)
    assert len(found) == 3
    assert all(text.startswith("the index 'once' of the part 'db' accepts duplicates") for text in found)


@pytest.mark.slow
def test_the_warning_outlasts_a_restart_and_reaches_a_new_member(cluster):
    result(cluster, statements("CREATE TABLE other (number)"))
    take_snapshots(cluster)
    for node_id in (1, 2, 3):
        deploy(cluster, node_id, LATER, code="b")
    add_learner(cluster, 4, LATER, "b")
    assert len(index_warnings(cluster)) == 4


def test_the_remedy_ends_the_warning_once_the_rows_are_correct(cluster):
    remedy = statements(*remedy_of(cluster).split("; "))
    assert b"UNIQUE constraint failed" in result(cluster, remedy)
    assert len(index_warnings(cluster)) == 3
    result(cluster, statements(DELETE), remedy)
    assert index_warnings(cluster) == []
    assert b"UNIQUE constraint failed" in result(cluster, statements(ROWS))


def test_a_restore_without_equal_keys_causes_no_warning():
    assert index_warnings(restored(EARLIER, LATER, statements(TABLE, INDEX))) == []


@cache
def offers(price, *scripts):
    class Offers(sql.ReplicatedWithTables):
        schema = (f"{TABLE}; {INDEX}", *scripts)
        sql_functions = [sql.Function("price", price, arguments=1)]

    return TemporaryDirectories().provide(Offers)


@pytest.mark.slow
def test_the_remedy_as_a_script_ends_the_warning_of_a_class_with_tables(monkeypatch):
    """The standbys follow a pre-copy, so they run the script after their restore."""
    prolong_catching_up(monkeypatch)
    cluster = restored(offers(int), offers(abs), statements(ROWS).removeprefix(b"db:"))
    repaired = offers(abs, f"{DELETE}; {remedy_of(cluster)}")
    for node_id in (2, 3):
        start(cluster, node_id, "c", repaired)
    cluster.world.run_until(lambda: cluster.nodes[3].replica.deploy.standby.standing.copied_at)
    cluster.world.run_until(lambda: states(cluster)[1:] == ["active"] * 2)
    cluster.nodes[1].stop()
    assert (index_warnings(cluster), halted(cluster)) == ([], {})
