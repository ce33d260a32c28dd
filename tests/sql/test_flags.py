"""Flags such as `recursive_triggers` belong to one connection. tests/sql/differential has random cases."""

import sqlite3
from contextlib import closing

import pytest

from octopii import sql
from octopii.sql.client import sender
from octopii.sql.engine.quick_rules import QuickRules
from octopii.sql.engine.recursion import MAX_RECURSION_DEPTH
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Counters, Execute, Failure, Statement, encode
from octopii.testing.cluster import LocalCluster
from tests.sql.member import Member, execute, pretend_cluster_version

NAMES = ["legacy_alter_table", "query_only", "recursive_triggers"]
RECURSIVE = encode_flags({"recursive_triggers"})
ON = "PRAGMA recursive_triggers = on"
OFF = "PRAGMA recursive_triggers = off"
TABLE = "CREATE TABLE pet (id INTEGER PRIMARY KEY)"
SCHEMA = f"""
    DROP VIEW IF EXISTS pets; DROP TABLE IF EXISTS pet; DROP TABLE IF EXISTS gone;
    {TABLE}; CREATE TABLE gone (id); CREATE VIEW pets AS SELECT * FROM pet; INSERT INTO pet VALUES (1);
    CREATE TRIGGER keep AFTER DELETE ON pet BEGIN INSERT INTO gone VALUES (old.id); END;
"""
REPLACE = "REPLACE INTO pet VALUES (1)"
COUNT = "SELECT count(*) FROM gone"
REBUILD = [
    "PRAGMA legacy_alter_table",
    "CREATE TABLE copy AS SELECT * FROM pet",
    "DROP TABLE pet",
    "PRAGMA legacy_alter_table = 1",
    "PRAGMA legacy_alter_table",
    "ALTER TABLE copy RENAME TO pet",
    "PRAGMA legacy_alter_table = 0",
    "SELECT * FROM pets",
]
SCRIPTS = {
    "triggers": [REPLACE, ON, REPLACE, COUNT, OFF, REPLACE, COUNT],
    "triggers in a transaction": ["BEGIN", REPLACE, ON, REPLACE, COUNT, OFF, REPLACE, "COMMIT", COUNT],
    "rollback": ["BEGIN", REPLACE, ON, "ROLLBACK", "PRAGMA recursive_triggers", REPLACE, COUNT],
    "table function": [ON, *["SELECT * FROM pragma_recursive_triggers", OFF] * 2],
    "with like": [ON, "PRAGMA case_sensitive_like = 1", "BEGIN", REPLACE, OFF, "SELECT 'A' LIKE 'a'", "COMMIT", COUNT],
    "query_only": ["PRAGMA query_only = 1", "PRAGMA query_only", COUNT, COUNT, "BEGIN", COUNT, "SAVEPOINT s", "COMMIT"],
    "rebuild": REBUILD,
    "rebuild in a transaction": ["BEGIN", *REBUILD, "COMMIT", "SELECT * FROM pets"],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture(params=["locking", "optimistic"])
def db(cluster, request):
    """A connection to a database with a view and a trigger."""
    with closing(sql.connect(cluster.client, transactions=request.param, autocommit=True)) as db:
        db.executescript(SCHEMA)
        yield db


@pytest.mark.parametrize("name", SCRIPTS)
def test_flags_have_the_effect_that_they_have_on_a_file(db, name):
    """They can be read back, and change at any point."""
    with closing(sqlite3.connect("", isolation_level=None, cached_statements=0)) as plain:
        plain.executescript(SCHEMA)
        for each in SCRIPTS[name]:
            assert db.execute(each).fetchall() == plain.execute(each).fetchall(), each


@pytest.mark.parametrize("begin", ["", "BEGIN"])
@pytest.mark.parametrize("write", ["DELETE FROM pet", "WITH a AS (SELECT 1) DELETE FROM pet", "PRAGMA user_version=1"])
def test_query_only_refuses_a_write_until_it_is_turned_off(db, begin, write):
    """The error is that of a file."""
    db.executescript(f"PRAGMA query_only = ON; {begin}")
    with pytest.raises(sql.OperationalError, match="attempt to write a readonly database"):
        db.execute(write)
    assert db.execute(COUNT).fetchall() == [(0,)]
    db.executescript(f"PRAGMA query_only = OFF; {write}")


def test_flag_does_not_reach_another_connection(cluster, db):
    """Both use the same connection of the node."""
    db.executescript(f"{ON}; {REPLACE}")
    with closing(sql.connect(cluster.client, autocommit=True)) as other:
        other.execute(REPLACE)
    assert db.execute(COUNT).fetchall() == [(1,)]


@pytest.mark.parametrize("run", [Member.read, Member.begin, Member.execute])
@pytest.mark.parametrize("name", NAMES)
def test_cluster_version_5_refuses_the_flag(name, run):
    """The reply is that of release 1.4."""
    member = Member()
    member.environment.cluster_version = 5
    text = f"PRAGMA {name} is refused: it concerns one connection of one member; leave it out"
    assert run(member, encode_flags({name}) + "SELECT 1") == Failure(sqlite3.SQLITE_AUTH, text)


def test_cluster_version_5_keeps_its_refusal_of_a_pragma_about_the_build():
    """The text is a replicated result."""
    member = Member()
    member.environment.cluster_version = 5
    assert member.execute("PRAGMA compile_options").message.endswith("leave it out")


@pytest.mark.parametrize("value", ["1", "''"])
@pytest.mark.parametrize("name", NAMES)
def test_member_refuses_a_flag_as_a_statement(name, value):
    """It would change the connection that all clients share."""
    assert "is refused in this form" in Member().execute(f"PRAGMA {name} = {value}").message


def test_recursion_of_triggers_has_a_limit():
    """A statement within the limit succeeds."""
    trigger = "CREATE TRIGGER down AFTER INSERT ON t WHEN new.n > 1 BEGIN INSERT INTO t VALUES (new.n - 1); END"
    member = Member("CREATE TABLE t (n)", trigger)
    assert member.execute(f"{RECURSIVE}INSERT INTO t VALUES ({MAX_RECURSION_DEPTH})").row_count == 1
    assert "trigger" in member.execute(f"{RECURSIVE}INSERT INTO t VALUES ({MAX_RECURSION_DEPTH + 1})").message


def test_cascade_without_the_flag_keeps_the_limit_of_sqlite():
    """Another connection has used the flag just before."""
    chain = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 500) INSERT INTO t SELECT i, i - 1 FROM n"
    member = Member("CREATE TABLE t (id INTEGER PRIMARY KEY, parent REFERENCES t ON DELETE CASCADE)", RECURSIVE + chain)
    member.state_machine.apply(execute("DELETE FROM t WHERE id = 1"))
    assert member.read("SELECT * FROM t").rows == []


