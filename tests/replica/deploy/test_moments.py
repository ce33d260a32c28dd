"""A new script gets the time of the last command or compaction, so all members and all replays have the same rows."""

from functools import cache

import msgspec
import pytest

from octopii import command, query, sql
from octopii.machines import CompositeStateMachine
from octopii.sim.nemesis.rebuilding import create_backup
from octopii.store.built_in import BuiltInState
from octopii.testing.scratch import TemporaryDirectories
from octopii.version import CLUSTER_VERSION, SCRIPT_MOMENT_VERSION
from tests.replica.calls.activation import restored
from tests.replica.deploy.depots import DepotRollout, depot, lose_power_after_a_precopy
from tests.replica.deploy.precopies import export, prolong_catching_up
from tests.replica.deploy.rollouts import active, kill_all, start, states
from tests.replica.deploys import add_learner, halted, result, running, take_snapshots
from tests.replica.operator_requests import set_pause
from tests.sql.tables.deliveries import contents_of
from tests.sql.tables.depot import TABLES
from tests.sql.tables.new_scripts import BACKFILL

pytestmark = pytest.mark.integration

VERSION_OF_1_8 = SCRIPT_MOMENT_VERSION - 1

VALUES = "unixepoch('subsec') AS at, hex(randomblob(8)) AS token"
TOKENS = f"CREATE TABLE token AS SELECT {VALUES} FROM entry"
"""SQLite does not report these rows as changed."""
MORE_TOKENS = f"INSERT INTO token SELECT {VALUES} FROM entry"


@cache  # a node hashes the source of each class that it has not seen
def ledger(*later_scripts):
    class Ledger(sql.ReplicatedWithTables):
        schema = ("CREATE TABLE entry (cents)", *later_scripts)

        @command
        def book(self) -> float:
            self.db.execute("INSERT INTO entry VALUES (1)")
            return self.clock.now()

        @query
        def tokens(self) -> list[tuple[float, str]]:
            return self.db.execute("SELECT * FROM token").fetchall()

    return Ledger


Ledger = ledger()
SCRIPTS = {"a": (), "b": (TOKENS,), "c": (TOKENS, MORE_TOKENS)}


def tokens_of(applier, prefix=b""):
    return Ledger.tokens.decode(applier.state_machine.query(prefix + Ledger.tokens.encode()))


class Office:
    """A cluster with the program "a" and one entry, which was `booked_at` some seconds ago."""

    def __init__(self, members=3, *, rolling_deploys=True, **settings):
        directories = TemporaryDirectories()
        self.programs = {code: directories.provide(ledger(*scripts)) for code, scripts in SCRIPTS.items()}
        settings = {"compact_interval": 60.0, "rolling_deploys": rolling_deploys} | settings
        self.cluster = running(*[self.programs["a"]] * members, code="a", **settings)
        if rolling_deploys:
            self.cluster.world.run_until(lambda: set(states(self.cluster)) == {"active"})
        self.book()
        self.cluster.world.run(2.0)

    @property
    def nodes(self):
        return self.cluster.nodes

    def book(self):
        self.booked_at = Ledger.book.decode(result(self.cluster, Ledger.book.encode()))

    def start(self, code, *node_ids, **settings):
        for node_id in node_ids or self.nodes:
            start(self.cluster, node_id, code, self.programs[code], **settings)
        self.cluster.world.run(4.0)

    def roll(self, code):
        for node_id in reversed(self.nodes):
            self.start(code, node_id)

    def upgrade(self):
        for node_id in self.nodes:
            self.nodes[node_id].cluster_version = CLUSTER_VERSION
            self.start("a", node_id)

    def restore(self, backup, code):
        self.cluster = restored(backup, self.programs[code])
        self.cluster.world.run(4.0)

    def tokens(self):
        """Return the rows, which all members must have."""
        assert not halted(self.cluster)
        first, *others = [tokens_of(node.applier) for node in self.nodes.values()]
        assert first
        assert others == [first] * len(others)
        return first

    def check_time(self):
        assert self.tokens()[-1][0] == pytest.approx(self.booked_at, abs=0.002)


# --- deploys ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("members", [1, 3])
def test_idle_members_run_the_script_at_the_last_command(members):
    """Each has a snapshot of another entry."""
    office = Office(members)
    office.roll("b")
    office.check_time()


