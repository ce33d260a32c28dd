"""Which scripts run ahead of a pre-copy, and whether the old program's writes then count as the same."""

import pytest

from octopii import command, sql
from octopii.machine_api.database import class_database_of
from octopii.machine_api.snapshot_options import RESTORE, NewScripts, RestoreOptions
from octopii.state_machine import SnapshotChunks
from octopii.testing import ManualClock

TABLES = """
    CREATE TABLE Item (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE archive (id, name);
    CREATE TABLE empty (id);
    CREATE TABLE exact (id INTEGER) STRICT;
    CREATE TABLE pair (one, two, PRIMARY KEY (one)) WITHOUT ROWID;
    CREATE TABLE ticket (id INTEGER PRIMARY KEY AUTOINCREMENT, holder UNIQUE);
    INSERT INTO ticket (holder) VALUES ('taken');
    CREATE TABLE dated (at DEFAULT CURRENT_DATE CHECK (length(at) = 10), until DEFAULT CURRENT_DATE);
    CREATE TABLE past (at CHECK ((at) < CURRENT_DATE));
    CREATE INDEX old ON archive (name);
    CREATE VIEW broken AS SELECT * FROM absent;
    INSERT INTO item VALUES (1, 'first');
    INSERT INTO archive VALUES (0, 'gone');
    INSERT INTO pair VALUES (1, 2);
"""
INDEX = "CREATE INDEX by_name ON item (name)"
COLUMN = "ALTER TABLE item ADD price DEFAULT 5"
BACKFILL = "UPDATE item SET name = upper(name)"
TAKEN_TICKET = "INSERT INTO ticket (holder) VALUES ('taken') ON CONFLICT DO NOTHING"
"""It changes no row, but uses up an id."""


def shop(*scripts):
    class Shop(sql.ReplicatedWithTables):
        schema = (TABLES, *scripts)

        @command
        def run(self, text: str) -> None:
            for statement in text.split(";"):
                self.db.execute(statement)

    machine = Shop()
    machine.use_clock(ManualClock())
    return machine


def restored(scripts, new_scripts):
    old, machine, options = shop(), shop(*scripts), RestoreOptions(new_scripts=new_scripts)
    with RESTORE.given(machine.clock.octopii_environment, options):
        machine.restore(memoryview(bytes(SnapshotChunks(old.snapshot()))))
    return machine, options


@pytest.mark.parametrize(
    ("scripts", "count"),
    [
        ([INDEX], 1),
        (['create unique index if not exists main."on" on [ITEM] (name) where id > 0; -- note'], 1),
        (["DROP INDEX old; CREATE INDEX new ON archive (name, id)"], 1),
        ([COLUMN], 0),
        ([COLUMN, "CREATE INDEX by_price ON item (price)"], 2),
        ([INDEX, COLUMN], 1),
        ([INDEX, BACKFILL, "CREATE INDEX later ON archive (id)"], 1),
        ([f"{INDEX}; {BACKFILL}"], 0),
        ([COLUMN, "CREATE TABLE new (id); CREATE INDEX by_id ON new (id)"], 0),
        (["CREATE TABLE new (id); CREATE VIEW names AS SELECT name FROM item; DROP VIEW broken", "", INDEX], 3),
        (["CREATE TABLE copy AS SELECT * FROM item", INDEX], 0),
        (["CREATE TRIGGER keep AFTER DELETE ON item BEGIN INSERT INTO empty VALUES (old.id); END", INDEX], 0),
        (["DROP VIEW broken; ALTER TABLE item RENAME id TO number", INDEX], 0),
        (["ALTER TABLE item ADD loud AS (upper(name))", INDEX], 0),
        (["ALTER TABLE main.item ADD COLUMN price CHECK (price > 0)"], 1),
        (["ALTER TABLE exact ADD note TEXT"], 1),
        ([f"BEGIN IMMEDIATE; {INDEX}; COMMIT"], 1),
        ([f"PRAGMA foreign_keys=OFF; BEGIN; {INDEX}; PRAGMA foreign_key_check; END; PRAGMA foreign_keys=ON"], 1),
        ([f"PRAGMA foreign_keys=OFF; ALTER TABLE item ADD ticket REFERENCES ticket; {INDEX}"], 1),
        ([f"PRAGMA foreign_keys=OFF; ALTER TABLE item ADD ticket REFERENCES ticket DEFAULT 1; {INDEX}"], 0),
        ([f"ALTER TABLE item ADD ticket REFERENCES ticket DEFAULT NULL; {INDEX}"], 1),
        (["ALTER TABLE dated ADD price CHECK (price > 0)"], 1),
        (["ALTER TABLE past ADD price CHECK (price > 0)"], 0),
        (["ALTER TABLE empty ADD since CHECK (since < CURRENT_TIMESTAMP)"], 0),
        (["ALTER TABLE empty ADD luck CHECK (luck < abs(random()))"], 0),
    ],
)
def test_scripts_run_ahead_up_to_the_last_slow_one_before_any_that_changes_rows(scripts, count):
    runs = restored(scripts, NewScripts.ALL)[1].script_runs
    assert [each.can_run_ahead for each in runs] == [number < count for number in range(len(scripts))]


