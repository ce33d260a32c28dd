"""A deploy of a class with tables keeps its fields, rows and jobs together, with or without a pre-copy."""

from functools import cache
from itertools import islice

import pytest

from octopii import CommandError, Replicated, TypedStateMachine, command, query, sql
from octopii.testing.scratch import TemporaryDirectories
from octopii.wire.requests import PauseRequest
from tests.replica.deploy.depots import DepotRollout, depot, lose_power_after_a_precopy
from tests.replica.deploy.precopies import Rollout, deployed, prolong_catching_up
from tests.replica.deploy.rollouts import active, states
from tests.replica.deploys import add_learner, deploy, halted, result, running, take_snapshots
from tests.sql.tables.deliveries import check_contents, contents_of
from tests.sql.tables.depot import NEW_COLUMN, TABLES, Depot
from tests.support.sampling import sample

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def long_catching_up(monkeypatch, caplog):
    caplog.set_level("INFO", "octopii")
    prolong_catching_up(monkeypatch)


PRECOPIES = {
    "alone": {},
    "part": {"is_part": True},
    "migration": {"b": depot(1, version=2)},
    "migration of a part": {"b": depot(1, version=2), "is_part": True},
    "majority": {"settings": {"result_checks": "majority"}},
    "verdicts": {"settings": {"result_checks": "verdicts"}},
}


@pytest.mark.parametrize("case", PRECOPIES)
def test_precopy_carries_fields_rows_and_jobs(case, caplog):
    """Commands catch errors and fail meanwhile, compactions write rows, and so do SQL clients."""
    rollout = deployed(DepotRollout(**PRECOPIES[case]))
    assert rollout.has_copied
    assert "gives up" not in caplog.text
    assert rollout.releases() == {0, 1}


@pytest.mark.parametrize("is_part", [False, True])
def test_next_program_alone_rebuilds_the_tables_from_the_log(monkeypatch, is_part):
    """Each node follows the pre-copy again."""
    rollout = DepotRollout(is_part=is_part)
    lose_power_after_a_precopy(monkeypatch, rollout)
    for node_id in rollout.nodes:
        rollout.start(node_id, "b")
    rollout.finish()


def test_accepted_replay_keeps_the_parcels_from_before_a_precopy_has_ended(monkeypatch):
    """A third program repeats their statements, and runs only the later commands itself."""
    rollout = DepotRollout()
    lose_power_after_a_precopy(monkeypatch, rollout)
    before = rollout.contents(3).parcels.values()
    for node_id in rollout.nodes:
        rollout.start(node_id, "c", accept_replay=True)
    rollout.world.run(6.0)
    contents = rollout.contents(1 + states(rollout.cluster).index("active"))
    check_contents(contents)
    expected = [(key, name, 2 if release else 0, luck, at) for key, name, release, luck, at in before]
    assert list(contents.parcels.values()) == expected


@pytest.mark.parametrize("is_part", [False, True])
def test_new_script_runs_once_on_the_rows_at_the_switch(is_part):
    """Only the parcels of the earlier program get the weight that the script gives them."""
    scripts = (TABLES, NEW_COLUMN + "UPDATE parcel SET weight = weight + 1")
    rollout = deployed(DepotRollout(is_part=is_part, b=depot(1, scripts)))
    assert {(row[2], row[-1]) for row in rollout.contents(1).rows["parcel"]} == {(0, 2), (1, 1)}


def test_new_script_runs_on_the_same_rows_in_a_deploy_with_a_pause():
    """That is the way for a cluster without `rolling_deploys`."""
    directories = TemporaryDirectories()
    earlier = directories.provide(depot(0))
    later = directories.provide(depot(0, (TABLES, NEW_COLUMN + "UPDATE parcel SET weight = 2")))
    cluster = running(earlier, earlier, earlier, code="a", rolling_deploys=False)
    result(cluster, Depot.store.encode("before"))
    cluster.reply(cluster.leader, PauseRequest(request_id=1, is_paused=True))
    waiting = cluster.client().propose(Depot.store.encode("meanwhile"), timeout=60.0)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, later, code="b")
    cluster.reply(cluster.wait_for_leader(), PauseRequest(request_id=2, is_paused=False))
    cluster.wait(waiting)
    cluster.world.run(2.0)
    assert not halted(cluster)
    for node in cluster.nodes.values():
        assert [row[-1] for row in contents_of(node.applier.state_machine).rows["parcel"]] == [2, 1]


