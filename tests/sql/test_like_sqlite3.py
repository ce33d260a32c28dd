"""Random programs run on the module `sqlite3` and on locking transactions, and see the same after every step.

A program has two connections. While one is in a transaction, the other one reads, or finds the database locked: SQLite
would also let it begin a transaction that has not written yet, whereas Octopii makes it wait.

One difference is intended. Outside of a transaction, a statement that fails changes nothing, whereas SQLite keeps the
first rows of `executemany` and of OR FAIL. So programs use these two only in transactions.
"""

import contextlib
import random
import sqlite3
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from octopii import sql
from octopii.testing.cluster import LocalCluster

STEPS = 120

SCHEMA = """
DROP TABLE IF EXISTS extra; DROP TABLE IF EXISTS part; DROP TABLE IF EXISTS item; DROP TABLE IF EXISTS audit;
CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT UNIQUE, amount CHECK (amount IS NOT 3));
CREATE TABLE part (item REFERENCES item (id) ON DELETE CASCADE, spare REFERENCES item DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE audit (id INTEGER PRIMARY KEY AUTOINCREMENT, item);
CREATE TRIGGER audited AFTER DELETE ON item BEGIN INSERT INTO audit (item) VALUES (old.id); END;
PRAGMA user_version = 0;
"""

# In these statements, {n} is a small number, and each ? a random value.
READS = (
    "SELECT * FROM item ORDER BY id",
    "SELECT count(*) AS parts, (SELECT max(id) FROM audit) FROM part",
    "SELECT name, typeof(amount) FROM item WHERE id > {n} ORDER BY id",
    "/* first a comment */ select ?, ?",
    "WITH few AS (SELECT id FROM item WHERE id < {n}) SELECT count(*) FROM few",
    "VALUES (?)",
    "SELECT last_insert_rowid()",
    "SELECT * FROM extra ORDER BY rowid",
    "SELECT missing FROM item",
    "PRAGMA table_info(extra)",
    "PRAGMA user_version",
    "PRAGMA foreign_keys",
    "PRAGMA recursive_triggers",
    "-- only a comment",
    "",
)
CHANGES = (
    "INSERT INTO item (name, amount) VALUES ('n{n}', ?)",
    "INSERT INTO item (amount) VALUES (?), (?)",
    "-- first a comment\n insert into item (id, amount) values ({n}, ?)",
    "INSERT OR IGNORE INTO item (name) VALUES ('n{n}')",
    "INSERT OR ROLLBACK INTO item (name, amount) VALUES ('n{n}', ?)",
    "INSERT INTO item (name) VALUES ('n{n}') ON CONFLICT (name) DO UPDATE SET amount = ?",
    "REPLACE INTO item (name, amount) VALUES ('n{n}', ?)",
    "INSERT INTO part VALUES (last_insert_rowid(), NULL)",
    "INSERT INTO part VALUES (NULL, {n})",
    "UPDATE item SET amount = ? WHERE id >= {n}",
    "UPDATE item SET amount = 0 WHERE 0",
    "DELETE FROM item WHERE id = {n}",
    "DELETE FROM part WHERE spare IS NOT NULL",
)
MAY_FAIL_HALFWAY = "INSERT OR FAIL INTO item (amount) VALUES (1), (?)"
OTHER_WRITES = (
    "INSERT INTO item (amount) VALUES (?) RETURNING id, amount",
    "DELETE FROM item WHERE id = {n} RETURNING name",
    "WITH one AS (SELECT {n} + 10 AS n) INSERT INTO item (amount) SELECT n FROM one",
    "INSERT INTO extra (a) VALUES (?)",
    "CREATE TABLE extra (a)",
    "CREATE TABLE IF NOT EXISTS extra (a)",
    "ALTER TABLE extra ADD COLUMN c{n} DEFAULT {n}",
    "DROP TABLE extra",
    "PRAGMA user_version = {n}",
)
CONTROL = (
    "BEGIN",
    "begin immediate transaction;",
    "BEGIN EXCLUSIVE",
    "COMMIT",
    "END TRANSACTION",
    "ROLLBACK",
    "SAVEPOINT a",
    "SAVEPOINT A",
    'SAVEPOINT "b"',
    "RELEASE a",
    "RELEASE SAVEPOINT b",
    "ROLLBACK TO a",
    "ROLLBACK TRANSACTION TO SAVEPOINT [b]",
    "PRAGMA recursive_triggers = ON",
    "PRAGMA recursive_triggers = 0",
)
ORPHANS = "FROM part WHERE spare NOTNULL AND spare NOT IN (SELECT id FROM item)"
STAND_IN_CONTROL = ("PRAGMA foreign_keys = ON", "PRAGMA foreign_keys = OFF")
HAS_AUTOCOMMIT = sys.version_info >= (3, 12)
VALUES = (None, 0, 1, 3, -(2**63), 2.5, "", "it's; --", "é\r\n", b"\x00\xff", True)


