"""Scripts run as people and tools write them: with a transaction, with pragmas, or as a dump."""

import sqlite3
from contextlib import closing

import pytest

from octopii.environment.scripts import ScriptError
from tests.sql.tables.scripted import scripted

FAMILY = """CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, name);
CREATE TABLE child (parent REFERENCES parent ON DELETE CASCADE);
INSERT INTO parent VALUES (1, 'ann'), (2, 9e999), (3, 'gone');
INSERT INTO child VALUES (1);
DELETE FROM parent WHERE id = 3;
"""


@pytest.fixture
def db(tmp_path):
    with scripted(tmp_path) as db:
        yield db


@pytest.mark.parametrize(
    "frame",
    [
        "BEGIN; {} COMMIT",
        "\ufeffbegin immediate transaction;\r\n{}\r\n-- done\r\nEND TRANSACTION;\r\n",
        "PRAGMA foreign_keys = ON; PRAGMA journal_mode=WAL; PRAGMA encoding = 'UTF-8'; BEGIN; {} COMMIT; VACUUM",
        "PRAGMA busy_timeout=5000; PRAGMA main.synchronous(NORMAL); PRAGMA auto_vacuum=FULL; {}",
        "BEGIN; SAVEPOINT a; DELETE FROM child; ROLLBACK TO a; {} COMMIT",
    ],
)
def test_frame_changes_nothing(db, frame):
    db.run(FAMILY)
    db.run(frame.format("DELETE FROM parent WHERE id = 1;"))
    assert db.rows("SELECT id FROM parent UNION ALL SELECT * FROM child") == [(2,)]


@pytest.mark.parametrize(
    "frame", ["BEGIN; {}", "{} COMMIT", "BEGIN; {} ROLLBACK", "BEGIN; COMMIT; BEGIN; {} COMMIT", "COMMIT; {} BEGIN"]
)
def test_other_transactions_are_refused(db, frame):
    with pytest.raises(ScriptError, match="keep one BEGIN and one COMMIT, or neither"):
        db.run(frame.format("CREATE TABLE x (a);"))


def test_begin_without_its_semicolon_swallows_no_statement(db):
    with pytest.raises(ScriptError):
        db.run("BEGIN\nCREATE TABLE x (a); COMMIT")


def test_pragma_that_clients_cannot_set_is_refused(db):
    with pytest.raises(ScriptError, match="PRAGMA ignore_check_constraints is refused"):
        db.run("PRAGMA ignore_check_constraints=ON")


def test_foreign_keys_are_off_until_the_script_ends(db):
    db.run(FAMILY)
    db.run("PRAGMA foreign_keys=OFF; DELETE FROM parent WHERE id = 1; INSERT INTO parent VALUES (1, 'bob')")
    assert db.rows("SELECT * FROM child") == [(1,)]
    db.run("DELETE FROM parent WHERE id = 1")
    assert db.rows("SELECT * FROM child") == []


@pytest.mark.parametrize(
    ("flag", "probe"),
    [
        ("legacy_alter_table", "SELECT * FROM pragma_legacy_alter_table"),
        ("recursive_triggers", "SELECT * FROM pragma_recursive_triggers"),
        ("case_sensitive_like", "SELECT 'a' NOT LIKE 'A'"),
    ],
)
def test_flag_ends_with_its_script(db, flag, probe):
    db.run(f"PRAGMA {flag}=ON; CREATE TABLE seen AS {probe}")
    db.run(f"INSERT INTO seen {probe}")
    assert db.rows("SELECT * FROM seen") == [(1,), (0,)]


def test_twelve_steps_of_the_manual_of_sqlite(db):
    """They drop a view only after the rename."""
    trigger = "CREATE TRIGGER touch AFTER UPDATE ON parent BEGIN SELECT 1; END;"
    db.run(f"{FAMILY} CREATE VIEW names AS SELECT name FROM parent; CREATE VIEW ids AS SELECT id FROM parent")
    db.run(f"""
        PRAGMA foreign_keys=OFF;
        BEGIN TRANSACTION;
        SELECT type, sql FROM sqlite_schema WHERE tbl_name='parent';
        CREATE TABLE new_parent (id INTEGER PRIMARY KEY AUTOINCREMENT, title NOT NULL);
        INSERT INTO new_parent SELECT id, name FROM parent;
        DROP TABLE parent;
        ALTER TABLE new_parent RENAME TO parent;
        CREATE INDEX by_title ON parent (title); {trigger}
        DROP VIEW names; CREATE VIEW names AS SELECT title FROM parent;
        PRAGMA foreign_key_check;
        COMMIT;
        PRAGMA foreign_keys=ON;""")
    assert db.rows("SELECT * FROM child, ids, names WHERE id = parent AND title = 'ann'") == [(1, 1, "ann")]


