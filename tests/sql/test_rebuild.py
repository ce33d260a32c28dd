"""A restore rebuilds the indexes that another SQLite or program has computed. A changed function makes them stale."""

import os
import re
from functools import cache

import apsw
import pytest

from octopii import sql
from octopii.machine_api.snapshot_options import MAY_CHANGE_CODE, RESTORE, Rebuild, RestoreOptions
from octopii.sql.engine import database, uniqueness
from octopii.sql.engine.rebuild import IndexRebuild
from octopii.sql.messages import Result
from octopii.state_machine import SnapshotChunks
from tests.sql.long_queries import numbers
from tests.sql.member import Member

OTHER_SQLITE = (3_051_003).to_bytes(4, "big")
TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT NOT NULL)"
UNIQUE = "CREATE UNIQUE INDEX once ON t (fold(name))"
DIFFERENT = "INSERT INTO t (id, name) VALUES (1, 'Ann'), (2, 'Bob')"
ALIKE = "INSERT INTO t (id, name) VALUES (1, 'Ann'), (2, 'Bob'), (3, 'ANN')"

SCHEMAS = {
    "expression": (TABLE, UNIQUE),
    "partial": (TABLE, "CREATE UNIQUE INDEX once ON t (name COLLATE NOCASE DESC) WHERE fold(name) != name -- note"),
    "several lines": (TABLE, "CREATE UNIQUE INDEX once -- note\n\tON t (fold(name)||'--  x')"),
    "virtual column": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, name, folded AS (fold(name)))",
        "CREATE UNIQUE INDEX once ON t (folded)",
    ),
    "constraint": ("CREATE TABLE t (id INTEGER PRIMARY KEY, name UNIQUE, folded AS (fold(name)) UNIQUE)",),
    "constraints without row ids": (
        """CREATE TABLE t (id, name, folded AS (fold(name)), other AS (fold(name) || 'x'),
        CONSTRAINT named UNIQUE (folded DESC) ON CONFLICT ABORT, UNIQUE (name), PRIMARY KEY (id DESC), UNIQUE (other)
        ) WITHOUT ROWID""",
    ),
    "constraint before a key": ("CREATE TABLE t (name, folded AS (fold(name)) UNIQUE, id INT PRIMARY KEY)",),
}
each_schema = pytest.mark.parametrize("schema", SCHEMAS.values(), ids=SCHEMAS)


@cache
def folding(fold):
    class Names(sql.SqliteStateMachine):
        sql_functions = [sql.Function("fold", fold, arguments=1)]

    return Names


def snapshot_of(state_machine):
    return bytearray(b"".join(SnapshotChunks(state_machine.snapshot())))


def written(*statements, by=OTHER_SQLITE):
    """Return a snapshot from a time at which `fold` changed nothing."""
    snapshot = snapshot_of(Member(*statements, cls=folding(str)).state_machine)
    snapshot[96:100] = by or snapshot[96:100]
    return snapshot


def restored(snapshot, fold=str.lower, **options):
    member = Member(cls=folding(fold))
    with RESTORE.given(member.environment, RestoreOptions(**options)):
        member.state_machine.restore(memoryview(snapshot))
    return member


def is_sound(member):
    return member.execute("PRAGMA integrity_check").rows == [("ok",)]


@pytest.fixture
def rebuilt(monkeypatch):
    """The names of the indexes that are rebuilt."""
    names, reindex = [], IndexRebuild._reindex

    def noting(self, connection, name):
        names.append(name)
        reindex(self, connection, name)

    monkeypatch.setattr(IndexRebuild, "_reindex", noting)
    return names


@each_schema
def test_index_of_another_sqlite_is_rebuilt(schema):
    member = restored(written(*schema, DIFFERENT), is_before_switch=True)
    assert is_sound(member)
    assert member.execute("INSERT INTO t (id, name) VALUES (3, 'ANN')").code == apsw.SQLITE_CONSTRAINT_UNIQUE


@each_schema
def test_index_with_a_function_of_another_program_is_rebuilt(schema):
    assert is_sound(restored(written(*schema, DIFFERENT, by=None), rebuild=Rebuild.FOR_OTHER_PROGRAM))


