"""A statement that a connection knows skips checks. Members differ in what they know, so nothing else may differ."""

import random
import sqlite3
from contextlib import closing

import pytest

from octopii import CommandError, command, sql
from octopii.machine_api.database import class_database_of
from octopii.sql import pages
from octopii.sql.engine import database, known
from octopii.sql.engine.database import Database
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Execute, Statement, encode
from octopii.testing import ManualClock, migrate_state

COUNT = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?1 * ?2 * ?2) "
ORDINARY = [
    "INSERT INTO a (u, v) VALUES (?1 + 100 * abs(random() % 1000), ?2)",
    "INSERT INTO a (u, v) VALUES (?1, ?2)",
    "UPDATE a SET v = v + ?2 WHERE id % 30 = ?1",
    "DELETE FROM a WHERE u = ?1 AND ?2",
    "REPLACE INTO a (u, v) VALUES (?1, ?2 / 3.0) RETURNING *",
    "INSERT INTO child VALUES (?1, ?2)",
    "INSERT INTO w VALUES (?1, ?2) ON CONFLICT DO UPDATE SET v = v + 1",
    "UPDATE w SET v = v + 1 WHERE k = 3",
    "SELECT count(*), total(v) FROM a WHERE id > ?1 + ?2",
    "SELECT last_insert_rowid(), total_changes(), ?1, ?2",
]
UNUSUAL = [
    "INSERT OR ROLLBACK INTO a (u, v) VALUES (?1, ?2)",
    "INSERT OR FAIL INTO w VALUES (?1 + 50 + ?2, 0), (?1, ?2)",
    "INSERT INTO guarded VALUES (?1, ?2)",
    "INSERT INTO seen VALUES (?1, ?2)",
    "UPDATE a SET v = changes() WHERE u = ?1 AND ?2",
    "DELETE FROM log",
    "INSERT INTO log VALUES (date('now', ?1), randomblob(?2))",
    "INSERT INTO log VALUES (json(iif(?1 > 20, '{', '1')), ?2); -- comment",
    "INSERT INTO a (id) VALUES (iif(?1 > 20, 9223372036854775807, 5000 + ?2))",
    "INSERT INTO words VALUES (?1 || ' ' || ?2)",
    "SELECT rowid FROM words(?1) WHERE ?2",
    "SELECT CAST(iif(?1 > 20, x'ff', x'41') AS TEXT), ?2",
    "SELECT 'a' LIKE 'A', ?1, ?2",
    COUNT + "INSERT INTO log SELECT max(i), 0 FROM n",
]
OF_CLIENTS = [
    "ANALYZE",
    "DELETE FROM a WHERE id % 2",
    encode_flags({"recursive_triggers"}) + "SELECT 1",
    encode_flags({"case_sensitive_like"}) + "SELECT 1",
]


class Mixed(sql.ReplicatedWithTables):
    schema = (
        """CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, u UNIQUE, v CHECK (v != 13));
        CREATE TABLE w (k PRIMARY KEY, v) WITHOUT ROWID;
        CREATE TABLE child (a REFERENCES a ON DELETE CASCADE, v);
        CREATE TABLE guarded (x, y);
        CREATE TABLE log (x, y);
        CREATE VIRTUAL TABLE words USING fts5(body);
        CREATE VIEW seen AS SELECT * FROM log;
        CREATE TRIGGER via INSTEAD OF INSERT ON seen BEGIN INSERT INTO log VALUES (new.x, changes()); END;
        CREATE TRIGGER guard AFTER INSERT ON guarded BEGIN
            INSERT INTO log VALUES (new.x, random());
            SELECT RAISE(ROLLBACK, 'never') WHERE new.x > 25;
            SELECT RAISE(ABORT, 'not now') WHERE new.x > 18;
        END""",
    )

    @command
    def run(self, seed: int) -> list[str]:
        """Run random statements, and return what they have shown."""
        rng = random.Random(seed)
        seen = []
        for _ in range(rng.randrange(6)):
            text = rng.choice(UNUSUAL if rng.random() < 0.3 else ORDINARY)
            is_many = rng.random() < 0.15 and not text.startswith("SELECT")
            sets = [random_parameters(rng, text) for _ in range(rng.randrange(4) if is_many else 1)]
            try:
                cursor = self.db.executemany(text, sets) if is_many else self.db.execute(text, sets[0])
                seen.append(repr((cursor.fetchall(), cursor.rowcount, cursor.lastrowid, cursor.description)))
            except sqlite3.Error as error:
                seen.append(repr(error))
        if rng.random() < 0.1:
            raise CommandError(repr(seen))
        return seen


