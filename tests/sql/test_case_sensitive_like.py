"""`PRAGMA case_sensitive_like` belongs to one connection, and every member obeys it."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from octopii import sql
from octopii.sql.cleanup import only_deletes
from octopii.sql.client import sender
from octopii.sql.engine.reads import only_reads
from octopii.sql.messages import CASE_SENSITIVE_LIKE, Execute, Failure, Statement, encode
from octopii.testing.cluster import LocalCluster
from tests.sql.member import Member

ON = "PRAGMA case_sensitive_like = true"
OFF = "PRAGMA case_sensitive_like = 0"
MATCH = "SELECT 'Ann' LIKE 'a%', 'ann' LIKE 'a%' ESCAPE '!'"
SLOW_MATCH = f"WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) {MATCH}, count(*) FROM n"
TABLE = "CREATE TABLE t (a, b)"
INSERT = f"INSERT INTO t {MATCH}"
ROWS = "SELECT * FROM t"

SCRIPTS = {
    "reads": [MATCH, MATCH, ON, MATCH, MATCH, "PRAGMA case_sensitive_like", MATCH, OFF, MATCH, ON, MATCH],
    "spellings": ["pragma main.case_sensitive_like('ON');", MATCH, "PRAGMA case_sensitive_like=''", MATCH],
    "slow reads": [ON, SLOW_MATCH, "BEGIN", SLOW_MATCH, MATCH, "COMMIT", OFF, "BEGIN", SLOW_MATCH, MATCH, "COMMIT"],
    "writes": [INSERT, ON, INSERT, OFF, INSERT, ROWS],
    "transaction": ["BEGIN", ON, INSERT, ON, "SAVEPOINT s", INSERT, "ROLLBACK TO s", INSERT, "COMMIT", ROWS],
    "trigger": [ON, f"CREATE TRIGGER again AFTER INSERT ON t BEGIN {INSERT}; END", "INSERT INTO t VALUES (7, 7)", ROWS],
    "index": [
        ON,
        "CREATE INDEX i ON t (a)",
        "INSERT INTO t VALUES ('Ann', 1), ('ann', 2)",
        f"{ROWS} WHERE a LIKE 'a%'",
    ],
}
DEFINITIONS = [
    "CREATE INDEX i ON t (a) WHERE a LIKE 'a%'",
    """CREATE INDEX i ON t ("like"('a%', a))""",
    "CREATE TABLE u (a, b AS (a LIKE 'a%'))",
    "CREATE TABLE u (€on, b AS (€on LIKE ('a%')))",
    "CREATE TABLE u (a CHECK (a NOT LIKE 'a%'))",
    "ALTER TABLE t ADD c AS (a LIKE 'a%')",
    "ALTER TABLE t ADD c CHECK (c LIKE 'a%')",
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture(params=["locking", "optimistic"])
def db(cluster, request):
    """A connection to a database with an empty table."""
    with closing(sql.connect(cluster.client, transactions=request.param, autocommit=True)) as db:
        db.executescript(f"DROP TABLE IF EXISTS t; {TABLE}")
        yield db


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", SCRIPTS)
def test_statements_have_the_results_of_sqlite3(db, name):
    """The setting reaches every way in which a statement can run."""
    with closing(sqlite3.connect("", isolation_level=None, cached_statements=0)) as plain:
        plain.execute(TABLE)
        for each in SCRIPTS[name]:
            assert db.execute(each).fetchall() == plain.execute(each).fetchall(), each


def test_inserts_of_a_script_have_the_setting(db):
    """They share a message."""
    db.executescript(f"{ON}; BEGIN; {INSERT}; {INSERT}; {INSERT}; COMMIT")
    assert db.execute(ROWS).fetchall() == [(0, 1)] * 3


def test_a_connection_for_asyncio_has_the_setting(cluster):
    """It follows the same rules as a blocking connection."""

    async def read():
        db = sql.connect_async(cluster.addresses[1])
        try:
            await db.execute(ON)
            return await (await db.execute(MATCH)).fetchall()
        finally:
            await db.close()

    assert asyncio.run(read()) == [(0, 1)]


def test_a_change_within_a_transaction_is_refused(db):
    """The transaction continues with its setting."""
    db.execute("BEGIN")
    db.execute(INSERT)
    with pytest.raises(sql.OperationalError, match="commit it first"):
        db.execute(ON)
    assert db.execute(MATCH).fetchall() == [(1, 1)]


def test_a_refused_pragma_leaves_the_setting_off(db):
    """The error comes from the pragma, and the connection remains usable."""
    db.execute(DEFINITIONS[0])
    with pytest.raises(sql.DatabaseError, match="LIKE in the index i: turn the pragma off"):
        db.execute(ON)
    assert db.execute(MATCH).fetchall() == [(1, 1)]


@pytest.mark.parametrize("step", [1, -1])
def test_a_member_rejects_a_transaction_with_both_values(step):
    """No client of ours sends that, and it must not run again for ever."""
    assert "within a transaction" in Member(TABLE).execute(*[INSERT, CASE_SENSITIVE_LIKE + INSERT][::step]).message


@pytest.mark.parametrize("run", [Member.read, Member.begin, Member.execute])
def test_cluster_version_4_refuses_the_setting(run):
    """The reply is that of release 1.3."""
    member = Member()
    member.state_machine.clock.octopii_environment.cluster_version = 4
    text = "PRAGMA case_sensitive_like is refused: it concerns one connection of one member; leave it out"
    assert run(member, CASE_SENSITIVE_LIKE + MATCH) == Failure(sqlite3.SQLITE_AUTH, text)


@pytest.mark.slow_variants
@pytest.mark.parametrize("run", [Member.read, Member.begin, Member.execute])
@pytest.mark.parametrize("definition", DEFINITIONS)
def test_a_definition_with_like_stops_statements_with_the_setting(run, definition):
    """Another connection adds it after the member has used the setting, and SQLite finds no corrupt schema."""
    member = Member(TABLE)
    run(member, CASE_SENSITIVE_LIKE + ROWS)
    assert not isinstance(member.execute(definition), Failure)
    assert "use GLOB" in run(member, CASE_SENSITIVE_LIKE + ROWS).message
    assert run(member, ROWS).rows == []


@pytest.mark.parametrize("definition", DEFINITIONS)
def test_a_statement_with_the_setting_cannot_add_like_to_the_schema(definition):
    """SQLite itself rejects all of these but the checks."""
    member = Member(TABLE)
    assert isinstance(member.execute(CASE_SENSITIVE_LIKE + definition), Failure)
    assert member.execute(CASE_SENSITIVE_LIKE + "SELECT sql FROM sqlite_schema").rows == [(TABLE,)]


def test_names_and_strings_do_not_count_as_like():
    """Many applications store likes."""
    table = """CREATE TABLE "like" (like, likes DEFAULT 'like' REFERENCES like (like))"""
    member = Member(table, 'CREATE INDEX i ON "like" ("like")')
    assert member.execute(CASE_SENSITIVE_LIKE + MATCH).rows == [(0, 1)]


@pytest.mark.parametrize(("tried", "committed"), [("", CASE_SENSITIVE_LIKE), (CASE_SENSITIVE_LIKE, "")])
def test_a_trial_does_not_change_the_result_of_a_command(tried, committed):
    """Only one of two members has the statement in its cache, with the other value."""
    member = Member()
    member.begin(tried + MATCH)
    assert member.execute(committed + MATCH) == Member().execute(committed + MATCH)


def test_a_delete_with_the_setting_counts_as_cleanup():
    """A full cluster accepts it."""
    assert only_deletes(encode(Execute([Statement(CASE_SENSITIVE_LIKE + "DELETE FROM t")])))


def test_a_write_with_the_setting_does_not_count_as_a_read():
    """It would move to a connection that cannot write."""
    assert not only_reads(Statement(CASE_SENSITIVE_LIKE + INSERT))


@pytest.mark.integration
def test_three_members_agree_after_a_snapshot_and_a_restart(tmp_path, monkeypatch):
    """The snapshot has a part of an upload, and the log has its commit."""
    monkeypatch.setattr(sender, "PART_STATEMENTS", 1)
    with LocalCluster(sql.SqliteStateMachine, directory=tmp_path) as cluster:
        with closing(sql.connect(cluster.client, transactions="locking")) as db:
            db.executescript(f"{TABLE}; {ON}")
            for _ in range(3):
                db.execute(INSERT)
            for node in cluster.nodes.values():
                node.force_snapshot()
            db.executescript(f"{OFF}; {INSERT}; {ON}; {INSERT}")
        for node_id in cluster.addresses:
            cluster.kill(node_id)
        cluster.restart(*cluster.addresses)

        for node in cluster.nodes.values():
            with closing(sql.connect(node, autocommit=True)) as db:
                assert db.execute(ROWS).fetchall() == [(0, 1)] * 3 + [(1, 1), (0, 1)]


def test_the_setting_can_be_the_first_call_to_a_new_cluster(tmp_path, monkeypatch):
    """A read can arrive before the tick at which the leader would raise the cluster version."""
    monkeypatch.setattr("octopii.replica.calls.upgrades.ClusterUpgrades.tick", lambda _: None)
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path) as cluster:
        db = sql.connect(cluster.client, transactions="locking")
        db.execute("PRAGMA case_sensitive_like=ON")
        assert db.execute("SELECT 'A' LIKE 'a'").fetchall() == [(0,)]
