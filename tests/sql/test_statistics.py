"""The statistics of SQLite's planner: `ANALYZE` collects them, and `PRAGMA optimize` does not."""

from contextlib import closing

import pytest

from octopii import sql
from octopii.sql.client import control
from octopii.testing.cluster import LocalCluster

pytestmark = pytest.mark.filterwarnings("error")

LETTERS = """
    CREATE TABLE letter (id INTEGER PRIMARY KEY, box INTEGER, code TEXT, body TEXT);
    CREATE INDEX letter_code ON letter (code);
    CREATE INDEX letter_box ON letter (box);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200)
    INSERT INTO letter SELECT i, 1, 'c' || i, '' FROM n;
"""
PLAN = "EXPLAIN QUERY PLAN SELECT id FROM letter WHERE box = 1 AND code IN ('c5', 'c50', 'c150') ORDER BY id"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("statistics")) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("pragma", "lines"),
    [("optimize", 1), ("OPTIMIZE=0x10002", 1), ("main.optimize(-1);", 1), ("shrink_memory", 0)],
)
def test_optimize_is_logged_once_for_all_connections(cluster, caplog, pragma, lines):
    """Frameworks run it on each connection, also where warnings are errors. The line names the remedy."""
    control._log_ignored_optimize.cache_clear()
    for _ in range(2):
        with closing(sql.connect(cluster.client)) as db:
            assert db.execute(f"PRAGMA {pragma}").fetchall() == []
    assert caplog.text.count("run ANALYZE") == lines


def test_analyze_corrects_the_plan_of_another_connection(cluster):
    """That connection has prepared the statement before."""
    with closing(sql.connect(cluster.client, autocommit=True)) as db, closing(sql.connect(cluster.client)) as other:
        db.executescript(LETTERS)
        assert "letter_box" in db.execute(PLAN).fetchone()[3]
        other.execute("ANALYZE")
        other.commit()
        assert "letter_code" in db.execute(PLAN).fetchone()[3]