MANY_KINDS = (
    "CREATE TABLE log (name UNIQUE, stored AS (fold(name)) STORED)",
    "CREATE INDEX plain ON log (name, stored)",
    "CREATE INDEX built_in ON log (lower(name)) WHERE name != 'fold(name)'",
    "CREATE INDEX own ON log (FOLD(name))",
    "CREATE INDEX pattern ON log (name) WHERE name REGEXP 'a'",
    "CREATE VIRTUAL TABLE search USING fts5 (name)",
)


@pytest.mark.parametrize(
    ("by", "rebuild", "expected"),
    [
        (None, Rebuild.FOR_OTHER_SQLITE, []),
        (None, Rebuild.FOR_OTHER_PROGRAM, ["own"]),
        (OTHER_SQLITE, Rebuild.FOR_OTHER_SQLITE, ["built_in", "own", "pattern"]),
        (OTHER_SQLITE, Rebuild.NOTHING, []),
    ],
)
def test_no_other_index_is_rebuilt(rebuilt, by, rebuild, expected):
    restored(written(*MANY_KINDS, by=by), rebuild=rebuild)
    assert rebuilt == expected


def test_index_that_has_to_stay_is_named(caplog):
    restored(written(TABLE, UNIQUE), rebuild=Rebuild.NOTHING)
    assert re.search("index 'once'.*run REINDEX", caplog.text)


@pytest.mark.parametrize("is_in_place", [False, True])
def test_every_snapshot_names_the_sqlite_that_takes_it(rebuilt, is_in_place):
    """Otherwise a member that restarts would rebuild an index that the others have kept."""
    member = restored(written(TABLE, UNIQUE, DIFFERENT), rebuild=Rebuild.NOTHING)
    with MAY_CHANGE_CODE.given(member.environment, is_in_place):
        restored(snapshot_of(member.state_machine))
    assert not rebuilt


def test_rebuild_has_no_limit_of_steps(monkeypatch):
    snapshot = written(TABLE, UNIQUE, f"INSERT INTO t SELECT n, 'A' || n FROM {numbers(3000)}")
    monkeypatch.setattr(database, "MAX_STEPS", 1)
    member = restored(snapshot, is_before_switch=True)
    assert member.execute("SELECT id FROM t WHERE fold(name) = 'a7'").rows == [(7,)]


def test_node_can_name_and_stop_a_rebuild():
    snapshot = written(TABLE, UNIQUE, f"INSERT INTO t SELECT n, 'A' || n FROM {numbers(3000)}")
    member = Member(cls=folding(str.lower))
    scripts = member.environment.scripts
    member.environment.on_snapshot_step = lambda: scripts.running and scripts.running.stop()
    with pytest.raises(OSError, match="stopped during the rebuild of the index 'once'"):
        member.state_machine.restore(memoryview(snapshot))
    assert scripts.running is None


# --- failures ---------------------------------------------------------------------------------------------------------


@each_schema
def test_equal_keys_stop_a_deploy_which_names_the_rows(schema):
    with pytest.raises(ValueError, match=r"cannot be rebuilt.*rows of 't'.* with id (1 and 3|3 and 1)\. "):
        restored(written(*schema, ALIKE), is_before_switch=True)


def test_message_names_only_the_first_rows(monkeypatch):
    monkeypatch.setattr(uniqueness, "MAX_NAMED_GROUPS", 2)
    monkeypatch.setattr(uniqueness, "MAX_GROUP_CHARACTERS", 7)
    rows = f"INSERT INTO t SELECT (n % 3) || '-' || n FROM {numbers(100)}"
    with pytest.raises(ValueError, match=r"with rowid 3 and 6; 1 and 4\. "):
        restored(written("CREATE TABLE t (name)", UNIQUE, rows), lambda name: name[0], is_before_switch=True)


def test_stopped_deploy_leaves_the_earlier_state_and_no_file():
    member = Member(TABLE, cls=folding(str.lower))
    files = os.listdir(member.state_machine.scratch_dir)
    with (
        RESTORE.given(member.environment, RestoreOptions(is_before_switch=True)),
        pytest.raises(ValueError, match="'t'"),
    ):
        member.state_machine.restore(memoryview(written(TABLE, UNIQUE, ALIKE)))
    assert os.listdir(member.state_machine.scratch_dir) == files
    assert member.read("SELECT * FROM t").rows == []


