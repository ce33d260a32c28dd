"""The time and the random numbers of a script, its counters, its foreign keys, and its steps."""

import pytest

from octopii import sql
from octopii.environment.scripts import ScriptError
from octopii.sql.engine import database, script_steps
from tests.sql.tables.scripted import MOMENT, scripted


@pytest.fixture
def calls():
    return []


@pytest.fixture
def db(tmp_path, calls):
    time = sql.Function("t", lambda context: context.now(), arguments=0, takes_context=True)
    called = sql.Function("called", lambda: calls.append(1), arguments=0)
    with scripted(tmp_path, [time, called]) as db:
        yield db


# --- the moment -------------------------------------------------------------------------------------------------------

NOTES = """CREATE TABLE note (text, created DEFAULT CURRENT_DATE, updated); INSERT INTO note VALUES ('a', '', '');
    CREATE TRIGGER touch AFTER UPDATE OF text ON note BEGIN UPDATE note SET updated = date(); END"""


def test_script_gets_the_time_of_its_moment(db):
    db.run(NOTES)
    db.run("UPDATE note SET text = t(); INSERT INTO note (text) VALUES (date())")
    assert db.rows("SELECT * FROM note") == [(MOMENT.time, "", "1971-01-01"), ("1971-01-01", "1971-01-01", None)]


def test_random_numbers_depend_only_on_the_seed(tmp_path):
    def drawn(moment):
        with scripted(tmp_path) as db:
            db.run("CREATE TABLE drawn AS SELECT random()", moment)
            return db.rows("SELECT * FROM drawn")

    assert drawn(MOMENT) == drawn(MOMENT._replace(time=1.0, follows_version_10=False))
    assert len({*drawn(MOMENT), *drawn(MOMENT._replace(seed=8))}) == 2


@pytest.mark.parametrize(
    "statement",
    [
        *(f"UPDATE note SET created = {value}" for value in ("CURRENT_DATE", "random()", "randomblob(4)", "t()")),
        "UPDATE note SET text = 1",
        "INSERT INTO note (text) VALUES (1)",
    ],
)
def test_refusal_without_a_moment_names_the_statement(db, statement):
    db.run(NOTES, None)
    with pytest.raises(ScriptError, match=r"a default or a trigger.*no clock and no random numbers") as raised:
        db.run(f"SELECT 1; -- why\n{statement}; SELECT 2", None)
    assert f"the statement '{statement};' reads" in str(raised.value)


def test_constant_in_place_of_a_default_needs_no_moment(db):
    db.run(f"{NOTES}; INSERT INTO note (text, created) VALUES (1, '2020-01-01')", None)


# --- counters ---------------------------------------------------------------------------------------------------------

COLUMNS = "(id INTEGER PRIMARY KEY AUTOINCREMENT)"
ORDERS = f"CREATE TABLE Orders {COLUMNS}; INSERT INTO orders VALUES (1), (5); DELETE FROM orders WHERE id = 5"
COPY = f"CREATE TABLE copy {COLUMNS}; INSERT INTO copy SELECT * FROM orders"
SWAP = "DROP TABLE orders; ALTER TABLE copy RENAME TO orders"
RENAME = f"ALTER TABLE orders RENAME TO old; CREATE TABLE orders {COLUMNS}"


def next_number(db, script, moment=MOMENT):
    db.run(ORDERS)
    db.run(f"{script}; INSERT INTO orders DEFAULT VALUES", moment)
    return db.value("SELECT max(id) FROM orders")


@pytest.mark.parametrize(
    "script",
    [
        f"{COPY}; {SWAP}",
        f"{COPY} WHERE 0; {SWAP}",
        f"CREATE TABLE copy {COLUMNS}; {SWAP}",
        f'{COPY}; DROP TABLE IF EXISTS main."ORDERS"; ALTER TABLE main.copy RENAME TO [ORDERS]',
        f"{COPY}; ALTER TABLE orders RENAME TO old; ALTER TABLE copy RENAME TO orders",
        f"{RENAME}; INSERT INTO orders SELECT * FROM old; DROP TABLE old",
        f"{RENAME}; INSERT INTO orders SELECT * FROM old",
        f"{RENAME}; DROP TABLE old",
    ],
)
def test_copy_keeps_the_counter(db, script):
    assert next_number(db, script) == 6


@pytest.mark.parametrize(
    ("script", "number"),
    [
        (f"DROP TABLE orders; CREATE TABLE orders {COLUMNS}", 1),
        (f"{COPY}; DROP TABLE orders; CREATE TABLE orders {COLUMNS}; ALTER TABLE copy RENAME TO other", 1),
        (RENAME, 1),
        (f"{COPY}; {SWAP}; SELECT * FROM sqlite_sequence", 2),
        (f"{COPY}; INSERT INTO copy VALUES (8); DELETE FROM copy; {SWAP}", 9),
        (f"CREATE TABLE copy (id INTEGER PRIMARY KEY); {SWAP}", 1),
    ],
)
def test_other_tables_count_as_in_sqlite(db, script, number):
    assert next_number(db, script) == number
    assert db.value("SELECT count(*) FROM sqlite_sequence WHERE name LIKE 'orders' AND seq = 5") == 0


@pytest.mark.parametrize("moment", [None, MOMENT._replace(follows_version_10=False)])
def test_copy_loses_the_counter_where_release_1_8_may_have_run_the_script(db, moment):
    assert next_number(db, f"{COPY}; {SWAP}", moment) == 2


# --- foreign keys -----------------------------------------------------------------------------------------------------

