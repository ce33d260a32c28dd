"""The statistics of SQLite's planner: `ANALYZE` collects them, and `PRAGMA optimize` does not."""

from contextlib import closing

import pytest

from octopii import sql
from octopii.sql.client import control
from octopii.sql.engine import statistics
from octopii.testing.cluster import LocalCluster
from octopii.version import SAMPLED_ANALYZE_VERSION
from tests.sql.long_queries import numbers
from tests.sql.member import Member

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


TABLE = "CREATE TABLE large (kind, code)"
INDEXES = (
    "CREATE INDEX by_kind ON large (kind)",
    "CREATE INDEX by_code ON large (code, kind)",
    "CREATE INDEX some ON large (code) WHERE kind",
)
FILL = f"INSERT INTO large SELECT n % 2, printf('%0200d', n * 7919 % 1009) FROM {numbers(1000)}"
SMALL = ("CREATE TABLE small (x UNIQUE)", "INSERT INTO small VALUES (1), (2)")

FULL = "1000 500"
SAMPLED = "1000 101"
"""The rows of `by_kind`, and how many of those that ANALYZE has examined share a value."""


@pytest.fixture
def small_samples(monkeypatch):
    monkeypatch.setattr(statistics, "SAMPLE_ROWS", 100)


def statistics_of(member):
    return dict(member.read("SELECT idx, stat FROM sqlite_stat1").rows)


@pytest.mark.usefixtures("small_samples")
def test_sampled_statistics_depend_only_on_the_rows():
    """The indexes of these members have other shapes, because one has built them early, and one has lost rows."""
    early = Member(TABLE, *INDEXES, FILL)
    late = Member(TABLE, FILL, *INDEXES).restored()
    thinned = Member(TABLE, *INDEXES, FILL, FILL, FILL, "DELETE FROM large WHERE rowid > 1000")
    members = (early, late, thinned)
    pages = "SELECT count(*) FROM dbstat WHERE name = 'by_code'"
    assert len({member.read(pages).rows[0] for member in members}) == 3
    for member in members:
        member.execute("ANALYZE")
    assert statistics_of(early) == statistics_of(late) == statistics_of(thinned)
    assert statistics_of(early)["by_kind"] == SAMPLED


@pytest.mark.usefixtures("small_samples")
@pytest.mark.parametrize(
    ("statement", "is_sampled"),
    [("ANALYZE", True), ("analyze main", True), ("ANALYZE by_kind", True), ('ANALYZE main."Small";', False)],
)
def test_small_table_keeps_its_frequent_values(statement, is_sampled):
    """Unless the same statement also analyses a large one. An earlier limit does not count."""
    member = Member(TABLE, *INDEXES, FILL, *SMALL)
    member.execute("ANALYZE large", statement)
    assert member.read("SELECT count(*) FROM sqlite_stat4").rows == [(0 if is_sampled else 2,)]


@pytest.mark.usefixtures("small_samples")
def test_earlier_cluster_version_reads_all_rows():
    member = Member(TABLE, *INDEXES, FILL)
    member.environment.cluster_version = SAMPLED_ANALYZE_VERSION - 1
    member.execute("ANALYZE")
    assert statistics_of(member)["by_kind"] == FULL


@pytest.mark.usefixtures("small_samples")
def test_script_reads_all_rows():
    """Members may run it under different cluster versions."""

    class Analysed(sql.ReplicatedWithTables):
        schema = (";".join((TABLE, *INDEXES, FILL, "ANALYZE")),)

    assert Analysed().db.execute("SELECT stat FROM sqlite_stat1 WHERE idx = 'by_kind'").fetchall() == [(FULL,)]


@pytest.mark.parametrize("statement", ["PRAGMA optimize", "SELECT * FROM pragma_optimize", "PRAGMA analysis_limit=1"])
def test_member_refuses_other_ways_to_statistics(statement):
    """The client ignores these pragmas, but does not recognise every form."""
    assert "is refused" in Member().execute(statement).message
