"""Which statements could start an ON DELETE or ON UPDATE action. SQLite itself shows that each of them does."""

import apsw
import pytest

from octopii.sql.client.key_actions import DESCRIBE_ACTIONS, KeyActions

SCHEMA = """
CREATE TABLE Parent (id INTEGER PRIMARY KEY, code UNIQUE, note NOT NULL ON CONFLICT REPLACE DEFAULT '');
CREATE TABLE by_id (parent REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE);
CREATE TABLE by_code (code REFERENCES parent (Code) ON UPDATE SET NULL);
CREATE TABLE tag (id INTEGER PRIMARY KEY, name UNIQUE ON CONFLICT REPLACE);
CREATE TABLE tagged (tag REFERENCES tag ON DELETE SET NULL);
CREATE TABLE word (text, key AS (lower(text)) UNIQUE);
CREATE TABLE usage (word REFERENCES word (key) ON UPDATE CASCADE);
CREATE TABLE inbox (id);
CREATE TRIGGER store AFTER INSERT ON inbox BEGIN
    INSERT OR REPLACE INTO tally VALUES (1); INSERT INTO parent (id) VALUES (new.id);
END;
CREATE TRIGGER "delete" AFTER UPDATE OF id ON inbox BEGIN SELECT 1; UPDATE parent SET id = 9 WHERE id = 1; END;
CREATE TABLE tally (n UNIQUE);
CREATE TABLE log (n);
CREATE TRIGGER purge AFTER DELETE ON log BEGIN DELETE FROM log; DELETE FROM [parent]; END;

INSERT INTO parent VALUES (1, 'a', ''), (2, 'b', '');
INSERT INTO tag VALUES (1, 'a'), (2, 'b');
INSERT INTO word VALUES ('A');
INSERT INTO inbox VALUES (3);
INSERT INTO log VALUES (1);
INSERT INTO by_id VALUES (1); INSERT INTO by_code VALUES ('a'); INSERT INTO tagged VALUES (1);
INSERT INTO usage VALUES ('a');
"""
CHILDREN = (
    "SELECT * FROM by_id UNION ALL SELECT * FROM by_code UNION ALL SELECT * FROM tagged UNION ALL SELECT * FROM usage"
)

WITH_ACTION = [
    "DELETE FROM main.parent WHERE id = 1",
    "DELETE FROM \vparent",
    "REPLACE INTO parent VALUES (1, 'a', '')",
    "insert or replace into \"PARENT\" values (1, 'a', '')",
    "WITH new AS (SELECT 1, 'a', '') REPLACE INTO parent SELECT * FROM new",
    "UPDATE parent SET id = 7 WHERE id = 1",
    "UPDATE main.parent SET note = max(1, 2), `CODE` = 'z' WHERE id = 1",
    "UPDATE OR IGNORE main.parent SET rowid = 7 WHERE id = 1",
    "UPDATE parent SET (note, id) = ('', 7) WHERE id = 1",
    "UPDATE parent SET /* first */ id == 7 WHERE id = 1",
    "INSERT INTO parent VALUES (1, 'a', '') ON CONFLICT DO UPDATE SET code = 'z'",
    "INSERT INTO tag VALUES (3, 'a')",
    "UPDATE tag SET name = 'a' WHERE id = 2",
    "UPDATE OR REPLACE tag SET id = 1 WHERE id = 2",
    "UPDATE word SET text = 'B'",
    "INSERT OR REPLACE INTO inbox VALUES (1)",
    "UPDATE inbox SET id = 4",
    "DELETE FROM log",
]

WITHOUT_ACTION = [
    "INSERT INTO parent VALUES (7, 'z', replace('a', 'a', 'b'))",
    "INSERT OR IGNORE INTO parent VALUES (1, 'a', '')",
    "INSERT INTO parent VALUES (1, 'a', '') ON CONFLICT (id) DO UPDATE SET note = excluded.id",
    "UPDATE parent SET note = id WHERE id = 1 AND code = 'a' RETURNING note, id",
    "UPDATE parent SET note = iif(1, id = 1, (2))",
    "UPDATE parent SET note = 'DELETE FROM parent'",
    "INSERT INTO inbox VALUES (7)",
    "INSERT INTO log VALUES (7)",
    "DELETE FROM inbox",
]


@pytest.fixture
def db():
    connection = apsw.Connection(":memory:")
    connection.execute(SCHEMA)
    connection.execute("PRAGMA foreign_keys=ON")
    yield connection
    connection.close()


@pytest.mark.parametrize("statement", WITH_ACTION + WITHOUT_ACTION)
def test_an_action_is_found_exactly_if_sqlite_changes_a_child(db, statement):
    found = KeyActions(db.execute(DESCRIBE_ACTIONS).fetchall()).find(statement)
    before = db.execute(CHILDREN).fetchall()
    db.execute("BEGIN; PRAGMA defer_foreign_keys=ON")
    db.execute(statement).fetchall()
    assert (found is not None) == (db.execute(CHILDREN).fetchall() != before) == (statement in WITH_ACTION)


@pytest.mark.parametrize("statement", ["DELETE FROM", "UPDATE", "UPDATE OR", "INSERT INTO", "UPDATE parent SET"])
def test_an_incomplete_statement_is_left_to_sqlite(db, statement):
    assert KeyActions(db.execute(DESCRIBE_ACTIONS).fetchall()).find(statement) is None