def test_migration_stops_before_its_drop_until_the_cluster_is_upgraded(cluster, monkeypatch):
    """The error names the remedy, after which the same connection succeeds."""
    with closing(sql.connect(cluster.client, transactions="sqlite3")) as db:
        db.executescript(SCHEMA)
        with monkeypatch.context() as patch:
            pretend_cluster_version(patch, cluster, 5)
            with pytest.raises(sql.NotSupportedError, match="before cluster version 6: upgrade all members"):
                db.executescript(";".join(REBUILD))
        db.executescript(";".join(REBUILD))
        assert db.execute("SELECT * FROM pets").fetchall() == [(1,)]


def test_statement_that_compiles_only_without_the_flag_fails_alike_on_all_members():
    """Only one of them has it in its cache."""
    schema = TABLE, "CREATE TRIGGER invalid AFTER DELETE ON pet BEGIN DELETE FROM absent; END"
    text = "REPLACE INTO pet VALUES (?)"
    cached, fresh = Member(*schema), Member(*schema)
    cached.execute(Statement(text, [[1]]), "SELECT missing")
    command = encode(Execute([Statement(RECURSIVE + text, [[1]], counters=Counters(0, 5, 5))], turn=0))
    assert cached.state_machine.apply(command) == fresh.state_machine.apply(command)


def test_replace_with_a_slow_trigger_is_not_quick():
    """The flag lets it fire a trigger for DELETE, which must not run on the node's thread."""
    member = Member(TABLE, "CREATE TRIGGER slow AFTER DELETE ON pet BEGIN SELECT replace(old.id, 1, 2); END")
    with closing(QuickRules(member.state_machine._octopii_file.path, [])) as rules:
        assert rules.allows(Statement(RECURSIVE + "INSERT INTO pet VALUES (1)"))
        assert not rules.allows(Statement(RECURSIVE + REPLACE))


@pytest.mark.integration
def test_flags_of_an_upload_survive_a_snapshot_and_a_restart(tmp_path, monkeypatch):
    """The snapshot has a part of the transaction, and the log has its commit."""
    monkeypatch.setattr(sender, "PART_STATEMENTS", 1)
    with LocalCluster(sql.SqliteStateMachine, directory=tmp_path) as cluster:
        with closing(sql.connect(cluster.client, transactions="sqlite3")) as db:
            db.executescript(";".join([SCHEMA, "BEGIN", REPLACE, ON, REPLACE, *REBUILD]))
            for node in cluster.nodes.values():
                node.force_snapshot()
            db.commit()
        for node_id in cluster.addresses:
            cluster.kill(node_id)
        cluster.restart(*cluster.addresses)

        for node in cluster.nodes.values():
            with closing(sql.connect(node, autocommit=True)) as db:
                assert db.execute("SELECT * FROM gone, pets").fetchall() == [(1, 1)]