def random_parameters(rng, text):
    if rng.random() < 0.03:
        return (1, 2, 3)
    if "?" not in text:
        return ()
    is_odd = rng.random() < 0.1 and "LIMIT" not in text
    return (rng.choice(["utc", "é", None]) if is_odd else rng.randrange(30), rng.randrange(30))


def writer_of(state_machine):
    return class_database_of(state_machine).rows()._file.writer


def history(seed):
    """Return what callers and other members see of some commands."""
    rng = random.Random(seed)
    member = Mixed()
    member.use_clock(ManualClock())
    seen = []
    for _ in range(120):
        try:
            if rng.random() < 0.03:
                seen.append(member.apply(encode(Execute([Statement(rng.choice(OF_CLIENTS))], turn=0))))
            else:
                seen.append(member.run(rng.getrandbits(30)))
        except (CommandError, sqlite3.Error) as error:
            seen.append(repr(error))
        writer = writer_of(member)
        seen.append((writer.row_changes.total, writer.commits))
    return [*seen, class_database_of(member).dump_rows()]


@pytest.fixture
def full_runs(monkeypatch):
    """Gets the text of each statement that has had all checks."""
    texts = []
    real = Database.run
    monkeypatch.setattr(Database, "run", lambda self, statement: texts.append(statement.sql) or real(self, statement))
    return texts


def outcome(db, text, parameters):
    try:
        return db.execute(text, parameters).fetchall()
    except sqlite3.Error as error:
        return repr(error), writer_of(db._run.__self__).only_reads


@pytest.mark.parametrize("seed", range(3))
def test_random_commands_have_the_same_results_and_hashes(seed, monkeypatch, full_runs):
    """The second member knows no statement."""
    monkeypatch.setattr(database, "MAX_STEPS", 100_000)
    Mixed()
    full_runs.clear()
    with_known = history(seed)
    fewer_runs = len(full_runs)
    monkeypatch.setattr(known, "MAX_KNOWN_STATEMENTS", 0)
    assert history(seed) == with_known
    assert len(full_runs) - fewer_runs > fewer_runs + 50


@pytest.mark.parametrize(
    ("text", "first", "later", "error"),
    [
        ("INSERT INTO log VALUES (?, 0)", [1], [1, 2], "bindings"),
        ("INSERT INTO log VALUES (:x, 0)", {"x": 1}, {"y": 1}, "did not supply"),
        ("INSERT INTO log VALUES (?, 0)", [b""], [bytes(database.MAX_VALUE_BYTES + 1)], "MAX_VALUE_BYTES"),
        ("INSERT INTO log VALUES (date('now', ?), 0)", ["+1 day"], ["localtime"], "are refused"),
        ("INSERT INTO a (id) VALUES (?)", [1], [2**63 - 1], "none is after it"),
        ("INSERT INTO a (v) VALUES (?)", [1], [13], "CHECK"),
        ("SELECT abs(?)", [1], [-(2**63)], "overflow"),
        ("SELECT CAST(? AS TEXT)", [b"a"], [b"\xff"], "UTF-8"),
        ("SELECT zeroblob(?)", [1], [2000], "MAX_RESULT_BYTES"),
        (COUNT + "SELECT count(*) FROM n", [1, 1], [100, 100], "MAX_STEPS"),
    ],
    ids=range(10),
)
def test_error_is_that_of_a_first_run(text, first, later, error, monkeypatch):
    """So is whether the transaction counts as a write, which a pre-copy compares."""
    monkeypatch.setattr(database, "MAX_STEPS", 100_000)
    monkeypatch.setattr(pages, "MAX_RESULT_BYTES", 1000)
    member = Mixed()
    member.db.execute(text, first)
    assert text in writer_of(member)._known.by_text
    found = outcome(member.db, text, later)
    assert found == outcome(Mixed().db, text, later)
    assert error in found[0]


