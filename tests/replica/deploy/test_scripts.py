"""A program with new scripts keeps its pre-copy: slow scripts that change no row run ahead, and others in the hold."""

import itertools

import pytest

from octopii.errors import ConfigError
from octopii.replica.deploy.phases import Phase
from octopii.sql.messages import Execute, Statement, encode
from octopii.sql.tables import applied
from octopii.version import PRECOPIED_SCRIPTS_VERSION
from tests.replica.deploy.depots import DepotRollout, depot, lose_power_after_a_precopy
from tests.replica.deploy.precopies import MOMENTS, deployed, export, prolong_catching_up
from tests.replica.deploy.rollouts import active, states
from tests.replica.deploys import add_learner, halted, result, warnings
from tests.sql.tables.deliveries import contents_of
from tests.sql.tables.depot import NEW_COLUMN, TABLES, Depot
from tests.support.sampling import sample

pytestmark = pytest.mark.integration

INDEX = "CREATE INDEX parcel_by_time ON parcel (stored_at)"
COLUMN = "ALTER TABLE parcel ADD weight INTEGER DEFAULT 1"
INDEXED_COLUMN = "ALTER TABLE ballast ADD note TEXT; CREATE INDEX by_note ON ballast (note)"
WEIGHTS = NEW_COLUMN + "UPDATE parcel SET weight = weight + 1"

CASES = {
    "index": ((INDEX,), ()),
    "column": ((), (COLUMN,)),
    "indexed column": ((NEW_COLUMN,), ()),
    "backfill": ((), (WEIGHTS,)),
    "both": ((INDEX, INDEXED_COLUMN), (WEIGHTS,)),
}
"""The scripts that run ahead, and those that run in the hold."""


@pytest.fixture(autouse=True)
def long_catching_up(monkeypatch, caplog):
    caplog.set_level("INFO", "octopii")
    prolong_catching_up(monkeypatch)


def with_scripts(scripts, *arguments, **options):
    classes = {code: depot(number, (TABLES, *scripts)) for number, code in ((1, "b"), (2, "c"))}
    return DepotRollout(*arguments, **classes, **options)


def rollout_of(case, *arguments, **options):
    return with_scripts(sum(CASES[case], ()), *arguments, **options)


def weights(contents):
    """Return the pairs of a release and the weight of a parcel that it has stored."""
    return {(row[2], row[-1]) for row in contents.rows["parcel"]}


def check_weights(rollout):
    """The backfill has seen exactly the parcels of the earlier program."""
    for node_id in rollout.nodes:
        assert all(weight == (1 if release else 2) for release, weight in weights(rollout.contents(node_id)))


def watch_scripts(monkeypatch, before=lambda: None):
    """Return a list that gets each script that runs from now on."""
    scripts, run_script = [], applied.run_script

    def noting(*arguments, **options):
        scripts.append(arguments[-1])
        before()
        run_script(*arguments, **options)

    monkeypatch.setattr(applied, "run_script", noting)
    return scripts


def run_until_both_follow(rollout):
    rollout.begin()
    assert rollout.run(3.0, lambda _: sum(each.is_following for each in rollout.standings()) == 2)


@pytest.mark.parametrize(("case", "is_part"), [*((each, False) for each in CASES), ("both", True)])
def test_hold_runs_only_the_scripts_that_cannot_run_ahead(case, is_part, caplog, monkeypatch):
    rollout = rollout_of(case, is_part=is_part)
    run_until_both_follow(rollout)
    scripts = watch_scripts(monkeypatch)
    rollout.switch()
    assert scripts == [*CASES[case][1]] * 2
    assert Phase.CAUGHT_UP.value in caplog.text
    rollout.run(0.1)
    rollout.finish()
    assert "gives up" not in caplog.text


def test_script_in_the_hold_sees_exactly_the_rows_of_the_earlier_program():
    rollout = deployed(rollout_of("both"))
    assert rollout.has_copied
    assert weights(rollout.contents(3)) == {(0, 2), (1, 1)}


def test_standby_that_has_missed_no_command_follows_from_a_later_snapshot(caplog):
    """It has run all scripts to try them, so it could not repeat the commands that arrive during the pre-copy."""
    rollout = rollout_of("both")
    rollout.run(0.2)
    rollout.wait_for_stocktaking()
    for node_id in (2, 3):
        rollout.start(node_id, "b")
    rollout.world.run_until(lambda: any(map(MOMENTS["loading"], rollout.standings())))
    rollout.switch()
    assert rollout.has_copied
    assert "gives up" not in caplog.text
    rollout.finish()
    check_weights(rollout)


def test_older_cluster_version_loads_a_snapshot_in_the_hold():
    """Release 1.8 could not replay such a pre-copy."""
    rollout = deployed(rollout_of("both", settings={"cluster_version": PRECOPIED_SCRIPTS_VERSION - 1}))
    assert not rollout.has_copied
    check_weights(rollout)