def test_standby_that_has_missed_a_command_takes_the_time_of_that():
    office = Office()
    office.start("b", 3)
    office.book()
    office.start("b", 2)
    office.start("b", 1)
    office.check_time()


def test_members_that_were_all_stopped_agree():
    office = Office()
    for node in office.nodes.values():
        node.stop()
        office.cluster.world.run(1.0)
    office.start("b")
    office.check_time()


def test_members_agree_in_a_deploy_with_a_pause():
    office = Office(rolling_deploys=False)
    set_pause(office.cluster, True)
    office.roll("b")
    set_pause(office.cluster, False)
    office.check_time()


def test_members_that_restart_at_different_moments_without_a_pause_do_not_go_on_with_different_rows():
    office = Office(rolling_deploys=False, compact_interval=1.0)
    office.roll("b")
    office.cluster.world.run(30.0)
    assert ["octopii_schema" in reason for reason in halted(office.cluster).values()] == [True, True]


def test_time_of_an_idle_cluster_is_that_of_its_last_compaction():
    office = Office(compact_interval=10.0)
    office.cluster.world.run(10.0)
    office.roll("b")
    assert office.tokens()[0][0] > office.booked_at + 5


def test_two_deploys_without_a_command_between_them_have_different_numbers():
    office = Office()
    office.roll("b")
    office.roll("c")
    (first_at, first), (second_at, second) = office.tokens()
    assert first_at == second_at
    assert first != second


def test_member_that_joins_later_has_the_same_rows():
    office = Office()
    office.start("b", 3)
    add_learner(office.cluster, 4, office.programs["b"], "b")
    office.start("b", 2)
    office.start("b", 1)
    office.check_time()


def test_member_that_was_killed_before_its_first_snapshot_has_the_same_rows():
    office = Office()
    office.nodes[3].kill()
    office.roll("b")
    office.check_time()


def test_member_that_has_never_opened_its_database_agrees_with_those_that_have():
    """No command has run. Only the members with a snapshot have a moment, that of a compaction."""
    directories = TemporaryDirectories()
    scripts = (TOKENS, "INSERT INTO token VALUES (0, 'first')")
    cluster = running(*[directories.provide(Ledger)] * 3, code="a", rolling_deploys=False, compact_interval=1.0)
    cluster.world.run(3.0)
    cluster.nodes[3].kill()
    for node_id in cluster.nodes:
        start(cluster, node_id, "b", directories.provide(ledger(*scripts)))
    result(cluster, Ledger.book.encode())
    cluster.world.run(3.0)
    assert not halted(cluster)
    assert [tokens_of(node.applier) for node in cluster.nodes.values()] == [[(0, "first")]] * 3


def test_parts_of_a_composite_have_different_numbers_on_which_all_members_agree():
    office = Office()
    directories = TemporaryDirectories()
    for code, scripts in SCRIPTS.items():
        parts = dict.fromkeys(("eu", "us"), ledger(*scripts))
        office.programs[code] = directories.provide(lambda parts=parts: CompositeStateMachine(parts))
    office.cluster = running(*[office.programs["a"]] * 3, code="a", rolling_deploys=True)
    result(office.cluster, b"eu:" + Ledger.book.encode(), b"us:" + Ledger.book.encode())
    office.roll("b")
    found = [tokens_of(node.applier, part)[0] for part in (b"eu:", b"us:") for node in office.nodes.values()]
    assert found[0] != found[3]
    assert found == [found[0]] * 3 + [found[3]] * 3


# --- replays ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def unsaved(monkeypatch):
    """A deploy and a later command, of which no node has a snapshot. `before` has the rows."""
    office = Office()
    office.start("b", 3)
    office.nodes[2].stop()
    monkeypatch.setattr("octopii.replica.snapshot.snapshotter.Snapshotter.tick", lambda _: None)
    office.start("b", 2)
    monkeypatch.undo()
    office.start("b", 1)
    office.book()
    office.before = office.tokens()
    kill_all(office.cluster)
    return office


def test_killed_members_come_back_with_the_same_rows(unsaved):
    unsaved.start("b")
    assert unsaved.tokens() == unsaved.before


def test_export_has_the_rows_of_the_members(unsaved):
    assert tokens_of(export(unsaved, 3, unsaved.programs["b"])) == unsaved.before


