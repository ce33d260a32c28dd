"""A command changes its fields, rows and jobs together, or none of them. A query only reads."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import CommandError, command, query
from octopii.base.seeds import QueryNumbers
from octopii.environment.query_run import QueryRun
from octopii.sql.engine import database
from octopii.sql.messages import Execute, Statement, encode
from octopii.state_machine import ClockDriver
from octopii.testing import ManualClock
from octopii.typed.local_errors import is_local_error
from octopii.typed.tracking import pending
from octopii.typed.transactional import class_key
from octopii.version import CLUSTER_VERSION
from tests.sql.tables.ledger import Ledger, filled, keys_of

COUNT_TO = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < ?) SELECT count(*) FROM c"


def test_command_sees_its_own_rows():
    """So does a query that it calls."""
    ledger = Ledger()
    assert [ledger.add(5), ledger.add(7)] == [1, 2]
    assert keys_of(ledger) == [5, 7]


@pytest.mark.parametrize(
    ("then", "error"),
    [
        ("raise", CommandError),
        ("bad field", TypeError),
        ("bad result", TypeError),
        ("deferred key", sqlite3.IntegrityError),
    ],
)
@pytest.mark.parametrize("is_direct", [True, False])
def test_failure_undoes_fields_rows_and_jobs(then, error, is_direct):
    """It is a result, and the next command works."""
    ledger = filled(1)
    with pytest.raises(error) as raised:
        ledger.add(2, then) if is_direct else ledger.apply(Ledger.add.encode(2, then))
    assert not is_local_error(raised.value)
    assert keys_of(ledger) == [1]
    ledger.add(2)
    assert keys_of(ledger) == [1, 2]


def test_caught_error_undoes_only_its_statement():
    """Foreign keys are enforced."""
    ledger = Ledger()
    assert ledger.attempt("INSERT INTO child VALUES (7)", []) == "IntegrityError"
    assert keys_of(ledger) == [100]


def test_caught_rollback_fails_the_command():
    """Its fields would otherwise be committed without its rows."""
    ledger = Ledger()
    with pytest.raises(sqlite3.IntegrityError):
        ledger.attempt("INSERT OR ROLLBACK INTO entry VALUES (100, 0)", [])
    assert keys_of(ledger) == []


def test_rejection_after_a_caught_rollback_reaches_the_caller():
    """The command fails either way."""

    class Polite(Ledger):
        @command
        def insert(self) -> None:
            try:
                self.db.execute("INSERT OR ROLLBACK INTO entry VALUES (1, 0), (1, 0)")
            except sqlite3.IntegrityError:
                raise CommandError("taken") from None

    with pytest.raises(CommandError, match="taken"):
        Polite().insert()


def test_nested_command_that_fails_is_undone_alone():
    """The first one fails before any other statement has run."""
    ledger = Ledger()
    ledger.add_each([-9, 1, -2, 3, 3, -4])
    assert keys_of(ledger) == [1, 3]


def test_nested_command_is_undone_with_those_that_it_has_called():
    """The middle one runs no statement of its own."""

    class Deep(Ledger):
        @command
        def middle(self) -> None:
            self.add_each([2, -3])
            raise CommandError("on purpose")

        @command
        def outer(self) -> None:
            self.add(1)
            with pytest.raises(CommandError):
                self.middle()
            self.add(4)

    ledger = Deep()
    ledger.outer()
    assert keys_of(ledger) == [1, 4]


def test_nested_command_that_nothing_catches_saves_no_copies(monkeypatch):
    """With each of them, a loop of nested commands would take quadratic time."""

    class Looping(Ledger):
        @command
        def add_three(self) -> None:
            for key in range(3):
                self.add(key)

    monkeypatch.delattr(pending, "Savepoints")
    ledger = Looping()
    ledger.add_three()
    assert keys_of(ledger) == [0, 1, 2]


def test_fresh_run_repeats_the_earlier_statements(monkeypatch):
    """One member may need it and another not, so it must not show, not even in `random()`."""
    usual = Ledger()
    usual.attempt(COUNT_TO, [60_000])
    monkeypatch.setattr(database, "MAX_STEPS", 2_000_000)
    begin = database.Database.begin
    counted = []

    def noting(self, **options):
        counted.append(options["counts_steps"])
        begin(self, **options)

    monkeypatch.setattr(database.Database, "begin", noting)
    repeated = Ledger()
    assert repeated.attempt(COUNT_TO, [60_000]) == ""
    assert True in counted
    assert repeated.select("SELECT * FROM entry") == usual.select("SELECT * FROM entry")


def test_limit_of_steps_fails_the_command_and_halts_nobody(monkeypatch):
    """For a user's own SQLite file, that code would be a fault of the host."""
    monkeypatch.setattr(database, "MAX_STEPS", 2_000_000)
    ledger = Ledger()
    with pytest.raises(sqlite3.OperationalError, match="MAX_STEPS") as raised:
        ledger.attempt(COUNT_TO, [10**7])
    assert not is_local_error(raised.value)
    assert keys_of(ledger) == []


