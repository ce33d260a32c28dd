"""Transactions rank full-text searches as SQLite does, without the host's logarithm."""

import random
from collections.abc import Callable, Iterator
from contextlib import closing

import apsw
import pytest

from octopii import sql
from octopii.sql.engine.ranking import bm25
from octopii.sql.messages import Execute, Failure, Statement, decode_reply, encode
from octopii.testing.cluster import LocalCluster

TABLE = """CREATE VIRTUAL TABLE t USING fts5 (a, b);
    INSERT INTO t VALUES ('fox', 'a b'), ('fox fox', ''), ('', ''), ('', ''), ('', '')"""


@pytest.fixture
def cluster(octopii_cluster: Callable[..., LocalCluster]) -> LocalCluster:
    """Start one node."""
    return octopii_cluster(sql.SqliteStateMachine, nodes=1)


@pytest.fixture
def db(cluster: LocalCluster) -> Iterator[sql.Connection]:
    """Connect to a database with the full-text table `t`."""
    with closing(sql.connect(cluster.client, transactions="locking")) as db:
        db.executescript(TABLE)
        yield db


@pytest.mark.parametrize("options", ["", ", detail=column", ", detail=none", ", columnsize=0", ", content=''"])
def test_the_rank_is_that_of_sqlite(options: str) -> None:
    """At most the last digit differs, which depends on the host in SQLite's own function."""
    rng, words = random.Random(1), [f"w{number}" for number in range(60)]
    with closing(apsw.Connection(":memory:")) as db:
        db.register_fts5_function("ours", bm25)
        db.execute(f"CREATE VIRTUAL TABLE t USING fts5 (a, b{options})")
        rows = [[" ".join(rng.choices(words, k=rng.randrange(most))) for most in (30, 4)] for _ in range(100)]
        db.executemany("INSERT INTO t VALUES (?, ?)", rows)
        for origin in ("t('w1')", "t('w1 OR w2 OR missing')", "t('w1* NOT w3')", "t"):
            ours, theirs = zip(*db.execute(f"SELECT ours(t, 2.5), bm25(t, 2.5) FROM {origin}"), strict=True)
            assert ours == pytest.approx(theirs, rel=1e-14, abs=0)


def test_a_transaction_that_has_written_ranks_its_own_rows(db: sql.Connection) -> None:
    """It may store the rank too, and commits."""
    search = "SELECT rowid, rank, bm25(t, 2.0) FROM t('b OR c') ORDER BY rank"
    db.execute("INSERT INTO t VALUES ('c', 'c')")
    db.execute(f"CREATE TABLE found AS {search}")
    found = db.execute(search).fetchall()
    db.commit()
    assert [row[0] for row in found] == [6, 1]
    assert db.execute("SELECT * FROM found").fetchall() == found
    assert db.execute(search).fetchall() == [pytest.approx(row) for row in found]


def test_a_rank_that_fails_is_a_result(db: sql.Connection) -> None:
    """Neither a wrong weight nor an index that contradicts itself stops the node."""
    db.executescript("""CREATE VIRTUAL TABLE u USING fts5 (a, content=''); INSERT INTO u (rowid, a) VALUES (1, 'fox');
        INSERT INTO u (u, rowid, a) VALUES ('delete', 1, 'dog')""")
    for query in (
        "SELECT bm25(t, 'a') FROM t('fox')",
        "SELECT rank FROM u('fox')",
        "SELECT 1 FROM u('fox') ORDER BY rank",
    ):
        db.execute("BEGIN")
        with pytest.raises(sql.DatabaseError) as raised:
            db.execute(query)
        assert hasattr(raised.value, "sqlite_errorcode"), raised.value
        db.rollback()
    db.executescript("DROP TABLE u")


def test_commands_of_release_1_0_are_refused_as_before(cluster: LocalCluster, db: sql.Connection) -> None:
    """That holds for a statement that a newer transaction has left in the cache, and that would rank no row."""
    for query in ("SELECT bm25(t) FROM t('missing')", "SELECT rank FROM t('fox')"):
        db.execute("BEGIN")
        db.execute(query)
        db.commit()
        reply = decode_reply(cluster.client.propose(encode(Execute([Statement(query)]))))
        assert isinstance(reply, Failure)
        assert reply.message.startswith("bm25() is refused in a transaction")