SEARCH = "CREATE VIRTUAL TABLE search USING fts5(body); INSERT INTO search (rowid, body) VALUES (7, 'fox');"

SHELL_DUMP = """/* WARNING: Script requires that SQLITE_DBCONFIG_DEFENSIVE be disabled */
PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE child (parent REFERENCES parent ON DELETE CASCADE);
INSERT INTO child VALUES(1);
CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, name);
INSERT INTO parent VALUES(1,'ann');
INSERT INTO parent VALUES(2,Inf);
PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','search','search',0,\
'CREATE VIRTUAL TABLE search USING fts5(body)');
CREATE TABLE IF NOT EXISTS 'search_data'(id INTEGER PRIMARY KEY, block BLOB);
INSERT INTO search_data VALUES(1,X'0101');
INSERT INTO search_data VALUES(10,X'000000000101010001010101');
INSERT INTO search_data VALUES(137438953473,X'0000000c0430666f7807020204');
CREATE TABLE IF NOT EXISTS 'search_idx'(segid, term, pgno, PRIMARY KEY(segid, term)) WITHOUT ROWID;
INSERT INTO search_idx VALUES(1,X'',2);
CREATE TABLE IF NOT EXISTS 'search_content'(id INTEGER PRIMARY KEY, c0);
INSERT INTO search_content VALUES(7,'fox');
CREATE TABLE IF NOT EXISTS 'search_docsize'(id INTEGER PRIMARY KEY, sz BLOB);
INSERT INTO search_docsize VALUES(7,X'01');
CREATE TABLE IF NOT EXISTS 'search_config'(k PRIMARY KEY, v) WITHOUT ROWID;
INSERT INTO search_config VALUES('version',4);
ANALYZE sqlite_schema;
INSERT INTO sqlite_stat1 VALUES('parent',NULL,'2');
CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);
DELETE FROM sqlite_sequence;
INSERT INTO sqlite_sequence VALUES('parent',3);
PRAGMA writable_schema=OFF;
COMMIT;
"""


def python_dump():
    """It has the tables in the order of their names, and does not turn foreign keys off."""
    with closing(sqlite3.connect(":memory:")) as source:
        source.executescript(f"{FAMILY} ANALYZE")
        return "\n".join(source.iterdump())


@pytest.mark.parametrize(
    "dump", [SHELL_DUMP, "\ufeff" + SHELL_DUMP.replace("\n", "\r\n"), python_dump()], ids=["shell", "Windows", "Python"]
)
def test_dump_brings_rows_counters_and_statistics(db, dump):
    db.run("CREATE TABLE earlier (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO earlier VALUES (9)")
    db.run(dump, None)
    assert db.rows("SELECT * FROM child, parent") == [(1, 1, "ann"), (1, 2, float("inf"))]
    assert db.rows("SELECT * FROM sqlite_sequence") == [("earlier", 9), ("parent", 3)]
    assert db.value("SELECT stat FROM sqlite_stat1 WHERE tbl = 'parent'") == "2"


def test_dump_brings_its_full_text_index(db):
    db.run(SHELL_DUMP, None)
    assert db.rows("SELECT rowid FROM search('fox')") == [(7,)]


def test_dump_with_an_orphan_is_refused(db):
    with pytest.raises(ScriptError, match="a row of 'child' would refer to a missing row"):
        db.run(python_dump().replace('"child" VALUES(1)', '"child" VALUES(5)'))


def test_dump_that_creates_a_virtual_table_twice_names_the_remedy(db):
    with pytest.raises(ScriptError, match=r"make a new one with sqlite3's \.dump"):
        db.run(f"BEGIN; {SEARCH} CREATE TABLE 'search_config'(k PRIMARY KEY, v) WITHOUT ROWID; COMMIT")


def test_script_that_is_no_dump_keeps_its_own_analyze(db):
    """Release 1.8 has accepted it, and then gathered no statistics."""
    db.run(f"{FAMILY} ANALYZE sqlite_schema")
    assert db.rows("SELECT * FROM sqlite_stat1") == []