@pytest.mark.parametrize("then", [None, CommandError("try again")], ids=["returns", "rejects"])
def test_fault_of_the_host_halts_even_if_the_command_catches_it(monkeypatch, then):
    """The other members have run that statement."""

    class Forgiving(Ledger):
        @command
        def forgive(self) -> None:
            self.attempt("INSERT INTO child VALUES (100)", [])
            if then:
                raise then

    ledger = Forgiving()
    ledger.keys()
    monkeypatch.setattr(database.Database, "_run_once", failing_at("child", database.Database._run_once))
    with pytest.raises(OSError, match="SQLite") as raised:
        ledger.forgive()
    assert is_local_error(raised.value)
    assert keys_of(ledger) == []


def failing_at(word, run_once):
    def failing(self, sql, *arguments):
        if word in sql:
            self._failure(database.apsw.exception_for(database.apsw.SQLITE_IOERR))
        return run_once(self, sql, *arguments)

    return failing


@pytest.mark.parametrize("statement", ["DELETE FROM entry", "WITH one AS (SELECT 1) DELETE FROM entry RETURNING id"])
@pytest.mark.parametrize("is_in_command", [False, True])
def test_query_cannot_write(statement, is_in_command):
    """That also holds if a command calls it."""

    class Calling(Ledger):
        @command
        def call(self, statement: str) -> None:
            self.select(statement)

    ledger = Calling()
    ledger.add(1)
    with pytest.raises(sqlite3.NotSupportedError, match="make the method a @command"):
        ledger.call(statement) if is_in_command else ledger.select(statement)
    assert keys_of(ledger) == [1]


def test_slow_statement_of_a_query_returns_its_rows():
    """The engine moves it to another connection."""
    assert Ledger().select(COUNT_TO.replace("?", "50000")) == "[(50000,)]"


def test_now_follows_the_clock():
    """It does so in commands and queries alike."""
    ledger = Ledger()
    ledger.use_clock(clock := ManualClock(365 * 86_400))
    clock.advance(86_400)
    assert ledger.select("SELECT date()") == "[('1971-01-02',)]"
    assert ledger.db.execute("SELECT date()").fetchone() == ("1971-01-02",)


@pytest.mark.parametrize(("statement", "reads_time"), [("SELECT date()", True), ("SELECT date('2027-01-04')", False)])
def test_query_counts_as_reading_the_clock_only_if_its_statement_does(statement, reads_time):
    """A node runs such a query again with a current time."""
    ledger = Ledger()
    run = QueryRun(QueryNumbers(b""))
    ledger.clock.octopii_environment.query_run = run
    ledger.select(statement)
    assert run.has_read_time is reads_time


def test_random_differs_between_commands():
    """That also holds for a plain object, whose clock stands still."""
    assert filled(1, 2, 3).select("SELECT count(DISTINCT value) FROM entry") == "[(3,)]"


