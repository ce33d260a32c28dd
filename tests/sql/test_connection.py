"""DB-API connections to real nodes."""

import asyncio
import enum
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from octopii import BlockingClient, Config, OctopiiNode, sql
from octopii.machines import CounterStateMachine
from octopii.testing.cluster import LocalCluster

StartCluster = Callable[..., LocalCluster]


class Colour(str, enum.Enum):  # noqa: UP042  (unlike that of a StrEnum, its str() is not its value)
    RED = "red"


@pytest.fixture
def client(octopii_cluster: StartCluster) -> BlockingClient:
    """A client of one node with an empty database."""
    return octopii_cluster(sql.SqliteStateMachine, nodes=1).client


@pytest.fixture
def db(client: BlockingClient) -> Iterator[sql.Connection]:
    """A connection in transactions, to a database with one table."""
    connection = sql.connect(client)
    with connection:
        connection.execute("CREATE TABLE job (id INTEGER PRIMARY KEY, name TEXT UNIQUE, runs INTEGER DEFAULT 0)")
        connection.executemany("INSERT INTO job (name) VALUES (?)", [("a",), ("b",), ("c",)])
    yield connection
    connection.close()


def test_results_are_those_of_sqlite3(db: sql.Connection) -> None:
    """Rows, description, rowcount and lastrowid are what the module `sqlite3` returns."""
    cursor = db.execute("SELECT id, name FROM job WHERE id > ? ORDER BY id", (1,))
    assert [column[0] for column in cursor.description or ()] == ["id", "name"]
    assert cursor.fetchone() == (2, "b")
    assert cursor.fetchmany(5) == [(3, "c")]
    assert cursor.fetchone() is None
    assert cursor.rowcount == -1
    cursor.execute("INSERT INTO job (name) VALUES (:name)", {"name": "d"})
    assert (cursor.lastrowid, cursor.rowcount, cursor.description) == (4, 1, None)
    assert cursor.execute("UPDATE job SET runs = runs + 1").rowcount == 4
    assert cursor.execute("DELETE FROM job WHERE id > 2 RETURNING name").fetchall() == [("c",), ("d",)]
    values = (None, 1, -(2**63), 1.5, "é", b"\x00\xff", True)
    assert db.execute("SELECT ?, ?, ?, ?, ?, ?, ?", values).fetchall() == [values]
    assert next(db.execute("SELECT ?", (Colour.RED,))) == ("red",)
    assert db.execute("WITH one AS (SELECT 1) SELECT * FROM one").rowcount == -1


def test_nobody_sees_a_transaction_before_its_commit(client: BlockingClient, db: sql.Connection) -> None:
    """Plain reads see what is committed, also while a transaction is being tried on the same node."""
    other = sql.connect(client, autocommit=True)
    db.execute("DELETE FROM job")
    assert db.execute("SELECT count(*) FROM job").fetchone() == (0,)
    assert other.execute("SELECT count(*) FROM job").fetchone() == (3,)
    db.rollback()
    assert db.execute("SELECT count(*) FROM job").fetchone() == (3,)


def test_no_update_is_lost(client: BlockingClient, db: sql.Connection) -> None:
    """Of two transactions that read and write the same row, the second one fails and changes nothing."""
    other = sql.connect(client)
    for one in (db, other):
        (runs,) = one.execute("SELECT runs FROM job WHERE id = 1").fetchone() or ()
        one.execute("UPDATE job SET runs = ? WHERE id = 1", (runs + 1,))
    db.commit()
    with pytest.raises(sql.SerializationFailure, match="SELECT runs FROM job"):
        other.commit()
    assert not other.in_transaction
    assert other.execute("SELECT runs FROM job WHERE id = 1").fetchone() == (1,)


def test_inserts_conflict_only_over_row_ids_that_were_read(client: BlockingClient, db: sql.Connection) -> None:
    """Two transactions may insert into one table, unless the second one has looked at `lastrowid`."""
    other = sql.connect(client)
    db.execute("INSERT INTO job (name) VALUES ('x')")
    other.execute("INSERT INTO job (name) VALUES ('y')")
    db.commit()
    other.commit()
    db.execute("INSERT INTO job (name) VALUES ('v')")
    assert other.execute("INSERT INTO job (name) VALUES ('w')").lastrowid == 6
    db.commit()
    with pytest.raises(sql.SerializationFailure):
        other.commit()


def test_a_row_id_after_the_commit_is_the_committed_one(client: BlockingClient, db: sql.Connection) -> None:
    """Another transaction has taken the row id of the trial. `lastrowid` never names its row."""
    other = sql.connect(client, autocommit=True)
    with db:
        cursor = db.execute("INSERT INTO job (name) VALUES ('mine')")
        assert other.execute("INSERT INTO job (name) VALUES ('x')").lastrowid == 4
    assert cursor.lastrowid == 5
    assert cursor.execute("INSERT INTO job (name) VALUES ('y')").execute("SELECT 1").lastrowid == 6
    other.execute("INSERT INTO job (name) VALUES ('z')")
    with pytest.raises(sql.SerializationFailure):
        db.commit()