def test_only_an_exact_count_fails_a_statement(monkeypatch):
    """This one has no parameters, and grows beyond what a statement from the cache may take."""
    monkeypatch.setattr(database, "MAX_STEPS", 100_000)
    text = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT (SELECT max(x) FROM log)) SELECT count(*) FROM n"
    db = Mixed().db
    for rows in (1, 3000):
        db.execute("INSERT INTO log VALUES (?, 0)", (rows,))
        assert db.execute(text).fetchall() == [(rows,)]


def test_flag_of_a_client_does_not_reach_a_known_statement():
    member = Mixed()
    member.use_clock(ManualClock())
    member.db.execute("SELECT 'a' LIKE 'A'")
    member.apply(encode(Execute([Statement(encode_flags({"case_sensitive_like"}) + "SELECT 1")], turn=0)))
    assert member.db.execute("SELECT 'a' LIKE 'A'").fetchall() == [(1,)]


def test_second_run_skips_the_checks(full_runs):
    """That holds with and without parameters, but not for a DELETE whose rows are not hashed."""
    db = Mixed().db
    for _ in range(2):
        full_runs.clear()
        db.execute("SELECT * FROM a")
        db.executemany("INSERT INTO log VALUES (?, 0)", [(1,), (2,)])
        db.execute("DELETE FROM log")
    assert full_runs == ["DELETE FROM log"]


def test_few_statements_are_known(full_runs):
    """The oldest one is forgotten, and a long one is not remembered."""
    db = Mixed().db
    for number in range(known.MAX_KNOWN_STATEMENTS + 1):
        db.execute(f"SELECT {number}")
    long = "SELECT 0" + " " * known.MAX_KNOWN_CHARACTERS
    full_runs.clear()
    for text in ("SELECT 1", "SELECT 0", long, long):
        db.execute(text)
    assert full_runs == ["SELECT 0", long, long]


def test_new_script_changes_the_columns_of_a_known_statement():
    class Later(Mixed):
        schema = (*Mixed.schema, "SELECT * FROM log; ALTER TABLE log ADD COLUMN z AS (x); SELECT * FROM log")

    earlier = Mixed()
    earlier.db.execute("SELECT * FROM log")
    later = Later()
    migrate_state(later, earlier)
    assert [later.db.execute("SELECT * FROM log").description[-1][0] for _ in range(2)] == ["z", "z"]


def test_change_of_the_schema_counts_within_its_transaction(tmp_path):
    """A script can run the same statement before and after it."""
    read = Statement("SELECT * FROM t")
    with closing(Database(str(tmp_path / "db"), functions=(), watches_state=True)) as connection:
        connection.hash_changes()
        for change in ("CREATE TABLE t (x)", "ALTER TABLE t ADD COLUMN y"):
            connection.begin(time=0, seed=0, counts_steps=False, foreign_keys=True, as_in_1_0=False, is_of_class=True)
            connection.run(read)
            connection.run(Statement(change))
            assert connection.run_again(read) is None
            connection.commit()


def free_frames(*_arguments):
    try:
        return 1 + free_frames()
    except RecursionError:
        return 0


@pytest.mark.parametrize(
    ("script", "text"),
    [("CREATE TABLE t (x)", "SELECT FREE_FRAMES()"), ("CREATE VIEW v AS SELECT free_frames()", "SELECT * FROM v")],
)
def test_function_has_the_same_stack_in_each_run(script, text):
    """Otherwise, deeply nested input would fail on some members only."""

    class WithFunction(sql.ReplicatedWithTables):
        schema = (script,)
        sql_functions = (sql.Function("free_frames", free_frames),)

    db = WithFunction().db
    assert db.execute(text).fetchall() == db.execute(text).fetchall()