def ledger(*later_scripts):
    class Ledger(sql.ReplicatedWithTables):
        schema = ("CREATE TABLE entry (cents INTEGER)", *later_scripts)

        @command
        def book(self, cents: int) -> None:
            self.db.execute("INSERT INTO entry VALUES (?)", (cents,))

    return Ledger


def restart_without_a_pause(script):
    """Give one member after the other a new script, with a command before each restart. No result shows a row."""
    directories = TemporaryDirectories()
    earlier = directories.provide(ledger())
    later = directories.provide(ledger(script))
    cluster = running(earlier, earlier, earlier, code="a", rolling_deploys=False)
    for node_id in cluster.nodes:
        result(cluster, ledger().book.encode(node_id))
        deploy(cluster, node_id, later, code="b")
    cluster.world.run(30.0)
    return cluster


def test_script_that_has_changed_other_rows_on_each_member_halts_all_but_one():
    """No later command shows these rows, so only their hash in `octopii_schema` can."""
    reasons = halted(restart_without_a_pause("UPDATE entry SET cents = cents * 100"))
    assert len(reasons) == 2
    assert all("octopii_schema" in reason for reason in reasons.values())


def test_script_that_has_changed_the_same_rows_at_different_times_halts_nobody():
    """Members compare the hash only once they have the same scripts."""
    assert not halted(restart_without_a_pause("CREATE TABLE plan (name); INSERT INTO plan VALUES ('free')"))


BAD_SCHEMAS = {
    "edited": ((TABLES.replace("'opening'", "'start'"),), "is not the script that has run"),
    "removed": ((), "is missing"),
    "failing": ((TABLES, NEW_COLUMN + "CREATE UNIQUE INDEX one ON parcel (release)"), "UNIQUE constraint failed"),
}


@pytest.mark.parametrize("is_part", [False, True])
@pytest.mark.parametrize("case", BAD_SCHEMAS)
def test_bad_script_stops_the_deploy_while_the_old_program_goes_on(case, is_part):
    """The first node says why, and serves again with the old program."""
    scripts, reason = BAD_SCHEMAS[case]
    rollout = DepotRollout(is_part=is_part, b=depot(1, scripts))
    rollout.run(0.3)
    rollout.start(3, "b")
    rollout.run(1.0)
    rollout.cluster.wait(*rollout.orders)
    assert reason in halted(rollout.cluster)[3]
    assert active(rollout.cluster) == "a"

    rollout.start(3, "a")
    rollout.run(0.3)
    rollout.check_nodes()
    assert rollout.releases() == {0}


def test_script_that_fails_only_on_later_rows_prevents_the_switch():
    """The first node has tried it on an empty table. The commands that were held then go to the old program."""
    rollout = DepotRollout(b=depot(1, BAD_SCHEMAS["failing"][0]))
    rollout.start(3, "b")
    rollout.world.run(1.0)
    assert not halted(rollout.cluster)
    rollout.run(0.3)
    rollout.start(2, "b")
    rollout.run(1.0)
    assert "UNIQUE constraint failed" in str(halted(rollout.cluster))
    assert active(rollout.cluster) == "a"

    for node_id in (2, 3):
        rollout.start(node_id, "a")
    rollout.run(0.3)
    rollout.check_nodes()
    assert rollout.releases() == {0}


@pytest.mark.parametrize("checks", ["receipts", "verdicts", "majority"])
def test_follower_agrees_after_a_snapshot_that_follows_a_compaction_with_rows(checks):
    """No command lies between the compaction and the snapshot from which it restarts."""
    rollout = DepotRollout(settings={"result_checks": checks, "compact_interval": 1.0})
    rollout.run(0.2)
    rollout.cluster.wait(*rollout.orders)
    rollout.wait_for_stocktaking()
    take_snapshots(rollout.cluster, 3)
    rollout.nodes[3].kill()
    rollout.start(3, "a")
    rollout.run(0.5)
    rollout.check_nodes()


def test_new_member_gets_fields_and_rows_from_a_snapshot():
    """It then agrees with the others on further commands."""
    rollout = DepotRollout(settings={"log_keep_entries": 0})
    rollout.run(0.3)
    take_snapshots(rollout.cluster)
    add_learner(rollout.cluster, 4, rollout.programs["a"], "a")
    rollout.run(0.5)
    rollout.check_nodes()