def test_foreign_keys_are_a_setting_of_the_connection(client: BlockingClient, db: sql.Connection) -> None:
    """As in SQLite they are off at first, so a migration can replace a table without deleting what refers to it."""
    strict = sql.connect(client, autocommit=True, foreign_keys=True)
    strict.executescript("CREATE TABLE log (job REFERENCES job (id) ON DELETE CASCADE); INSERT INTO log VALUES (1)")
    for _ in range(2):
        db.execute("INSERT INTO log VALUES (99)")
        with pytest.raises(sql.IntegrityError):
            strict.execute("INSERT INTO log VALUES (99)")
    with pytest.raises(sql.OperationalError, match="commit it first"):
        db.execute("PRAGMA foreign_keys=ON")
    db.executescript("DROP TABLE job; COMMIT")
    assert strict.execute("SELECT count(*) FROM log").fetchone() == (3,)
    assert [one.execute("PRAGMA foreign_keys").fetchone() for one in (db, strict)] == [(0,), (1,)]


def test_nothing_of_a_statement_is_dropped(client: BlockingClient) -> None:
    """What the connection cannot run as it is written is an error, which names the limit if there is one."""
    db = sql.connect(client, autocommit=True)
    for text in ("BEGIN; SELECT 1", "BEGIN nonsense", "SAVEPOINT one"):
        with pytest.raises(sql.DatabaseError):
            db.execute(text)
    with pytest.raises(sql.OperationalError, match="syntax error"):
        db.executescript("(nonsense);")
    with pytest.raises(sql.DataError, match="MAX_STATEMENT_CHARACTERS"):
        db.execute("SELECT 1" + " " * 2**25)


def test_errors_are_those_of_sqlite(db: sql.Connection) -> None:
    """An error has SQLite's message and code. The transaction goes on, and commits the other statements."""
    db.execute("UPDATE job SET runs = 7")
    with pytest.raises(sql.IntegrityError, match=r"^UNIQUE constraint failed: job\.name$") as caught:
        db.execute("INSERT INTO job (name) VALUES ('a')")
    assert caught.value.sqlite_errorname == "SQLITE_CONSTRAINT_UNIQUE"
    with pytest.raises(sql.OperationalError, match=r"^no such table: missing$"):
        db.execute("SELECT * FROM missing")
    with pytest.raises(sql.ProgrammingError, match="bindings"):
        db.execute("SELECT ?", (1, 2))
    with pytest.raises(sql.ProgrammingError, match="type 'object' is not supported"):
        db.execute("SELECT ?", (object(),))
    with pytest.raises(sql.ProgrammingError, match="one statement at a time"):
        db.execute("SELECT 1; SELECT 2")
    db.commit()
    assert db.execute("SELECT DISTINCT runs FROM job").fetchall() == [(7,)]


def test_a_rollback_inside_a_statement_ends_the_transaction(db: sql.Connection) -> None:
    """`OR ROLLBACK` drops the whole transaction, and nothing of it is committed later."""
    db.execute("UPDATE job SET runs = 7")
    with pytest.raises(sql.IntegrityError):
        db.execute("INSERT OR ROLLBACK INTO job (name) VALUES ('a')")
    assert not db.in_transaction
    db.commit()
    assert db.execute("SELECT sum(runs) FROM job").fetchone() == (0,)


def test_deferred_constraints_fail_at_the_commit(db: sql.Connection) -> None:
    """A foreign key that is checked at the end fails the commit with SQLite's error."""
    db.execute("PRAGMA foreign_keys = ON")
    db.execute("CREATE TABLE log (job INTEGER REFERENCES job (id) DEFERRABLE INITIALLY DEFERRED)")
    db.execute("INSERT INTO log VALUES (99)")
    with pytest.raises(sql.IntegrityError, match="FOREIGN KEY constraint failed"):
        db.commit()
    with pytest.raises(sql.OperationalError, match="no such table"):
        db.execute("SELECT * FROM log")


def test_savepoints_and_statements_for_transactions(client: BlockingClient, db: sql.Connection) -> None:
    """BEGIN, COMMIT, ROLLBACK and savepoints work as statements, with and without autocommit."""
    auto = sql.connect(client, autocommit=True)
    auto.executescript(
        "BEGIN; UPDATE job SET runs = 1; SAVEPOINT one; DELETE FROM job; ROLLBACK TO one; RELEASE one; COMMIT;"
    )
    assert auto.execute("SELECT count(*), sum(runs) FROM job").fetchone() == (3, 3)
    auto.executescript("BEGIN; DELETE FROM job; ROLLBACK")
    assert auto.execute("SELECT count(*) FROM job").fetchone() == (3,)
    with pytest.raises(sql.OperationalError, match="no transaction is active"):
        auto.execute("COMMIT")