def test_accepted_replay_gives_all_members_the_rows_of_one():
    """Their snapshots have different last commands."""
    office = Office()
    for node_id in office.nodes:
        take_snapshots(office.cluster, node_id)
        office.book()
    kill_all(office.cluster)
    office.start("b", accept_replay=True)
    office.cluster.world.run(6.0)
    assert office.tokens()


@pytest.mark.parametrize("is_part", [False, True])
def test_precopy_and_its_replays_run_a_due_script_at_the_last_command_before_the_hold(monkeypatch, is_part):
    """Node 1 has never run the script, and loads a snapshot with it after the others have replayed theirs."""
    prolong_catching_up(monkeypatch)
    rollout = DepotRollout(is_part=is_part, b=depot(1, (TABLES, BACKFILL.format(0))))
    lose_power_after_a_precopy(monkeypatch, rollout)
    before = rollout.contents(3)
    earlier = [row for row in before.rows["parcel"] if row[2] == 0]
    assert earlier[0][-1] >= earlier[-1][4]  # the date of the backfill, and that of the last parcel
    assert contents_of(export(rollout, 1, rollout.programs["b"]).state_machine, rollout.prefix) == before

    for node_id in rollout.nodes:
        rollout.start(node_id, "b")
    rollout.finish()
    assert rollout.contents(1) == before


# --- data of release 1.8 ----------------------------------------------------------------------------------------------


def attachment_of(node):
    (built_in := BuiltInState()).restore(memoryview(bytes(node.applier.snapshots.capture().store)))
    return msgspec.msgpack.decode(built_in.attachment)


def test_snapshots_have_the_last_command_only_from_version_10():
    earlier, later = (Office(1, cluster_version=each).nodes[1] for each in (VERSION_OF_1_8, CLUSTER_VERSION))
    assert (len(attachment_of(earlier)), len(attachment_of(later))) == (10, 11)


def test_deploy_under_version_9_stops_as_it_did_in_1_8():
    office = Office(cluster_version=VERSION_OF_1_8)
    office.start("b", 3)
    assert "no clock" in halted(office.cluster)[3]
    assert active(office.cluster) == "a"


def test_deploy_right_after_an_upgrade_goes_on_once_a_command_has_run():
    """The test follows the remedy of the halted standby."""
    office = Office(cluster_version=VERSION_OF_1_8)
    office.upgrade()
    office.start("b", 3)
    assert "let one command run" in halted(office.cluster)[3]
    office.book()
    office.roll("b")
    office.check_time()


def test_member_with_a_snapshot_of_1_8_tries_the_script_on_a_later_one(caplog):
    """It fails on its own snapshot, which has no moment."""
    office = Office(cluster_version=VERSION_OF_1_8)
    office.upgrade()
    office.book()
    office.nodes[3].kill()
    office.roll("b")
    assert "cannot load its snapshot" in caplog.text
    assert office.tokens()


def test_export_of_1_8_gives_the_time_of_its_snapshot():
    office = Office(1, cluster_version=VERSION_OF_1_8)
    office.nodes[1].stop()
    applier = export(office, 1, office.programs["b"], accepts_replay=True)
    assert tokens_of(applier)[0][0] >= office.booked_at - 0.002


# --- restored clusters ------------------------------------------------------------------------------------------------


def test_restored_backup_gives_its_last_command_and_other_numbers_than_its_cluster():
    office = Office()
    backup = create_backup(office.cluster.leader)
    office.roll("b")
    original = office.tokens()
    office.restore(backup, "b")
    office.check_time()
    assert office.tokens() != original


def test_restored_backup_of_1_8_gives_its_own_time():
    office = Office(cluster_version=VERSION_OF_1_8)
    backup = create_backup(office.cluster.leader)
    office.booked_at = office.cluster.leader.applier.state.time.utc / 1e9
    office.restore(backup, "b")
    office.check_time()

    before = office.tokens()
    kill_all(office.cluster)
    for node in office.nodes.values():
        node.start()
    office.cluster.world.run(4.0)
    assert office.tokens() == before


@pytest.mark.parametrize("version", [VERSION_OF_1_8, CLUSTER_VERSION])
def test_later_scripts_of_a_restored_cluster_have_its_new_secret(version):
    office = Office(cluster_version=version)
    backup = create_backup(office.cluster.leader)
    office.restore(backup, "a")
    office.book()
    secret = office.cluster.leader.applier.state.last_command.secret
    assert secret
    assert secret not in backup
