"""Each script of a schema runs once, wholly, and alike on all members."""

import sqlite3

import pytest

from octopii import sql
from octopii.program.code_hash import code_hash
from octopii.sql import pages
from octopii.sql.engine.database import MAX_VALUE_BYTES
from octopii.sql.messages import Execute, Failure, Statement, decode_reply, encode
from octopii.state_machine import ClockDriver
from octopii.testing import ManualClock, migrate_state
from octopii.version import CLUSTER_VERSION
from tests.sql.tables.ledger import Ledger, filled, saved, variant

(FIRST,) = Ledger.schema


def test_new_script_runs_once():
    """A later restore finds it in `octopii_schema`."""
    cls = variant("UPDATE entry SET id = id + 10")
    once = migrate_state(cls(), filled(1))
    assert migrate_state(cls(), once).keys() == [11]


def test_failing_script_refuses_the_first_instance():
    """So `octopii check` and the start of a node fail."""
    with pytest.raises(TypeError, match=r"Ledger\.schema\[1\] fails: .*syntax.*CREAT TABLE x"):
        variant("CREAT TABLE x (a)")()


def test_script_that_fails_on_the_rows_changes_nothing():
    """The object keeps its earlier tables and fields."""
    ledger = variant("CREATE TABLE x (a); CREATE UNIQUE INDEX one ON entry (id > 0)")()
    ledger.add(7)
    with pytest.raises(ValueError, match=r"schema\[1\] fails: UNIQUE"):
        migrate_state(ledger, filled(1, 2))
    assert ledger.keys() == list(ledger.notes) == [7]


@pytest.mark.parametrize(
    "schema",
    [(), (FIRST.replace("value", "amount"),), ("CREATE TABLE x (a)", FIRST)],
    ids=["removed", "edited", "moved"],
)
def test_changed_script_is_refused(schema):
    """The message quotes the script that has run."""
    with pytest.raises(ValueError, match=r"schema\[0\] is missing, or is not the script.*CREATE TABLE entry"):
        migrate_state(variant(earlier=schema)(), filled(1))


@pytest.mark.parametrize(
    "script", [f"-- books\n{' '.join(FIRST.split())}", "\ufeff" + FIRST.replace("\n", "\r\n"), FIRST.removesuffix(";")]
)
def test_comments_line_ends_and_the_last_semicolon_are_no_change(script):
    """An editor may have saved the file of a script differently."""
    cls = variant(earlier=[script])
    assert cls().keys() == []
    assert migrate_state(cls(), filled(1)).keys() == [1]


def test_script_can_create_what_reads_the_clock_later():
    """It can also use the class's functions."""
    ledger = variant(
        """CREATE TABLE log (noise DEFAULT (random()), day DEFAULT (date()), doubled);
        CREATE TRIGGER logs AFTER INSERT ON entry BEGIN INSERT INTO log (doubled) VALUES (twice(new.id)); END;
        CREATE INDEX by_twice ON entry (twice(id));""",
        sql_functions=[sql.Function("twice", lambda number: 2 * number)],
    )()
    ledger.add(4)
    assert ledger.select("SELECT day, doubled FROM log") == "[('1970-01-01', 8)]"


@pytest.mark.parametrize("module", ["fts3", "FTS4", '"fts4"'])
def test_old_full_text_is_refused(module):
    """It loses hits of common words."""
    with pytest.raises(TypeError, match="use FTS5"):
        variant(f"CREATE VIRTUAL TABLE words USING /**/ {module}(body)")()


def with_child():
    ledger = filled(1)
    ledger.db.execute("INSERT INTO child VALUES (1)")
    return ledger


def test_delete_in_a_script_cascades():
    """It does what the same statement does in a command."""
    ledger = migrate_state(variant("DELETE FROM entry WHERE id = 1")(), with_child())
    assert ledger.select("SELECT * FROM child") == "[]"


REBUILD = """CREATE TABLE new_entry (id INTEGER PRIMARY KEY, value NOT NULL);
INSERT INTO new_entry SELECT * FROM entry;
DROP TABLE entry;
ALTER TABLE new_entry RENAME TO entry;"""


def test_script_that_replaces_a_table_keeps_the_rows_that_refer_to_it():
    """Foreign keys are enforced again afterwards."""
    ledger = migrate_state(variant(REBUILD)(), with_child())
    assert ledger.select("SELECT * FROM child") == "[(1,)]"
    with pytest.raises(sqlite3.IntegrityError):
        ledger.db.execute("INSERT INTO child VALUES (2)")


@pytest.mark.parametrize(
    "script",
    [
        f"DELETE FROM entry; {REBUILD}",
        REBUILD.replace("FROM entry", "FROM entry WHERE id > 1"),
        "UPDATE entry SET id = 2; DROP TABLE later;",
    ],
)
def test_script_that_drops_a_table_cannot_leave_an_orphan(script):
    """As the message says, it passes if it also deletes that row."""
    with pytest.raises(ValueError, match="a row of 'child' would refer to a missing row of 'entry'"):
        migrate_state(variant(script)(), with_child())
    assert migrate_state(variant(f"{script} DELETE FROM child")(), with_child()).select("SELECT * FROM child") == "[]"


def test_script_that_renames_the_original_before_dropping_it_is_refused():
    """The foreign keys of other tables follow the new name, so each later insert into them would fail."""
    script = "ALTER TABLE entry RENAME TO old; CREATE TABLE entry (id INTEGER PRIMARY KEY, value); DROP TABLE old"
    with pytest.raises(TypeError, match=r"'child' would refer to 'old'.*rename the copy"):
        variant(script)()


