"""Pragmas that a connection answers by itself, because they change nothing in a cluster."""

import sqlite3
from contextlib import closing

import apsw
import pytest

from octopii import sql
from octopii.sql.flags import FLAGS
from octopii.testing.cluster import LocalCluster

OFF = """case_sensitive_like count_changes empty_result_callbacks full_column_names ignore_check_constraints
    legacy_alter_table query_only read_uncommitted recursive_triggers reverse_unordered_selects writable_schema"""
ON = "automatic_index short_column_names trusted_schema"
WITHOUT_EFFECT = ("automatic_index", "read_uncommitted", "trusted_schema")
FORMS = ("PRAGMA {} = {}", "pragma main.{}('{}');", 'PRAGMA "main"."{}" /* why */ = "{}"')


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture
def db(cluster):
    """A locking connection."""
    with closing(sql.connect(cluster.client, transactions="locking")) as db:
        yield db


def observe(db, statements):
    return {each: (db.execute(each).description, db.execute(each).fetchall(), db.in_transaction) for each in statements}


def assert_as_on_a_file(db, statements):
    with closing(sqlite3.connect("")) as plain:
        assert observe(db, statements) == observe(plain, statements)


def test_a_setting_can_be_read_and_set_to_its_value(db):
    """Every spelling has the result that it has on a file."""
    values = dict.fromkeys(OFF.split(), "OFF 0 no False") | dict.fromkeys(ON.split(), "ON 1 yes True")
    statements = [form.format(name, value) for name in values for value in values[name].split() for form in FORMS]
    statements += ["PRAGMA encoding = 'UTF-8'", "PRAGMA encoding = utf8", "PRAGMA writable_schema = RESET"]
    statements += ["PRAGMA secure_delete = FAST", "PRAGMA hard_heap_limit = 0", "PRAGMA database_list"]
    assert_as_on_a_file(db, statements + [f"PRAGMA {name}" for name in (*values, "encoding", "secure_delete")])


def test_another_value_is_refused(db):
    """To ignore it would change the results of later statements, or leave data that the program wants erased."""
    values = dict.fromkeys([*OFF.split(), "secure_delete"], "ON") | dict.fromkeys(ON.split(), "OFF")
    for name in (*FLAGS, *WITHOUT_EFFECT):
        del values[name]
    for name, value in (values | {"encoding": "'UTF-16'", "hard_heap_limit": "1000000"}).items():
        with pytest.raises(sql.DatabaseError, match=f"PRAGMA {name} is refused"):
            db.execute(f"PRAGMA {name} = {value}")


def test_settings_that_tune_a_file_are_ignored(db):
    """Programs send them when they connect."""
    names = "auto_vacuum cell_size_check checkpoint_fullfsync fullfsync incremental_vacuum"
    assert_as_on_a_file(db, [form.format(name, 1) for name in names.split() for form in FORMS])
    assert db.execute("PRAGMA soft_heap_limit = 1000000").fetchall() == [(0,)]


@pytest.mark.parametrize("form", FORMS)
def test_settings_of_the_connection_have_every_spelling(db, form):
    """Names and values may be quoted, and the database may be named."""
    statements = [form.format("foreign_keys", "ON"), "PRAGMA main.foreign_keys", form.format("busy_timeout", 60_000)]
    assert_as_on_a_file(db, statements)


@pytest.mark.parametrize("name", [*WITHOUT_EFFECT, "legacy_file_format"])
def test_setting_that_a_program_can_do_without_takes_both_values(db, name):
    """Libraries send these when they connect."""
    assert_as_on_a_file(db, [f"PRAGMA {name} = ON", f"PRAGMA {name} = OFF"])


def test_pragmas_of_sqlite_can_all_be_read_but_one(db):
    """A new version of apsw may bring one that needs a decision. `data_version` compares two moments on one member."""
    with closing(apsw.Connection("")) as plain:
        names = plain.execute("PRAGMA pragma_list").get
    db.execute("PRAGMA user_version = 0")  # a write waits for the version of a new cluster
    refused = []
    for name in names:
        try:
            db.execute(f"PRAGMA {name}")
        except sql.NotSupportedError:
            refused.append(name)
    assert refused == ["data_version"]


def test_pragma_about_the_build_is_refused_in_a_transaction(db):
    """Members may differ in it, and the remedy works."""
    db.execute("BEGIN")
    with pytest.raises(sql.NotSupportedError, match="read it in autocommit mode"):
        db.execute("PRAGMA compile_options")
    db.rollback()
    assert ("ENABLE_FTS5",) in db.execute("PRAGMA compile_options").fetchall()


@pytest.mark.parametrize("transactions", ["locking", "optimistic", "sqlite3"])
def test_vacuum_succeeds_where_a_file_has_no_transaction(cluster, transactions):
    """Commands for maintenance end with it."""
    with closing(sql.connect(cluster.client, transactions=transactions)) as db:
        assert_as_on_a_file(db, ["VACUUM", "/* now */ vacuum main;", 'VACUUM "main"'])
        db.execute("SELECT 1")
        assert db.execute("VACUUM").fetchall() == []


@pytest.mark.parametrize("script", ["BEGIN; VACUUM", "VACUUM INTO 'copy'", "VACUUM main INTO 'copy'"])
def test_vacuum_is_refused_in_a_transaction_or_into_a_file(db, script):
    """A program must not believe that it has a copy."""
    with pytest.raises(sql.NotSupportedError, match="VACUUM is refused"):
        db.executescript(script)