def recording(machine):
    effects = machine.clock.octopii_environment.effects
    effects.sums, effects.commits, effects.transactions = {}, [], []
    return effects


def repeat(text, script):
    """Return a standby that has repeated a statement after a script, and whether it has found the same effect."""
    old = shop()
    recorded = recording(old)
    old.run(text)
    new, _ = restored([f"{script}; {INDEX}"], NewScripts.AHEAD)
    own = recording(new)
    class_database_of(new).repeat_transaction(recorded.transactions[0][1])
    return old, new, own.commits == recorded.commits


@pytest.mark.parametrize(
    ("text", "script"),
    [
        ("INSERT INTO item (name) VALUES ('a')", COLUMN),
        ("INSERT INTO item VALUES (2, 'a')", COLUMN),
        ("insert or replace into main.[item]as new values(2, 'into')", COLUMN),
        ("WITH new AS (SELECT 2, 'a') REPLACE INTO item SELECT * FROM new", COLUMN),
        ("INSERT INTO item DEFAULT VALUES", COLUMN),
        ("UPDATE item SET name = 'a' RETURNING *", COLUMN),
        ("DELETE FROM item WHERE id = 1", COLUMN),
        ("INSERT INTO archive SELECT * FROM item", f"{COLUMN}; ALTER TABLE archive ADD price DEFAULT 5"),
        ("UPDATE pair SET one = 3", "ALTER TABLE pair ADD three DEFAULT 3"),
        ("DELETE FROM pair WHERE one = 1", "ALTER TABLE pair ADD three DEFAULT 3"),
        ("INSERT INTO empty VALUES (1)", "ALTER TABLE empty ADD note"),
        ("INSERT INTO empty VALUES (1)", "ALTER TABLE empty ADD tries INTEGER NOT NULL DEFAULT '0'"),
        (TAKEN_TICKET, "CREATE TABLE new (id INTEGER PRIMARY KEY AUTOINCREMENT)"),
    ],
)
def test_write_after_a_new_column_gives_the_rows_of_the_other_order(text, script):
    old, new, is_same = repeat(text, script)
    assert is_same
    class_database_of(new).run_due_scripts()
    later = shop(*type(new).schema[1:])
    later.restore(memoryview(bytes(SnapshotChunks(old.snapshot()))))
    assert class_database_of(new).dump_rows() == class_database_of(later).dump_rows()


@pytest.mark.parametrize(
    ("text", "script"),
    [
        ("INSERT INTO archive SELECT * FROM item", f"{COLUMN}; ALTER TABLE archive ADD price DEFAULT 6"),
        ("INSERT INTO archive SELECT * FROM item", COLUMN),
        ("INSERT INTO item (name) VALUES ('first')", "CREATE UNIQUE INDEX one ON item (name)"),
        ("REPLACE INTO item (name) VALUES ('first')", "CREATE UNIQUE INDEX one ON item (name)"),
        ("INSERT INTO empty VALUES (1)", "ALTER TABLE empty ADD at DEFAULT CURRENT_TIME"),
        ("INSERT INTO empty VALUES (1)", "ALTER TABLE empty ADD note DEFAULT (NULL + 1)"),
        (f"{TAKEN_TICKET}; {BACKFILL}", "ALTER TABLE ticket ADD seat CHECK (id < 2)"),
    ],
)
def test_write_that_a_script_would_change_counts_as_different(text, script):
    assert not repeat(text, script)[2]


def test_new_columns_count_for_the_hash_again_after_the_due_scripts():
    """Otherwise this member would differ from one that has loaded a snapshot."""
    scripts = [f"{COLUMN}; {INDEX}", BACKFILL]
    followed, loaded = restored(scripts, NewScripts.AHEAD)[0], restored(scripts, NewScripts.ALL)[0]
    class_database_of(followed).run_due_scripts()
    assert class_database_of(followed).script_hashes() == class_database_of(loaded).script_hashes()
    effects = [recording(each) for each in (followed, loaded)]
    for each in followed, loaded:
        each.run("INSERT INTO item (name) VALUES ('a')")
    assert effects[0].commits == effects[1].commits
