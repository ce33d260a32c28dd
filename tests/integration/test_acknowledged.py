"""Nodes that compute something else than was acknowledged halt, and the remedies of the manual bring them back."""

import contextlib
import re
import urllib.request

import pytest

from octopii import OctopiiError, sql
from tests.cli.processes import octopii
from tests.integration.till import Till
from tests.integration.tills import EmbeddedTills, Tills, open_tills
from tests.support.processes import TIMEOUT_SECONDS
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

ALL, FOLLOWERS = (1, 2, 3), (2, 3)
INSERT, SELECT = "INSERT INTO sale VALUES (price())", "SELECT price FROM sale"


def halt_followers(tills):
    with tills.client() as client:
        client.call(Till.sell)
        tills.assert_all_have([100])
        tills.change_followers()
        assert client.call(Till.sell) == 100
        for node in FOLLOWERS:
            tills.wait_for_halt(node)
        client.force_snapshot()
        assert client.call(Till.sell) == 100
        client.force_snapshot()


@pytest.fixture
def halted(tmp_path):
    """Both followers have halted at the second of three sales, and the leader has taken snapshots since."""
    with open_tills(tmp_path) as tills:
        halt_followers(tills)
        yield tills


def assert_recovered(tills, sales, price, *options):
    """The nodes have these sales, and a crash, a new member and a restore need no further option."""
    tills.assert_all_have(sales)
    assert tills.call(Till.sell, 2) == price
    sales = [*sales, price]
    tills.kill()
    tills.serve(ALL, price, *options)
    tills.serve([tills.add_host()], price, *options)
    tills.assert_all_have(sales)
    status = tills.run("status")
    assert status.returncode == 0, status.stdout
    tills.wait_for_archive()
    tills.kill()
    with Tills(tills.directory / "restored", 1) as restored:
        restored.serve([1], price, "--restore", tills.archive)
        restored.assert_all_have(sales)


def test_a_halt_shows_in_the_log_the_status_and_the_metrics(halted):
    """The message names the command, the field and the remedies."""
    status = halted.run("status")
    assert status.returncode == 1
    for word in ("sell", "sales", "--program"):
        halted.servers[2].wait_for_log(word)
        assert word in status.stdout.decode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for node in ALL:
        with opener.open(f"http://{halted.http[node]}/metrics", timeout=TIMEOUT_SECONDS) as reply:
            assert re.search(rf"^octopii_halted\S* {int(node in FOLLOWERS)}", reply.read().decode(), re.MULTILINE)


def test_going_back_keeps_every_result(halted):
    """The halted nodes need only the former price."""
    for node in FOLLOWERS:
        halted.serve([node], 100)
    assert_recovered(halted, [100] * 3, 100)


def finish_the_change(tills):
    for node in FOLLOWERS:
        tills.start([node], 90, "--program", "price-90")
    tills.wait_until_ready(FOLLOWERS)
    tills.serve([1], 90, "--program", "price-90")


def test_finishing_the_change_keeps_every_result(halted):
    """Only later sales have the new price."""
    finish_the_change(halted)
    assert_recovered(halted, [100] * 3, 90, "--program", "price-90")


def test_the_name_of_a_finished_change_can_be_removed(halted):
    """The program then has the same name as the one that sold for 100."""
    finish_the_change(halted)
    assert halted.call(Till.sell) == 90
    for node in reversed(ALL):
        halted.serve([node], 90)
    assert_recovered(halted, [100, 100, 100, 90], 90)


def test_choosing_the_majority_replaces_the_results_of_the_leader(halted):
    """The sale before the change stays."""
    halted.stop(ALL)
    halted.serve(FOLLOWERS, 90, "--accept-replay")
    halted.serve([1], 90, "--on-divergence=resync")
    assert_recovered(halted, [100, 90, 90], 90)


def test_halted_nodes_take_the_state_of_the_leader_only_with_both_options(halted):
    """A resync alone does not discard a state that a majority shares."""
    halted.start([2], 90, "--on-divergence=resync")
    halted.wait_for_halt(2)
    assert halted.status(2)["statistics"]["snapshots"]["installed"] == 0
    for node in FOLLOWERS:
        halted.serve([node], 90, "--accept-replay", "--on-divergence=resync")
    halted.assert_all_have([100] * 3)


def test_verdicts_keep_the_result_of_a_leader_that_is_killed_after_its_answer(tmp_path):
    """The changed followers halt without it, and go back without it."""
    with open_tills(tmp_path, settings='result_checks = "verdicts"') as tills:
        tills.change_followers()
        assert tills.status(1)["digest"]["result_checks"] == "verdicts"
        with tills.client() as client:
            assert client.call(Till.sell) == 100
            tills.servers[1].close()
        for node in FOLLOWERS:
            tills.wait_for_halt(node)
        tills.serve(FOLLOWERS, 100)
        assert tills.call(Till.listed, 2) == [100]


def test_a_mistyped_value_of_result_checks_is_refused(tmp_path):
    """The message has the right spelling."""
    with Tills(tmp_path, 1, settings='result_checks = "verdict"') as tills:
        server = tills.spawn(1, 100)
        assert server.process.wait(TIMEOUT_SECONDS) == 2
        assert re.search(r"result_checks.*verdicts", server.log)