class Program:
    """Two connections of one implementation. Each public method is a step, and returns what a program would see."""

    def __init__(self, connect: Callable[..., Any], busy_timeout_argument: str) -> None:
        self._connect = connect
        self._busy_timeout_argument = busy_timeout_argument
        with contextlib.closing(connect()) as db:
            db.executescript(SCHEMA)
        self.connections = [connect(), connect()]
        self.last_outcome = None

    def see(self, step: str, who: int, *arguments: Any) -> object:
        """Run a step; returns its result or error, and the state of both connections."""
        try:
            outcome = getattr(self, step)(who, *arguments)
        except sqlite3.Error as error:
            outcome = (
                type(error),
                str(error).partition(": the turn to write")[0],
                getattr(error, "sqlite_errorname", None),
            )
        self.last_outcome = outcome
        return outcome, [(db.in_transaction, db.isolation_level) for db in self.connections]

    def execute(self, who: int, statement: str, values: list[object]) -> object:
        cursor = self.connections[who].execute(statement, values)
        rows = repr([cursor.fetchone(), cursor.fetchmany(2), cursor.fetchall()])  # 1 is not 1.0
        names = cursor.description and [column[0] for column in cursor.description]
        has_inserted = "insert " in statement.lower() or statement.startswith("REPLACE")
        count = None if statement.startswith("WITH one") else cursor.rowcount  # `sqlite3` does not count after WITH
        return rows, names, count, cursor.lastrowid if has_inserted else None

    def count_changes(self, who: int, statement: str, values: list[object]) -> object:
        db = self.connections[who]
        before = db.total_changes
        db.execute(statement, values)
        return db.execute("SELECT changes()").fetchall(), db.total_changes - before

    def executemany(self, who: int, statement: str, values: list[list[object]]) -> object:
        cursor = self.connections[who].executemany(statement, iter(values))
        return cursor.rowcount, cursor.fetchall()

    def executescript(self, who: int, script: str) -> None:
        self.connections[who].executescript(script)

    def with_block(self, who: int, statement: str, values: list[object], fails: bool) -> None:
        with contextlib.suppress(KeyError), self.connections[who] as db:
            db.execute(statement, values)
            if fails:
                raise KeyError

    def commit(self, who: int) -> None:
        self.connections[who].commit()

    def rollback(self, who: int) -> None:
        self.connections[who].rollback()

    def set_isolation_level(self, who: int, level: str | None) -> None:
        db = self.connections[who]
        try:
            db.isolation_level = level  # None commits
        except sqlite3.IntegrityError:
            db.rollback()
            db.isolation_level = level
            raise

    def set_autocommit(self, who: int, value: int) -> object:
        db = self.connections[who]
        before = db.autocommit
        db.autocommit = value
        return repr(before)

    def reconnect(self, who: int, level: str | None, has_foreign_keys: bool) -> None:
        self.connections[who].close()  # without a commit
        self.connections[who] = db = self._connect(isolation_level=level)
        db.execute(f"PRAGMA foreign_keys = {has_foreign_keys}")

    def write_while_locked(self, _who: int, statement: str) -> None:
        with contextlib.closing(self._connect(**{self._busy_timeout_argument: 0.001})) as db:
            db.execute(statement)

    def close(self) -> None:
        for db in self.connections:
            db.close()


def random_statement(rng: random.Random, statements: tuple[str, ...]) -> tuple[str, list[object]]:
    statement = rng.choice(statements).format(n=rng.randrange(1, 7))
    return statement, rng.choices(VALUES, k=statement.count("?"))