def test_another_state_machine_is_named(octopii_cluster: StartCluster) -> None:
    """If the cluster runs another state machine, the error says how to start its nodes."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    with pytest.raises(sql.InterfaceError, match=r"octopii\.sql:SqliteStateMachine"):
        sql.connect(cluster.client).execute("SELECT 1")


async def _use_asyncio(directory: str) -> None:
    config = Config(bind_addr="127.0.0.1:0", data_dir=directory, is_initial_leader=True)
    async with OctopiiNode(config, sql.SqliteStateMachine()) as node:
        async with sql.connect_async(node) as db:
            await db.execute("CREATE TABLE t (a)")
            await db.executemany("INSERT INTO t VALUES (?)", [(1,), (2,)])
        other = sql.connect_async(node)
        cursor = await other.execute("SELECT a FROM t")
        assert [row async for row in cursor] == [(1,), (2,)]


def test_asyncio(tmp_path: object) -> None:
    """The asynchronous connection has the same calls."""
    asyncio.run(_use_asyncio(str(tmp_path)))


def test_a_commit_without_a_reply_has_an_unknown_outcome(octopii_cluster: StartCluster) -> None:
    """The error says so, and is no serialization failure, which programs would repeat."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    sql.connect(cluster.client, autocommit=True).execute("CREATE TABLE t (a)")
    db = sql.connect(cluster.client)
    db.execute("INSERT INTO t VALUES (1)")
    cluster.pause(1)
    db._channel.timeout = 0.3  # only the commit may time out on a busy host
    with pytest.raises(sql.OperationalError, match="the outcome is unknown") as caught:
        db.commit()
    assert not isinstance(caught.value, sql.SerializationFailure)
    assert not db.in_transaction


def increment(cluster: LocalCluster, row: int, committed: threading.Semaphore, is_over: threading.Event) -> int:
    """Increment a row until the end; returns the number of commits.

    Row 0 is incremented without reading it, so no conflict would stop a commit that is applied twice.
    """
    commits = 0
    with closing(sql.connect([*cluster.addresses.values()], timeout=60)) as db:
        while not (is_over.is_set() and commits):
            try:
                if row == 0:
                    db.execute("UPDATE job SET runs = runs + 1 WHERE id = 0")
                else:
                    (runs,) = next(db.execute("SELECT runs FROM job WHERE id = ?", (row,)))
                    db.execute("UPDATE job SET runs = ? WHERE id = ?", (runs + 1, row))
                db.commit()
            except sql.SerializationFailure:
                assert row != 0
            else:
                commits += 1
                committed.release()
    return commits


@pytest.mark.parametrize(
    "kills", [pytest.param(2, marks=pytest.mark.integration), pytest.param(30, marks=pytest.mark.heavy)]
)
def test_transactions_count_once_when_leaders_are_killed(octopii_cluster: StartCluster, kills: int) -> None:
    """20 connections increment rows during every kill. Each commit counts once, and the only errors are conflicts."""
    cluster = octopii_cluster(sql.SqliteStateMachine)
    connections, rows = 20, 4
    with sql.connect(cluster.client, timeout=60) as db:
        db.execute("CREATE TABLE job (id INTEGER PRIMARY KEY, runs INTEGER DEFAULT 0)")
        db.executemany("INSERT INTO job (id) VALUES (?)", [(row,) for row in range(rows)])
    committed, is_over = threading.Semaphore(0), threading.Event()
    with ThreadPoolExecutor(connections) as pool:
        futures = [pool.submit(increment, cluster, n % rows, committed, is_over) for n in range(connections)]
        try:
            for _ in range(kills):
                while committed.acquire(blocking=False):  # commits of earlier leaders
                    pass
                assert all(committed.acquire(timeout=60) for _ in range(2 * connections))
                cluster.restart(cluster.kill_leader())
        finally:
            is_over.set()
            commits = [future.result() for future in futures]  # a thread's error explains a failed wait
    expected = [(sum(commits[row::rows]),) for row in range(rows)]
    for node in cluster.nodes.values():
        assert sql.connect(node, timeout=60).execute("SELECT runs FROM job ORDER BY id").fetchall() == expected


def test_a_row_factory_converts_rows(db: sql.Connection) -> None:
    """It is `sqlite3.Row` or a function, as in `sqlite3`."""
    statement = 'SELECT 1 AS id, 2 AS "a ""b"""'
    db.row_factory = sqlite3.Row
    (row,) = list[Any](db.execute(statement))
    assert dict(row) == {"id": 1, 'a "b"': 2}
    db.row_factory = lambda cursor, values: (cursor.description[0][0], sum(values))
    assert db.execute(statement).fetchall() == [("id", 3)]
