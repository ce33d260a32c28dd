"""A deploy rebuilds the indexes whose function has changed, and all members get the same ones."""

import pytest

from octopii import sql
from octopii.sql.engine.rebuild import IndexRebuild
from octopii.version import REBUILT_INDEXES_VERSION
from tests.replica.deploy.depots import DepotRollout, depot
from tests.replica.deploy.precopies import (
    MOMENTS,
    Rollout,
    deployed,
    export,
    program,
    prolong_catching_up,
    rows_of,
    select,
    statements,
    typed,
)
from tests.replica.deploy.rollouts import active, states
from tests.replica.deploys import add_learner, halted, result, take_snapshots
from tests.sql.tables.depot import TABLES

pytestmark = pytest.mark.integration

INDEX = "CREATE UNIQUE INDEX once ON offer (price(number))"
SOUND = [["ok"]]
REFUSAL = "rows of 'offer' have equal keys, such as those with rowid 1 and 2"


@pytest.fixture(autouse=True)
def long_catching_up(monkeypatch):
    prolong_catching_up(monkeypatch)


def discounted(number):
    """Equals `abs` for the sales of a rollout, which every program has to repeat alike."""
    return number if number >= 0 else -number // 10


def with_offers(*numbers, **options):
    rollout = Rollout(b=program(typed("b"), discounted), **options)
    rows = ", ".join(f"({number})" for number in numbers)
    result(rollout.cluster, statements("CREATE TABLE offer (number)", INDEX, f"INSERT INTO offer VALUES {rows}"))
    return rollout


def check_of(applier):
    return select(applier.state_machine, "PRAGMA integrity_check")


def checks(rollout):
    return [check_of(node.applier) for node in rollout.nodes.values()]


def follow(rollout):
    rollout.begin()
    assert rollout.run(3.0, lambda _: sum(each.is_following for each in rollout.standings()) == 2)


def test_standbys_rebuild_ahead_and_index_the_rows_that_arrive_later(monkeypatch):
    rollout = with_offers(-10, -20)
    follow(rollout)
    with monkeypatch.context() as patch:
        patch.setattr(IndexRebuild, "_reindex", None)
        result(rollout.cluster, statements("INSERT INTO offer VALUES (-30)"))
        rollout.switch()
    assert rollout.has_copied
    rollout.finish()
    assert checks(rollout) == [SOUND] * 3
    assert rows_of(result(rollout.cluster, statements("SELECT * FROM offer WHERE price(number) = 3"))) == [[-30]]


def test_duplicate_that_arrives_after_the_rebuild_stops_the_deploy(caplog):
    rollout = with_offers(-10)
    follow(rollout)
    result(rollout.cluster, statements("INSERT INTO offer VALUES (-11)"))
    rollout.run(0.5)
    rollout.world.run(3.0)
    assert REFUSAL in caplog.text
    assert active(rollout.cluster) == "a"


@pytest.mark.parametrize(("rows", "is_precopied"), [("(-10), (-20)", True), ("(-10), (-11)", False)])
def test_class_gives_up_its_precopy_only_if_a_new_script_has_to_repair_an_index(rows, is_precopied):
    def release(number, price, *scripts):
        offers = f"CREATE TABLE offer (number); {INDEX}"

        class Offers(depot(number, (TABLES, offers, *scripts))):
            sql_functions = [sql.Function("price", price, arguments=1)]

        return Offers

    def insert(values):
        command = statements(f"INSERT OR IGNORE INTO offer VALUES {values} RETURNING *").removeprefix(b"db:")
        return rows_of(result(rollout.cluster, command))

    rollout = DepotRollout(a=release(0, abs), b=release(1, discounted, "DELETE FROM offer WHERE rowid = 2"))
    assert len(insert(rows)) == 2
    assert deployed(rollout).has_copied is is_precopied
    assert insert("(-12)") == []


def test_joiner_replay_and_export_get_the_same_index(monkeypatch):
    """The next program has no snapshot of its own, so each of them begins with the stale index."""
    rollout = with_offers(-10, -20)
    rollout.begin()
    assert rollout.run(3.0, MOMENTS["hold"])
    with monkeypatch.context() as patch:
        patch.setattr("octopii.replica.snapshot.snapshotter.Snapshotter.tick", lambda _: None)
        rollout.switch()
        assert rows_of(result(rollout.cluster, statements("DELETE FROM offer WHERE price(number) = 1 RETURNING *")))
        rollout.cluster.wait(*rollout.orders, *rollout.sales)
        rollout.cluster.settle()
        assert check_of(export(rollout, 3, rollout.programs["b"])) == SOUND
        for node in rollout.nodes.values():
            node.crash()
    for node_id in rollout.nodes:
        rollout.start(node_id, "b")
    rollout.finish()
    add_learner(rollout.cluster, 4, rollout.programs["b"], "b")
    rollout.world.run(3.0)
    assert not halted(rollout.cluster)
    assert checks(rollout) == [SOUND] * 4


@pytest.mark.parametrize("members", [1, 3])
def test_cluster_that_was_stopped_gets_out_through_the_earlier_program(members, caplog):
    def restart_all(code):
        for node in rollout.nodes.values():
            if node.up:
                node.stop()
        for node_id in rollout.nodes:
            rollout.start(node_id, code)
        rollout.world.run(3.0)

    rollout = with_offers(-10, -11, members=members)
    restart_all("b")
    assert REFUSAL in caplog.text
    restart_all("a")
    result(rollout.cluster, statements("DELETE FROM offer WHERE rowid = 2"))
    rollout.cluster.settle()
    restart_all("b")
    assert set(states(rollout.cluster)) == {"active"}
    assert checks(rollout) == [SOUND] * members


def test_restart_with_the_same_program_rebuilds_nothing(monkeypatch):
    rollout = with_offers(-10)
    take_snapshots(rollout.cluster)
    monkeypatch.setattr(IndexRebuild, "_reindex", None)
    rollout.start(2, "a")
    rollout.world.run(1.0)
    assert states(rollout.cluster) == ["active"] * 3


def test_older_cluster_version_keeps_the_index():
    """A member of release 1.8 would keep it too."""
    rollout = deployed(with_offers(-10, -11, settings={"cluster_version": REBUILT_INDEXES_VERSION - 1}))
    assert SOUND not in checks(rollout)