def test_other_thread_cannot_join_a_command():
    """Its statements would have no fixed order."""

    class Threaded(Ledger):
        @command
        def wait(self) -> str:
            with ThreadPoolExecutor(1) as other:
                return str(other.submit(self.db.execute, "DELETE FROM entry").exception())

    assert "only on the thread that runs commands" in Threaded().wait()


def test_object_of_a_replica_can_be_read_but_not_changed_outside_its_calls():
    """A simulation checks its invariants in that way. A write would reach only that member."""
    ledger = on_node(CLUSTER_VERSION)
    ledger.apply(Ledger.add.encode(1))
    with pytest.raises(sqlite3.NotSupportedError, match="only a command"):
        ledger.db.execute("DELETE FROM entry")
    assert ledger.keys() == [1]
    assert ledger.db.execute("SELECT id FROM entry").fetchall() == [(1,)]


@pytest.mark.parametrize(
    "reach",
    [
        lambda ledger: ledger.snapshot(),
        lambda ledger: ledger.restore(memoryview(b"")),
        lambda ledger: ledger.apply(encode(Execute([Statement("DELETE FROM entry")]))),
    ],
    ids=["snapshot", "restore", "apply"],
)
def test_command_cannot_end_its_transaction_by_another_way(reach):
    """Its earlier rows would be lost."""

    class Reaching(Ledger):
        @command
        def reach(self) -> None:
            self.add(1)
            reach(self)

    with pytest.raises(RuntimeError, match=r"only through self\.db"):
        Reaching().reach()


def on_node(cluster_version):
    """Return an object for which the log has not activated `transactional=True`."""
    ledger = Ledger()
    ledger.use_clock(ManualClock())
    ClockDriver(ledger).set_cluster_version(cluster_version, {class_key(Ledger): False})
    return ledger


@pytest.mark.parametrize("cluster_version", range(2, CLUSTER_VERSION + 1))
def test_command_is_atomic_before_the_log_has_activated_anything(cluster_version):
    """A deploy may change the release and the base class at once."""
    ledger = on_node(cluster_version)
    ledger.apply(Ledger.add_each.encode([1, -2]))
    with pytest.raises(sqlite3.IntegrityError):
        ledger.apply(Ledger.add.encode(3, "deferred key"))
    assert Ledger.keys.decode(ledger.query(Ledger.keys.encode())) == list(ledger.notes) == [1]


def test_cluster_version_1_permits_only_queries():
    """It has no transactions. A new cluster may get a query before its first activation."""
    ledger = on_node(1)
    with pytest.raises(RuntimeError, match=r"upgraded from Octopii 1\.0"):
        ledger.apply(Ledger.add.encode(1))
    assert Ledger.keys.decode(ledger.query(Ledger.keys.encode())) == []


def test_compact_changes_rows_that_next_wakeup_reads():
    """A call of `super()` in between loses nothing."""

    class Sweeping(Ledger):
        def next_wakeup(self):
            return 5.0 if self.db.execute("SELECT 1 FROM entry WHERE id = 1").fetchone() else None

        def compact(self):
            self.db.execute("DELETE FROM entry WHERE id = 1")
            super().compact()
            self.db.execute("INSERT INTO entry VALUES (2, 0)")

        @query
        def first(self) -> int:
            return self.keys()[0]

    ledger = Sweeping()
    ledger.use_clock(ManualClock())
    ledger.add(1)
    ClockDriver(ledger)
    assert ledger.next_wakeup() == 5.0
    ledger.compact()
    assert ledger.next_wakeup() is None
    assert Sweeping.first.decode(ledger.query(Sweeping.first.encode())) == 2


def test_next_wakeup_cannot_write():
    """Only the leader calls it."""

    class Writing(Ledger):
        def next_wakeup(self):
            self.db.execute("DELETE FROM entry")

    ledger = Writing()
    ClockDriver(ledger)
    with pytest.raises(sqlite3.NotSupportedError):
        ledger.next_wakeup()