# --- a running class gets tables --------------------------------------------------------------------------------------


@cache
def in_fields(base):
    class Shop(base, transactional=base is Replicated):
        buyers: dict[int, str]

        @command
        def buy(self, seat: int) -> str:
            if seat % 5 == 0:
                raise CommandError("not for sale")
            self.buyers[seat] = "in a field"
            return self.buyers[seat]

        @query
        def listed(self) -> dict[int, str]:
            return dict(self.buyers)

    return Shop


class Shop(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE orders (seat INTEGER PRIMARY KEY, customer TEXT NOT NULL)",)

    buyers: dict[int, str]

    @command
    def buy(self, seat: int) -> str:
        self.db.execute("INSERT INTO orders VALUES (?, 'in a row')", (seat,))
        if seat % 5 == 0:
            self.move_orders()
            raise CommandError("not for sale")
        return "in a row"

    @command
    def move_orders(self) -> int:
        for seat in list(islice(self.buyers, 3)):
            self.db.execute("INSERT INTO orders VALUES (?, ?)", (seat, self.buyers.pop(seat)))
        return len(self.buyers)

    @query
    def listed(self) -> dict[int, str]:
        return dict(self.db.execute("SELECT * FROM orders")) | dict(self.buyers)


class ShopRollout(Rollout):
    """The program "b" gives the class its tables."""

    probe = Shop.listed.encode()

    def __init__(self, base, seed=1):
        self._directories = TemporaryDirectories()
        with_tables = self._directories.provide(Shop)
        super().__init__(seed, a=in_fields(base), b=with_tables, c=with_tables)

    def _prepare(self):
        """The class brings its tables."""

    def _write(self):
        self.orders.append(self.rng.choice(self.clients).propose(Shop.buy.encode(len(self.orders)), timeout=300.0))

    def told(self):
        results = {seat: each.result[0] for seat, each in enumerate(self.orders)}
        return {seat: Shop.buy.decode(each) for seat, each in results.items() if isinstance(each, bytes)}

    def check(self, applier):
        assert Shop.listed.decode(applier.state_machine.query(self.probe)) == self.told()
        assert self.told().keys() == {seat for seat in range(len(self.orders)) if seat % 5}


@pytest.mark.parametrize("base", [Replicated, TypedStateMachine])
def test_running_class_gets_tables_in_one_deploy(base):
    """From the switch on, a failed command undoes its fields too, even if the class had no transactions before."""
    rollout = deployed(ShopRollout(base))
    assert set(rollout.told().values()) == {"in a field", "in a row"}
    while Shop.move_orders.decode(result(rollout.cluster, Shop.move_orders.encode())):
        rollout.run(0.02)
    rollout.check_nodes()
    assert set(states(rollout.cluster)) == {"active"}


# --- faults -----------------------------------------------------------------------------------------------------------


def deploy_under_faults(seed):
    checks = ("receipts", "verdicts", "majority", "receipts", "receipts")[seed % 5]
    migrated = {"b": depot(1, version=2), "c": depot(2, version=2)} if seed % 3 == 2 else {}
    members = 5 if seed % 4 == 3 else 3
    rollout = DepotRollout(seed, members, {"result_checks": checks}, is_part=seed % 2 == 1, **migrated)
    rollout.begin()
    rollout.strike_twice()
    rollout.run(1.0)
    rollout.finish()


@pytest.mark.parametrize("seed", sample(range(40), integration=[0, 1]))
def test_fields_rows_and_jobs_survive_faults_in_each_phase(seed):
    """Nodes stop, are killed or lose power, and may come back with any program."""
    deploy_under_faults(seed)


@pytest.mark.heavy
def test_fields_rows_and_jobs_survive_with_new_seeds(sweep):
    """The same in runs that no test has tried before."""
    sweep(deploy_under_faults)


def test_the_number_of_scripts_is_part_of_the_keys_that_members_compare():
    """A script may change what later commands write. Release 1.8 has these keys too."""
    scripts = (TABLES, NEW_COLUMN)
    cluster = running(TemporaryDirectories().provide(depot(0, scripts)))
    result(cluster, Depot.store.encode("parcel"))
    (key,) = (key for key in cluster.leader.applier.state.writes.keys.values() if key.startswith("octopii_schema/"))
    assert key.endswith("/3")