FAMILY = """CREATE TABLE parent (id); CREATE UNIQUE INDEX one ON parent (id); INSERT INTO parent VALUES (1);
    CREATE TABLE child (parent REFERENCES Parent (id)); INSERT INTO child VALUES (1);
    CREATE TABLE other (id); INSERT INTO other VALUES (1);
    CREATE TRIGGER purge AFTER DELETE ON other BEGIN DELETE FROM parent; END"""


@pytest.mark.parametrize(
    "script",
    [
        "DELETE FROM other",
        "UPDATE PARENT SET id = 2",
        "INSERT INTO child VALUES (2)",
        "DROP TRIGGER purge; DROP TABLE parent",
        "DROP INDEX one",
        "ALTER TABLE other ADD parent REFERENCES parent (id) DEFAULT 2",
        "PRAGMA legacy_alter_table=ON; ALTER TABLE parent RENAME TO old",
        "CREATE TABLE copy (parent REFERENCES parent (id)); INSERT INTO copy VALUES (2); ALTER TABLE copy RENAME TO x",
    ],
)
def test_key_that_a_script_breaks_is_found(db, script):
    db.run(FAMILY)
    with pytest.raises(ScriptError, match=r"would refer to|foreign key mismatch"):
        db.run(f"PRAGMA foreign_keys=OFF; {script}")


@pytest.mark.parametrize(
    "script",
    ["DROP TABLE other", "CREATE TABLE x AS SELECT * FROM child", "ALTER TABLE child ADD x; PRAGMA foreign_key_check"],
)
def test_keys_that_a_script_leaves_alone_are_not_read(db, script, monkeypatch):
    """An orphan that a client has left shows that, as the steps of a large table would."""
    db.run(FAMILY)
    with monkeypatch.context() as patch:
        patch.setattr("octopii.sql.tables.script_run.find_broken_key", lambda *_: "")
        db.run("PRAGMA foreign_keys=OFF; INSERT INTO child VALUES (2)")
    db.run(f"PRAGMA foreign_keys=OFF; {script}")


# --- steps ------------------------------------------------------------------------------------------------------------

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


@pytest.fixture
def large(db, monkeypatch):
    """One pass over its rows takes more than `MAX_STEPS`. Near that limit, a virtual table could cause a second run."""
    db.run(f"""CREATE VIRTUAL TABLE search USING fts5(body);
        CREATE TABLE item (id INTEGER PRIMARY KEY, parent REFERENCES item);
        {NUMBERS} INSERT INTO item SELECT i, i FROM n LIMIT 5000""")
    monkeypatch.setattr(database, "MAX_STEPS", 20_000)
    monkeypatch.setattr(script_steps, "STEPS_PER_ROW", 30)
    return db


def test_script_copies_a_large_table_in_one_run(large, calls):
    large.run("""SELECT called(); CREATE TABLE copy (id INTEGER PRIMARY KEY, parent NOT NULL REFERENCES item);
        INSERT INTO copy SELECT id, parent FROM item; UPDATE copy SET parent = 1;
        DROP TABLE item; ALTER TABLE copy RENAME TO item""")
    assert (large.value("SELECT max(id) FROM item"), len(calls)) == (5000, 1)


def test_endless_script_ends_after_one_run(large, calls):
    """The rows that it inserts give it no further steps."""
    with pytest.raises(ScriptError, match=r"MAX_STEPS.*for each row"):
        large.run(f"SELECT called(); {NUMBERS} INSERT INTO item SELECT NULL, 1 FROM n")
    assert len(calls) == 1


def test_other_statements_get_no_steps_of_a_script(large):
    large.run("SELECT sum(parent + 1 + id) FROM item")
    with pytest.raises(ScriptError, match="MAX_STEPS"):
        large.rows("SELECT sum(parent + 1 + id) FROM item")


STAMPED = "CREATE TABLE old (a); CREATE TABLE new (a, created DEFAULT CURRENT_TIMESTAMP);"


def test_copy_of_no_rows_needs_no_clock_for_a_default(db):
    """Every script has to run on an empty database, and this is the only way to add such a column."""
    db.run(STAMPED + "INSERT INTO new (a) SELECT a FROM old", None)
    assert db.rows("SELECT * FROM new") == []


def test_search_of_an_empty_index_needs_no_clock(db):
    db.run(STAMPED + "CREATE INDEX by_a ON old (a); UPDATE old SET a = 1 WHERE a > date()", None)
    assert db.rows("SELECT * FROM old") == []


@pytest.mark.parametrize(
    "statements",
    [
        "INSERT INTO new (a) SELECT count(*) FROM old",
        "INSERT INTO old VALUES ('2020'); INSERT INTO new SELECT a, a FROM old WHERE a < date()",
        "INSERT INTO old SELECT 1 WHERE date() > '2020'",
        "CREATE TABLE third AS SELECT date(), count(*) FROM old",
    ],
)
def test_statement_whose_rows_depend_on_the_clock_needs_one(db, statements):
    with pytest.raises(ScriptError, match="no clock"):
        db.run(STAMPED + statements, None)


def test_output_of_schema_runs_with_the_tables_of_sqlite_itself(db):
    db.run(
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT);\nCREATE TABLE sqlite_sequence(name,seq);\n"
        "CREATE TABLE sqlite_stat1(tbl,idx,stat);\nINSERT INTO t DEFAULT VALUES;"
    )
    assert db.rows("SELECT * FROM sqlite_sequence") == [("t", 1)]
