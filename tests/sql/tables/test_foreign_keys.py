"""The foreign keys of a class hold for a client that has not chosen `foreign_keys`, but no action runs for it."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import create_engine, exc

from octopii import sql
from octopii.sql.client.channel import Channel
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke

DELETE = "DELETE FROM orders"
REFUSAL = "rows of 'line' could lose their parent in 'orders'"


class Shop(sql.ReplicatedWithTables):
    schema = (
        """CREATE TABLE orders (id INTEGER PRIMARY KEY, note);
        CREATE TABLE line (of REFERENCES Orders ON DELETE CASCADE);
        CREATE TABLE log (n);
        CREATE TRIGGER clear_log AFTER DELETE ON log BEGIN DELETE FROM log; END;
        CREATE VIEW open_orders AS SELECT id FROM orders;
        CREATE TRIGGER cancel INSTEAD OF DELETE ON open_orders BEGIN DELETE FROM "orders" WHERE id = old.id; END;""",
        """CREATE TABLE customer (id INTEGER PRIMARY KEY);
        CREATE TABLE sale (customer REFERENCES customer, later REFERENCES customer DEFERRABLE INITIALLY DEFERRED);""",
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(Shop, nodes=1, directory=tmp_path_factory.mktemp("shop")) as cluster:
        yield cluster


@pytest.fixture
def counts(cluster):
    """Stores one order with one line. The function returns the numbers of both."""
    with closing(sql.connect(cluster.client, autocommit=True, foreign_keys=False)) as db:
        db.executescript(f"{DELETE}; DELETE FROM line; INSERT INTO orders VALUES (1, ''); INSERT INTO line VALUES (1)")
        yield lambda: db.execute("SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM line)").fetchone()


def run(cluster, script, **options):
    with closing(sql.connect(cluster.client, **options)) as db, db:
        db.executescript(script)


@pytest.mark.parametrize(
    "script",
    [
        DELETE,
        "delete from main.[ORDERS] where id = 1",
        "WITH old AS (SELECT 1) DELETE FROM orders WHERE id IN old",
        "DELETE FROM open_orders",
        f"DELETE FROM log; {DELETE}",
        "INSERT OR REPLACE INTO orders VALUES (1, 'corrected')",
        "BEGIN; INSERT INTO log VALUES (1); INSERT OR REPLACE INTO orders VALUES (1, ''); INSERT INTO log VALUES (2)",
    ],
)
@pytest.mark.parametrize("mode", ["optimistic", "locking", "sqlite3"])
def test_delete_of_a_parent_is_refused(cluster, counts, mode, script):
    with pytest.raises(sqlite3.ProgrammingError, match=REFUSAL):
        run(cluster, script, transactions=mode)
    assert counts() == (1, 1)


def test_async_executemany_is_refused_too(cluster, counts):
    async def main():
        async with sql.connect_async(cluster.addresses[1], transactions="locking") as db:
            await db.executemany(f"{DELETE} WHERE id = ?", [(1,), (2,)])

    with pytest.raises(sqlite3.ProgrammingError, match=REFUSAL):
        asyncio.run(main())


@pytest.mark.parametrize(("choice", "lines"), [(True, 0), (False, 1)])
def test_argument_chooses(cluster, counts, choice, lines):
    run(cluster, DELETE, foreign_keys=choice)
    assert counts() == (0, lines)


@pytest.mark.parametrize(("choice", "lines"), [("ON", 0), ("OFF", 1)])
def test_pragma_chooses_in_the_shell(cluster, counts, choice, lines):
    assert REFUSAL.encode() in invoke("sql", "--cluster", cluster.addresses[1], DELETE).stderr
    invoke("sql", "--cluster", cluster.addresses[1], f"PRAGMA foreign_keys={choice}; {DELETE}")
    assert counts() == (0, lines)


@pytest.mark.parametrize(("choice", "lines"), [(True, 0), (False, 1)])
@pytest.mark.parametrize("url", ["octopii://{}?", "sqlite+octopii://{}?", "sqlite+octopii://{}?transactions=locking&"])
def test_url_chooses(cluster, counts, url, choice, lines):
    def delete(option):
        engine = create_engine(url.format(cluster.addresses[1]) + option)
        try:
            with engine.begin() as connection:
                connection.exec_driver_sql(DELETE)
        finally:
            engine.dispose()

    with pytest.raises(exc.ProgrammingError, match=REFUSAL):
        delete("")
    delete(f"foreign_keys={choice}")
    assert counts() == (0, lines)


def test_pragma_that_is_ignored_chooses_nothing(cluster, counts):
    with pytest.raises(sqlite3.ProgrammingError, match=REFUSAL):
        run(cluster, f"BEGIN; PRAGMA foreign_keys=ON; {DELETE}", transactions="sqlite3")


@pytest.mark.parametrize(
    ("script", "left"),
    [
        ("DELETE FROM line", (1, 0)),
        ("DELETE FROM log WHERE n IN (SELECT id FROM orders)", (1, 1)),
        ("INSERT INTO orders VALUES (1, '') ON CONFLICT DO UPDATE SET note = 'corrected'", (1, 1)),
        ("INSERT INTO orders VALUES (2, ''); INSERT INTO line VALUES (2)", (2, 2)),
    ],
)
def test_valid_write_that_starts_no_action_needs_no_choice(cluster, counts, script, left):
    run(cluster, script, autocommit=True)
    assert counts() == left


@pytest.fixture
def orphans(cluster):
    """Stores one customer with one sale. The function returns the number of rows without a parent."""
    with closing(sql.connect(cluster.client, autocommit=True, foreign_keys=False)) as db:
        db.executescript("DELETE FROM sale; DELETE FROM customer; INSERT INTO customer VALUES (1)")
        db.execute("INSERT INTO sale VALUES (1, 1)")
        yield lambda: len(db.execute("PRAGMA foreign_key_check(sale)").fetchall())


ORPHAN = "INSERT INTO sale VALUES (7, NULL)"


@pytest.mark.parametrize(
    "script",
    [
        ORPHAN,
        "UPDATE customer SET id = 2",
        "UPDATE sale SET customer = 7",
        "DELETE FROM customer",
        "BEGIN; INSERT INTO sale VALUES (1, 7); COMMIT",
        f"BEGIN; SELECT * FROM sale; SAVEPOINT inner; {ORPHAN}; COMMIT",
    ],
)
@pytest.mark.parametrize("mode", ["optimistic", "locking", "sqlite3"])
def test_write_that_would_leave_an_orphan_fails(cluster, orphans, mode, script):
    with pytest.raises(sqlite3.IntegrityError, match="foreign_keys=false"):
        run(cluster, script, transactions=mode, autocommit=True)
    assert orphans() == 0


def test_repair_in_several_steps_works_without_the_keys(cluster, orphans):
    run(cluster, f"{ORPHAN}; INSERT INTO customer VALUES (7)", foreign_keys=False, autocommit=True)
    assert orphans() == 0


@pytest.mark.parametrize("mode", ["optimistic", "locking", "sqlite3"])
def test_pragma_turns_the_keys_off_after_the_error(cluster, orphans, mode):
    """A query has begun the next optimistic transaction by then."""
    with closing(sql.connect(cluster.client, transactions=mode)) as db:
        with pytest.raises(sqlite3.IntegrityError, match="PRAGMA foreign_keys=OFF"), db:
            db.execute(ORPHAN)
        db.execute("SELECT * FROM sale").fetchall()
        db.execute("PRAGMA foreign_keys=OFF")
        with db:
            db.execute(ORPHAN)
    assert orphans() == 1


def test_older_orphan_blocks_no_write(cluster, orphans):
    run(cluster, ORPHAN, foreign_keys=False)
    run(cluster, "INSERT INTO customer VALUES (2); UPDATE sale SET later = 2; INSERT INTO sale VALUES (2, 2)")
    assert orphans() == 1


def test_parent_without_children_or_actions_can_be_deleted(cluster, orphans):
    run(cluster, "DELETE FROM sale; DELETE FROM customer")
    assert sql.connect(cluster.client).execute("SELECT * FROM customer").fetchall() == []


def test_error_has_no_advice_for_a_client_that_has_chosen(cluster, orphans):
    with pytest.raises(sqlite3.IntegrityError, match=r"^FOREIGN KEY constraint failed$"):
        run(cluster, ORPHAN, foreign_keys=True)


def test_plain_database_needs_no_choice(octopii_cluster):
    """It follows SQLite, and has no commands that rely on its keys."""
    plain = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with closing(sql.connect(plain.client, autocommit=True)) as db:
        db.executescript(f"{Shop.schema[0]} INSERT INTO orders VALUES (1, '')")
        assert db.execute(DELETE).rowcount == 1
        assert db.execute("INSERT INTO line VALUES (7)").rowcount == 1


def test_client_asks_only_once_whether_a_plain_database_is_a_class(octopii_cluster, monkeypatch):
    """Many programs open a connection for each request."""
    client, queries, query = octopii_cluster(sql.SqliteStateMachine, nodes=1).client, [], Channel.query
    monkeypatch.setattr(Channel, "query", lambda *arguments: queries.append(1) or query(*arguments))
    for script in ("CREATE TABLE t (n)", *["INSERT INTO t VALUES (1)"] * 3):
        with closing(sql.connect(client, autocommit=True)) as db:
            db.execute(script)
    assert len(queries) == 1


def test_keys_hold_for_the_very_first_statement_of_a_cluster(octopii_cluster):
    with pytest.raises(sqlite3.IntegrityError):
        run(octopii_cluster(Shop, nodes=1), ORPHAN)