def also_write(rollout, sql):
    write = rollout._write

    def write_more():
        write()
        rollout.sales.append(rollout.clients[0].propose(encode(Execute([Statement(sql)])), timeout=300.0))

    rollout._write = write_more


def test_index_that_changes_the_rows_of_a_statement_ends_the_precopy(caplog):
    """Without ORDER BY, the statement takes the first row of the new index. The acknowledged rows have to stay."""
    rollout = with_scripts(["CREATE INDEX backwards ON parcel (release, id DESC)"])
    also_write(rollout, "INSERT INTO ballast SELECT id FROM parcel WHERE release = 0 LIMIT 1")
    assert not deployed(rollout).has_copied
    assert "a different effect" in caplog.text


def test_script_that_fails_in_the_hold_leaves_the_old_program_active():
    rollout = with_scripts([COLUMN, "UPDATE parcel SET weight = abs(-9223372036854775807 - (name = 'last'))"])
    run_until_both_follow(rollout)
    result(rollout.cluster, Depot.store.encode("last"))
    rollout.run(4.0)
    assert "integer overflow" in str(halted(rollout.cluster))
    assert active(rollout.cluster) == "a"


def test_deploy_goes_on_once_a_row_that_has_broken_a_new_index_is_gone():
    """The test follows the remedy of the halted standbys, which no longer say to wait for the switch."""
    rollout = with_scripts(["CREATE UNIQUE INDEX once ON ballast (data)"])
    run_until_both_follow(rollout)
    result(rollout.cluster, encode(Execute([Statement("INSERT INTO ballast VALUES (1), (1)")])))
    rollout.run(4.0)
    failures = halted(rollout.cluster)
    assert ["UNIQUE constraint failed" in failures[each] for each in (2, 3)] == [True, True]
    assert "correct the script, or the rows" in failures[2]
    assert "correct the data there" in warnings(rollout.cluster, "apply")[0]
    assert "restore()" not in warnings(rollout.cluster, "apply")[0]
    assert warnings(rollout.cluster, "standby") == []

    result(rollout.cluster, encode(Execute([Statement("DELETE FROM ballast WHERE data = 1")])))
    for node_id in failures:
        rollout.start(node_id, "b")
    rollout.switch()
    rollout.finish()


def test_deploy_may_add_the_last_semicolon_of_a_script():
    rollout = deployed(DepotRollout(b=depot(1, (f"{TABLES};",))))
    assert not halted(rollout.cluster)


def test_full_disk_in_the_hold_leads_to_a_snapshot(monkeypatch, caplog):
    """There is room again when that arrives."""
    rollout = rollout_of("both")
    run_until_both_follow(rollout)
    faults = [OSError(28, "No space left on device")] * 2

    def fail_twice():
        if faults:
            raise faults.pop()

    watch_scripts(monkeypatch, fail_twice)
    rollout.switch()
    assert "No space left" in caplog.text
    rollout.finish()
    check_weights(rollout)


@pytest.mark.parametrize("moment", ["loading", "catching up"])
def test_last_old_node_may_be_restarted_during_the_precopy(moment):
    """Only its snapshot has all commands. That is from within the pre-copy, whose hold never comes."""
    rollout = rollout_of("both")
    rollout.begin()
    assert rollout.run(3.0, MOMENTS[moment])
    rollout.start(1, "b")
    rollout.world.run(6.0)
    assert states(rollout.cluster) == ["active"] * 3
    rollout.check_nodes()
    check_weights(rollout)


def test_standby_with_a_third_program_runs_all_its_scripts():
    """The pre-copy in its snapshot is not meant for it."""
    rollout = rollout_of("both", members=5)
    rollout.begin()
    assert rollout.run(3.0, MOMENTS["catching up"])
    other = next(each for each in (1, 2) if each != rollout.cluster.leader.id)
    rollout.start(other, "c")
    rollout.world.run_until(lambda: not rollout.nodes[other].replica.core.pipeline.is_restoring)
    assert [each.name for each in rollout.nodes[other].replica.deploy.fetcher.script_runs] == [
        f"Release.schema[{number}]" for number in (1, 2, 3)
    ]


@pytest.mark.parametrize("kills", [True, False])
def test_standby_that_restarts_follows_again(kills):
    rollout = rollout_of("both")
    run_until_both_follow(rollout)
    if kills:
        rollout.nodes[3].kill()
    rollout.start(3, "b")
    rollout.switch()
    assert rollout.has_copied
    rollout.finish()
    check_weights(rollout)


@pytest.mark.parametrize("moment", ["loading", "catching up"])
def test_member_that_joins_during_the_precopy_runs_each_script_once(moment):
    """It begins with a snapshot from within that pre-copy."""
    rollout = rollout_of("both", settings={"log_keep_entries": 2})
    rollout.begin()
    assert rollout.run(3.0, MOMENTS[moment])
    add_learner(rollout.cluster, 4, rollout.programs["b"], "b")
    rollout.switch()
    rollout.finish()
    check_weights(rollout)