@pytest.mark.parametrize(
    "script",
    [
        "DELETE FROM octopii_schema",
        "UPDATE 'OCTOPII_SCHEMA' SET script = ''",
        "INSERT INTO main.[octopii_schema] VALUES (7, '', 0)",
        "CREATE TABLE copy AS SELECT script FROM octopii_schema",
        "DROP TABLE 'octopii_schema'",
        "ALTER TABLE 'octopii_schema' RENAME TO mine",
        "ALTER TABLE octopii_schema ADD note",
        "CREATE TABLE IF NOT EXISTS octopii_schema (a)",
        "CREATE UNIQUE INDEX one ON octopii_schema (rows_hash)",
        "CREATE TRIGGER skip BEFORE INSERT ON octopii_schema BEGIN SELECT raise(IGNORE); END",
        "CREATE TRIGGER t AFTER INSERT ON entry BEGIN DELETE FROM octopii_schema; END; INSERT INTO entry VALUES (1, 1)",
    ],
)
def test_script_cannot_touch_the_list_of_scripts(script):
    """The program could not restore its own snapshot."""
    with pytest.raises(TypeError, match="belongs to Octopii"):
        variant(script)()


@pytest.mark.parametrize("value", ["'octopii_schema'", "'USING fts4'", "(SELECT 'using' 'fts4')", "1 /* USING fts3 */"])
def test_text_may_look_like_what_is_refused(value):
    assert variant(f"INSERT INTO entry VALUES (1, {value}); ANALYZE; REINDEX")().keys() == [1]


def test_text_or_comment_that_looks_like_a_drop_leaves_foreign_keys_on():
    script = "-- DROP TABLE entry\nDELETE FROM entry WHERE value != 'DROP TABLE'"
    assert migrate_state(variant(script)(), with_child()).select("SELECT * FROM child") == "[]"


def test_scripts_together_may_exceed_the_limit_of_a_result(monkeypatch):
    """The program could not restore its own snapshot."""
    cls = variant(*["SELECT 1 --" + "-" * 600] * 2)
    monkeypatch.setattr(pages, "MAX_RESULT_BYTES", 1000)
    assert migrate_state(cls(), cls()).keys() == []


def test_script_that_is_too_long_to_record_names_the_remedy():
    with pytest.raises(TypeError, match=r"MAX_VALUE_BYTES.*\.import"):
        variant("--" + "-" * MAX_VALUE_BYTES)()


def test_client_can_analyze():
    """That creates a table of SQLite's own."""
    reply = decode_reply(filled(1).apply(encode(Execute([Statement("ANALYZE"), Statement("REINDEX")]))))
    assert not isinstance(reply, Failure)


def test_scripts_give_the_same_file_before_and_after_the_first_activation():
    """One member of a new cluster may run them early, for a query."""
    cls = variant("INSERT INTO entry VALUES (1, sin(1)); CREATE VIRTUAL TABLE words USING fts5(body)")
    snapshots = []
    for first_version in (1, CLUSTER_VERSION):
        ledger = cls()
        ledger.use_clock(ManualClock())
        driver = ClockDriver(ledger)
        driver.set_cluster_version(first_version, None)
        ledger.query(Ledger.keys.encode())
        driver.set_cluster_version(CLUSTER_VERSION, None)
        ledger.apply(Ledger.add.encode(2))
        snapshots.append(saved(ledger))
    assert snapshots[0] == snapshots[1]


def test_scripts_are_a_part_of_the_program():
    """They may come from files, which the hash of the code does not read."""
    assert code_hash(variant()()) == code_hash(variant()()) != code_hash(variant("CREATE TABLE x (a)")())


@pytest.mark.parametrize("schema", ["CREATE TABLE x (a)", {"CREATE TABLE x (a)"}, (b"CREATE TABLE x (a)",), None])
def test_schema_has_to_be_a_sequence_of_texts(schema):
    """A missing comma is the usual cause."""
    with pytest.raises(TypeError, match="tuple of scripts"):
        variant(schema=schema)


@pytest.mark.parametrize(
    ("text", "parameters"),
    [
        ("CREATE TABLE x (a)", []),
        ("/* */ drop table entry", []),
        (" \vDROP TABLE child", []),
        ("CREATE VIRTUAL TABLE words USING fts5(body)", []),
        ("CREATE VIEW ids AS SELECT id FROM entry", []),
        ("CREATE TRIGGER idle AFTER INSERT ON entry BEGIN SELECT 1; END", []),
        (";CREATE INDEX by_value ON entry (value)", []),
        ("ALTER TABLE entry RENAME value TO amount", []),
        ("DELETE FROM octopii_schema", []),
        ("UPDATE OCTOPII_SCHEMA SET script = ''", []),
        ("INSERT INTO octopii_schema VALUES (?, ?, ?)", [9, "the statement that records a script", 0]),
    ],
)
def test_client_cannot_change_the_schema(text, parameters):
    """The last script changes only rows, so its connection could still have its statements cached."""
    ledger = variant("INSERT INTO entry VALUES (1, 1)")()
    reply = decode_reply(ledger.apply(encode(Execute([Statement(text, [parameters])]))))
    assert isinstance(reply, Failure)
    assert "Ledger" in reply.message
