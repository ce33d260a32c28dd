"""The checks of SQL connections work with the nodes of release 1.8, and with what they have stored."""

import contextlib
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import sql
from octopii.version import LOST_BLOCKS_VERSION
from tests.support.mixed_releases import releases, start, statuses
from tests.support.processes import Servers
from tests.support.waiting import wait_until

__all__ = ["releases"]  # a fixture

pytestmark = pytest.mark.integration

SHOP = """
from octopii import sql

class Shop(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE orders (id PRIMARY KEY)", "CREATE TABLE line (of REFERENCES orders ON DELETE CASCADE)")
    sql_functions = [sql.Function("lower", str.lower, arguments=1)]
"""
COMMON_WORD = "INSERT INTO t VALUES (replace(hex(zeroblob(540000)), '00', '0 '))"
"""The 17th of these merges the hits of the others, which are more than `MAX_VALUE_BYTES`."""


@pytest.fixture(scope="module")
def shop(tmp_path_factory, releases):
    """The address of a node of 1.8 with a class that has tables."""
    directory = tmp_path_factory.mktemp("shop")
    with open(f"{releases['1.8']['PYTHONPATH']}/shop.py", "w") as file:
        file.write(SHOP)
    with contextlib.closing(Servers(directory, 1, extra=("--state-machine", "shop:Shop"))) as cluster:
        start(cluster, 1, releases["1.8"])
        cluster.wait_until_all_ready()
        yield cluster.cluster


def connect(address, **options):
    return contextlib.closing(sql.connect(address, **options))


def test_built_in_function_can_be_redefined_only_if_the_old_node_has_it(shop):
    with connect(shop, transactions="sqlite3") as db:
        with pytest.raises(sqlite3.NotSupportedError, match="sql_functions"):
            db.create_function("upper", 1, str.upper)
        db.create_function("lower", 1, str.lower)
        assert db.execute("SELECT lower('É')").fetchall() == [("é",)]


def test_delete_of_a_parent_on_the_old_node_needs_the_choice(shop):
    with connect(shop, autocommit=True) as db:
        db.executescript("INSERT INTO orders VALUES (1); INSERT INTO line VALUES (1)")
        with pytest.raises(sqlite3.ProgrammingError, match="foreign_keys=ON"):
            db.execute("DELETE FROM orders WHERE id = 1")
        db.executescript("PRAGMA foreign_keys=ON; DELETE FROM orders WHERE id = 1")
        assert db.execute("SELECT * FROM line").fetchall() == []


def test_threads_take_turns_in_a_transaction_on_the_old_node_with_the_option(shop):
    with connect(shop, check_same_thread=False) as db, ThreadPoolExecutor(1) as other:
        db.execute("INSERT INTO orders VALUES (2)")
        other.submit(db.commit).result()
    with connect(shop, autocommit=True) as db:
        assert db.execute("SELECT id FROM orders WHERE id = 2").fetchall() == [(2,)]


def test_table_that_has_lost_hits_replays_as_it_ran_and_moves_to_fts5(tmp_path, releases):
    machine = ("--state-machine", "octopii.sql:SqliteStateMachine")
    with contextlib.closing(Servers(tmp_path, 1, extra=machine)) as cluster:
        start(cluster, 1, releases["1.8"])
        cluster.wait_until_all_ready()
        with connect(cluster.cluster, autocommit=True, timeout=60) as db:
            db.execute("CREATE VIRTUAL TABLE t USING fts4(a)")
            for _ in range(17):
                db.execute(COMMON_WORD)
        server = cluster.servers[1]
        server.process.send_signal(signal.SIGKILL)
        server.wait_for_exit()
        server.start()
        wait_until(lambda: statuses(cluster)[0]["cluster_version"] >= LOST_BLOCKS_VERSION)

        with connect(cluster.cluster, autocommit=True, timeout=60) as db:
            assert db.execute("SELECT count(*) FROM t WHERE t MATCH '0'").fetchall() == [(1,)]
            db.executescript("CREATE VIRTUAL TABLE new USING fts5(a); INSERT INTO new SELECT a FROM t; DROP TABLE t")
            assert db.execute("SELECT count(*) FROM new WHERE new MATCH '0'").fetchall() == [(17,)]
