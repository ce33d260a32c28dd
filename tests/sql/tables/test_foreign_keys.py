"""A client has to choose `foreign_keys` before it deletes a parent row of a class."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import create_engine, exc

from octopii import sql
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
        ("INSERT OR REPLACE INTO orders VALUES (1, 'corrected')", (1, 1)),
        ("INSERT INTO line VALUES (2); INSERT INTO orders VALUES (2, '')", (2, 2)),
    ],
)
def test_repair_that_deletes_no_parent_needs_no_choice(cluster, counts, script, left):
    run(cluster, script, autocommit=True)
    assert counts() == left


def test_plain_database_needs_no_choice(octopii_cluster):
    """It follows SQLite, and has no commands that rely on its keys."""
    plain = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with closing(sql.connect(plain.client, autocommit=True)) as db:
        db.executescript(f"{Shop.schema[0]} INSERT INTO orders VALUES (1, '')")
        assert db.execute(DELETE).rowcount == 1