@pytest.fixture
def database(tmp_path):
    """A cluster with an empty table and changed followers, and a connection to its leader."""
    with open_tills(tmp_path, machine="till:SqlTill") as tills, tills.client() as client:
        leader = sql.connect(client, autocommit=True)
        leader.execute("CREATE TABLE sale (price)")
        for node in FOLLOWERS:
            with tills.client(node) as follower:
                assert sql.connect(follower, autocommit=True).execute(SELECT).fetchall() == []
        tills.change_followers()
        yield tills, leader


@pytest.mark.parametrize("options", [{"autocommit": True}, {"transactions": "locking"}], ids=["read", "transaction"])
def test_a_changed_follower_never_answers_with_its_differing_rows(database, options):
    """A caller that asks right after the commit gets the rows of the leader, or an error."""
    tills, leader = database
    with tills.client(2) as client:
        follower = sql.connect(client, **options)
        assert follower.execute(SELECT).fetchall() == []
        follower.rollback()
        leader.execute(INSERT)
        statement = SELECT if "autocommit" in options else "DELETE FROM sale RETURNING price"
        with contextlib.suppress(sql.OperationalError):
            assert follower.execute(statement).fetchall() == [(100,)]
    assert "acknowledged" in tills.wait_for_halt(2)


def test_a_halt_for_sql_leads_to_its_statement(database):
    """The message has no data, but names the command that lists it. The halted node keeps running meanwhile."""
    tills, leader = database
    leader.execute(INSERT)
    first, last = re.search(r"entries (\d+) to (\d+) \(.*octopii history DATA_DIR", tills.wait_for_halt(2)).groups()
    history = octopii("history", "node-2", cwd=tills.directory)
    assert history.returncode == 0, history.stderr
    (line,) = [each for each in history.stdout.decode().splitlines() if INSERT in each]
    assert int(first) <= int(line.split()[0]) <= int(last)


def test_a_halt_for_sql_names_a_cause_that_sql_can_have(database):
    """A statement has neither `self.clock` nor `self.rng`."""
    tills, leader = database
    leader.execute(INSERT)
    assert "self.clock" not in tills.wait_for_halt(2)
    assert "an SQL function" in tills.status(2)["warnings"]["apply"]


def test_a_transaction_that_has_seen_its_own_differing_rows_does_not_commit(database):
    """Until the commit, only the follower runs its statements."""
    tills, leader = database
    with tills.client(2) as client:
        follower = sql.connect(client, transactions="locking")
        follower.execute(INSERT)
        assert follower.execute(SELECT).fetchall() == [(90,)]
        with pytest.raises(sql.OperationalError):
            follower.commit()
    assert leader.execute(SELECT).fetchall() == []


def test_a_cluster_that_has_skipped_an_entry_still_checks_receipts(tmp_path):
    """The option stays on all nodes, as if it had been forgotten."""
    with open_tills(tmp_path) as tills:
        with tills.client() as client, pytest.raises(OctopiiError):
            client.call(Till.jam)
        tills.wait_for_halt(1)
        skip = ["--skip-entry", tills.status(1)["halted_at"]]
        tills.serve(ALL, 100, *skip)
        assert tills.call(Till.sell, 2) == 100
        tills.assert_all_have([100])
        tills.change_followers(*skip)
        assert tills.call(Till.sell) == 100
        for node in FOLLOWERS:
            assert "acknowledged" in tills.wait_for_halt(node)


@contextlib.contextmanager
def halted_applications(directory, **fields):
    """Like `halted`, but each node is embedded in an application."""
    with EmbeddedTills(directory) as tills:
        tills.fields = fields
        tills.serve(ALL, 100)
        wait_long(lambda: all(tills.status(node)["digest"]["result_checks"] == "verdicts" for node in ALL))
        halt_followers(tills)
        yield tills


@pytest.fixture
def embedded(tmp_path):
    with halted_applications(tmp_path) as tills:
        yield tills


def assert_survive_a_crash(tills, sales, price):
    tills.assert_all_have(sales)
    assert tills.call(Till.sell, 2) == price
    tills.kill()
    tills.serve(ALL, price)
    tills.assert_all_have([*sales, price])


def test_embedded_nodes_go_back(embedded):
    """That keeps every result."""
    embedded.serve(FOLLOWERS, 100)
    assert_survive_a_crash(embedded, [100] * 3, 100)


def test_embedded_nodes_finish_a_change_under_a_new_name(embedded):
    """Only later sales have the new price."""
    embedded.fields = {"program": "price-90"}
    for node in FOLLOWERS:
        embedded.start([node], 90)
    embedded.wait_until_ready(FOLLOWERS)
    embedded.serve([1], 90)
    assert_survive_a_crash(embedded, [100] * 3, 90)


def test_nodes_without_rolling_deploys_finish_a_change_with_the_leader_first(tmp_path):
    """The others then take its state."""
    with halted_applications(tmp_path, rolling_deploys=False) as tills:
        tills.serve([1], 90)
        for node in FOLLOWERS:
            tills.serve([node], 90, {"accept_replay": True, "on_divergence": "resync"})
        assert_survive_a_crash(tills, [100] * 3, 90)


def test_embedded_nodes_choose_the_majority(embedded):
    """That replaces the results of the leader."""
    embedded.stop(ALL)
    embedded.serve(FOLLOWERS, 90, {"accept_replay": True})
    embedded.serve([1], 90, {"on_divergence": "resync"})
    assert_survive_a_crash(embedded, [100, 90, 90], 90)