def random_step(rng: random.Random, db: sqlite3.Connection, is_stand_in: bool) -> tuple[Any, ...]:
    """Return the name and the arguments of a step for a connection that may write."""
    change, values = random_statement(rng, CHANGES)
    script = [random_statement(rng, rng.choice([CHANGES, OTHER_WRITES, CONTROL]))[0] for _ in range(3)]
    level = rng.choice(["", "", None, "DEFERRED", "IMMEDIATE"])
    halfway = db.in_transaction or (db.isolation_level is not None and getattr(db, "autocommit", -1) == -1)
    # Only the stand-in takes the turn for an `executemany` without rows.
    fewest = int(db.isolation_level == "IMMEDIATE" and not is_stand_in)
    rows = [rng.choices(VALUES, k=len(values)) for _ in range(rng.randrange(fewest, 4))]
    weighted = [
        (6, ("execute", change, values)),
        (4, ("execute", *random_statement(rng, READS))),
        (3, ("execute", *random_statement(rng, OTHER_WRITES))),
        (5, ("execute", *random_statement(rng, CONTROL))),
        (1, ("count_changes", change, values)),
        (halfway, ("execute", MAY_FAIL_HALFWAY, [rng.choice([2, 3])])),
        (2 * halfway, ("executemany", change, rows)),
        (1, ("executescript", ";\n".join(script).replace("?", "';'"))),
        (1, ("with_block", change, values, rng.random() < 0.5)),
        (2, ("commit",)),
        (1, ("rollback",)),
        (1, ("set_isolation_level", level)),
        (is_stand_in, ("execute", rng.choice(STAND_IN_CONTROL), [])),
        (3 * is_stand_in * HAS_AUTOCOMMIT, ("set_autocommit", rng.choice([True, False, -1]))),
        (1, ("reconnect", level, rng.random() < 0.5)),
    ]
    return rng.choices([step for _, step in weighted], [weight for weight, _ in weighted])[0]


def is_locked(path: Path) -> bool:
    """Whether a connection to a file has begun to write."""
    with contextlib.closing(sqlite3.connect(path, timeout=0)) as db:
        try:
            db.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False


def random_steps(rng: random.Random, reference: Program, path: Path, is_stand_in: bool) -> Iterator[tuple[Any, ...]]:
    """Yield steps that fit the state of the reference. The last ones read what was committed."""
    for _ in range(STEPS):
        # Versions of SQLite disagree on whether a commit fails if it gives an older orphan its parent.
        is_idle = not any(db.in_transaction for db in reference.connections)
        if is_idle and reference.connections[0].execute(f"SELECT 1 {ORPHANS}").fetchall():
            yield "executescript", 0, f"DELETE {ORPHANS}"
        who = rng.randrange(2)
        if reference.connections[1 - who].in_transaction and rng.random() < 0.7:
            who = 1 - who
        if not reference.connections[1 - who].in_transaction:
            # With an old schema or a cached statement, `sqlite3` would begin before it misses a table.
            reference.connections[who].execute("SELECT count(*) FROM sqlite_master").fetchall()
            name, *arguments = random_step(rng, reference.connections[who], is_stand_in)
            yield name, who, *arguments
            if "cannot start a transaction" in str(reference.last_outcome):
                # Even a refused BEGIN IMMEDIATE locks a file. A cluster gives the turn to the next statement.
                yield "execute", who, "SELECT 1", []
        elif rng.random() < 0.1 and is_locked(path):
            yield "write_while_locked", who, rng.choice(["DELETE FROM item", "BEGIN IMMEDIATE", "DROP TABLE part"])
        else:
            yield "execute", who, *random_statement(rng, READS)
    for who in range(2):
        yield "reconnect", who, "", False
    for table in ("item", "part", "audit", "extra"):
        yield "execute", 0, f"SELECT rowid, * FROM {table} ORDER BY rowid", []


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One node for all seeds."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("node")) as cluster:
        yield cluster


def connect_to_file(path: Path, **options: Any) -> sqlite3.Connection:
    db = sqlite3.connect(path, cached_statements=0, **options)
    db.execute("PRAGMA journal_mode = WAL").execute("PRAGMA synchronous = OFF")  # readers do not wait for a writer
    return db


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 500), marks=pytest.mark.heavy)], ids=str)
@pytest.mark.parametrize("transactions", ["locking", "sqlite3"])
def test_programs_see_what_they_see_with_sqlite3(cluster, tmp_path, seeds, transactions):
    """Rows, counts, row ids, errors, the bounds of transactions and what is left after `close` are the same."""
    connect_to_cluster = partial(sql.connect, cluster.client, transactions=transactions)
    for seed in seeds:
        path = tmp_path / f"{seed}.db"
        with (
            contextlib.closing(Program(partial(connect_to_file, path), "timeout")) as reference,
            contextlib.closing(Program(connect_to_cluster, "busy_timeout")) as replicated,
        ):
            history = [f"seed {seed}"]
            for step in random_steps(random.Random(seed), reference, path, transactions == "sqlite3"):
                history.append(repr(step))
                assert replicated.see(*step) == reference.see(*step), "\n".join(history)