@each_schema
def test_other_restore_opens_equal_keys_and_its_remedy_works(schema, caplog):
    warnings = {}
    member = restored(written(*schema, ALIKE), index_warnings=warnings)
    assert is_sound(member)
    assert re.search("rebuilt without UNIQUE: rows of 't' have equal keys", caplog.text)
    assert member.execute("DELETE FROM t WHERE id = 3").row_count == 1
    (text,) = warnings.values()
    for line in text.splitlines():
        assert warnings
        assert isinstance(member.execute(*line.partition("as a script: ")[2].split("; ")), Result)
    assert not warnings
    assert member.execute("INSERT INTO t (id, name) VALUES (3, 'ANN')").code == apsw.SQLITE_CONSTRAINT_UNIQUE
    assert is_sound(restored(snapshot_of(member.state_machine), index_warnings=warnings))
    assert not warnings


def test_warning_ends_when_another_restore_replaces_the_file():
    warnings = {}
    member = restored(written(TABLE, UNIQUE, ALIKE), index_warnings=warnings)
    assert warnings
    member.state_machine.restore(memoryview(written(TABLE, UNIQUE)))
    assert not warnings


def test_other_constraints_of_the_table_stay():
    member = restored(written(*SCHEMAS["constraint"], ALIKE))
    assert member.execute("INSERT INTO t (id, name) VALUES (4, 'Bob')").code == apsw.SQLITE_CONSTRAINT_UNIQUE


def test_other_constraints_stay_sound_beside_a_descending_key():
    """Only the primary key orders the entries for NULL."""
    table = "CREATE TABLE t (id, name, folded AS (fold(name)) UNIQUE, code UNIQUE, PRIMARY KEY (id DESC)) WITHOUT ROWID"
    assert is_sound(restored(written(table, ALIKE)))


def test_index_that_is_not_unique_any_more_is_named_at_each_start_and_stops_no_deploy():
    snapshot = snapshot_of(restored(written(TABLE, UNIQUE, ALIKE)).state_machine)
    warnings = {}
    restored(snapshot, is_before_switch=True, rebuild=Rebuild.FOR_OTHER_PROGRAM, index_warnings=warnings)
    (text,) = warnings.values()
    assert "the index 'once' accepts duplicates" in text


def test_function_that_fails_for_a_row_stops_only_a_deploy(caplog):
    snapshot = written(TABLE, UNIQUE, DIFFERENT)
    with pytest.raises(ValueError, match=r"'once' cannot be rebuilt.*fold\(\) raised ValueError"):
        restored(snapshot, int, is_before_switch=True)
    member = restored(snapshot, int)
    assert re.search("'once' cannot be rebuilt.*Drop it", caplog.text)
    assert member.execute("DROP INDEX once", "DELETE FROM t WHERE id = 1").row_count == 1


def test_fault_of_the_host_is_no_reason_to_keep_an_index():
    with pytest.raises(OSError, match="failed on this host"):
        restored(written(TABLE, UNIQUE, DIFFERENT), os.stat)


# --- a class with tables ----------------------------------------------------------------------------------------------


def people(fold, *scripts):
    class People(sql.ReplicatedWithTables):
        schema = (TABLE, UNIQUE, *scripts)
        sql_functions = [sql.Function("fold", fold, arguments=1)]

    return People()


def deploy(rows, *scripts):
    earlier, later = people(str), people(str.lower, *scripts)
    earlier.db.execute(rows)
    options = RestoreOptions(is_before_switch=True, rebuild=Rebuild.FOR_OTHER_PROGRAM)
    with RESTORE.given(later.clock.octopii_environment, options):
        later.restore(memoryview(snapshot_of(earlier)))
    return later


def test_new_script_finds_the_rows_through_the_rebuilt_index():
    later = deploy(DIFFERENT, "DELETE FROM t WHERE fold(name) = 'ann'")
    assert later.db.execute("SELECT name FROM t").fetchall() == [("Bob",)]


@pytest.mark.parametrize("scripts", [(), ("DELETE FROM t WHERE id = 2",)])
def test_equal_keys_stop_the_deploy_of_a_class(scripts):
    with pytest.raises(ValueError, match="'once' cannot be rebuilt"):
        deploy(ALIKE, *scripts)


def test_new_script_can_delete_the_duplicates(caplog):
    later = deploy(ALIKE, "DELETE FROM t WHERE id = 3")
    with pytest.raises(sql.IntegrityError):
        later.db.execute("INSERT INTO t VALUES (3, 'ANN')")
    assert not caplog.text


def test_new_script_can_drop_the_index():
    assert deploy(ALIKE, "DROP INDEX once").db.execute("SELECT count(*) FROM t").fetchone() == (3,)