# --- what is stored ---------------------------------------------------------------------------------------------------


@pytest.fixture
def unsaved(monkeypatch):
    """A deploy with scripts of both kinds, of which no node has a snapshot. `before` is what node 3 had."""
    rollout = rollout_of("both")
    lose_power_after_a_precopy(monkeypatch, rollout)
    rollout.before = rollout.contents(3)
    return rollout


def test_next_program_alone_rebuilds_the_tables_from_the_log(unsaved):
    for node_id in unsaved.nodes:
        unsaved.start(node_id, "b")
    unsaved.finish()
    assert unsaved.contents(3) == unsaved.before


@pytest.mark.parametrize("node_id", [1, 3])
def test_export_runs_the_scripts_at_the_hold(unsaved, node_id):
    """Node 1 has never run them."""
    assert contents_of(export(unsaved, node_id, unsaved.programs["b"]).state_machine) == unsaved.before


def test_export_up_to_the_switch_takes_the_earlier_program(unsaved):
    since = unsaved.nodes[3].replica.deploy.standby.standing.active.since
    contents = contents_of(export(unsaved, 3, unsaved.programs["a"], "a", since).state_machine)
    assert contents.parcels == {name: each for name, each in unsaved.before.parcels.items() if each[2] == 0}


def test_export_refuses_code_with_other_scripts_than_those_that_have_served(unsaved):
    other = with_scripts([INDEX]).programs["c"]
    with pytest.raises(ConfigError, match="this is code c"):
        export(unsaved, 3, other, "c")


def test_accepted_replay_runs_the_scripts_at_the_hold(unsaved):
    for node_id in unsaved.nodes:
        unsaved.start(node_id, "c", accept_replay=True)
    unsaved.world.run(6.0)
    assert weights(unsaved.contents(1 + states(unsaved.cluster).index("active"))) == {(0, 2), (2, 1)}


def test_accepted_replay_builds_no_index_ahead(monkeypatch):
    """It could not fall back on a snapshot, and would keep the other rows that this index gives to a statement."""
    later = (TABLES, COLUMN, "CREATE INDEX backwards ON parcel (release, id DESC)")
    rollout = DepotRollout(b=depot(1, later[:2]), c=depot(2, later))
    also_write(rollout, "INSERT INTO ballast SELECT id FROM parcel WHERE release = 0 LIMIT 1")
    lose_power_after_a_precopy(monkeypatch, rollout)
    since = rollout.nodes[3].replica.deploy.standby.standing.active.since
    applier = export(rollout, 3, rollout.programs["c"], "c", since, accepts_replay=True)
    assert not applier.state.gate.accepted_doubt


# --- what the operator is told ----------------------------------------------------------------------------------------


def warning_of_first_standby(case, **settings):
    """Each script takes three seconds."""
    rollout = rollout_of(case, settings=settings)
    rollout.run(0.1)
    rollout.start(3, "b")
    rollout.nodes[3].replica.deploy.switch.min_ahead_bytes = 1
    scripts = rollout.nodes[3].applier.state_machine.clock.octopii_environment.scripts
    scripts.timer = itertools.count(step=3.0).__next__
    rollout.run(0.5)
    return rollout.nodes[3].replica.status.warnings.find()["standby"]


def test_standby_announces_the_scripts_of_the_hold():
    assert "wait about 3.0 s for its new scripts, of which Release.schema[3] takes" in warning_of_first_standby("both")


def test_standby_announces_no_script_that_runs_ahead():
    assert "will wait" not in warning_of_first_standby("index")


def test_standby_announces_an_index_if_there_will_be_no_precopy():
    assert "wait about 3.0 s" in warning_of_first_standby("index", cluster_version=PRECOPIED_SCRIPTS_VERSION - 1)


# --- faults -----------------------------------------------------------------------------------------------------------


def deploy_under_faults(seed):
    case = ("both", "backfill", "indexed column")[seed % 3]
    rollout = rollout_of(case, seed, 5 if seed % 4 == 3 else 3, is_part=seed % 2 == 1)
    rollout.begin()
    rollout.strike_twice()
    rollout.run(1.0)
    rollout.finish()
    if WEIGHTS in CASES[case][1]:
        check_weights(rollout)


@pytest.mark.parametrize("seed", sample(range(60), integration=[0, 1]))
def test_scripts_run_once_under_faults_in_each_phase(seed):
    """Nodes stop, are killed or lose power, and may come back with any program."""
    deploy_under_faults(seed)


@pytest.mark.heavy
def test_scripts_run_once_with_new_seeds(sweep):
    """The same in runs that no test has tried before."""
    sweep(deploy_under_faults)
