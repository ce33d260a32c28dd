"""`@query(concurrent=True)`: what the method can use, and which state it sees. The test drives the replica's parts."""

import gc
import os
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import Replicated, query
from octopii.base.seeds import QueryNumbers
from octopii.environment.query_run import QueryRun
from octopii.machine_api.background import QueryInterrupted, begin_query
from octopii.machine_api.database import class_database_of
from octopii.sql.engine import database, frozen_reads, wal_limit
from octopii.state_machine import SnapshotChunks
from tests.sql.long_queries import numbers
from tests.sql.tables.till import Gate, Refused, Till


def begin(till, method, *arguments, secret=b"secret"):
    """Begin a query as a replica does, and return a function that finishes it."""
    environment = till.clock.octopii_environment
    environment.query_run = QueryRun(QueryNumbers(secret))
    begun = begin_query(till)(method.encode(*arguments))
    environment.query_run = None

    def finish(has_deadline=True):
        return method.decode(begun.run(has_deadline=has_deadline))

    finish.interrupt = begun.interrupt
    return finish


def path_of(till):
    return class_database_of(till).rows()._file.path


@pytest.fixture
def till():
    till = Till()
    till.clock.set(1000.0, index=1)
    till.sell(5)
    return till


@pytest.fixture(params=["unit test", "other thread"])
def call(request, till):
    """Calls a query in either way. Both have to behave alike."""
    if request.param == "unit test":
        return lambda method, *arguments: getattr(till, method.name)(*arguments)
    return lambda method, *arguments: begin(till, method, *arguments)()


def test_it_can_use_constants_properties_helpers_and_other_queries(call):
    assert call(Till.helpers) == (1, 1, 1, 2, "Till")


@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("read", r"cannot use Till\.sales, because commands change it"),
        ("assign", "cannot assign to self.sales"),
        ("command", r"cannot call the command sell\(\)"),
        ("constant", r"Till\.RATES is changed"),
    ],
)
def test_it_reads_no_field_and_changes_nothing(call, how, text):
    """Neither the default in the class body nor that of `getattr` hides the error."""
    with pytest.raises((RuntimeError, TypeError), match=text):
        call(Till.misbehave, how)


def test_it_changes_no_row(call):
    with pytest.raises(sqlite3.NotSupportedError, match="@command"):
        call(Till.value, "DELETE FROM sale RETURNING 1")


def test_it_can_reject_a_call(call):
    with pytest.raises(Refused):
        call(Till.value, "")


def test_command_that_calls_it_sees_its_own_rows(till):
    assert till.sell(1) == 2


def test_wrapper_that_wants_bytes_gets_them(till):
    """The query then runs on the caller's thread."""
    till.clock.octopii_environment.query_run = QueryRun(QueryNumbers(b"secret"))
    assert Till.count.decode(till.query(Till.count.encode())) == 1


def test_class_without_tables_is_refused():
    class Counter(Replicated):
        @query(concurrent=True)
        def one(self) -> int:
            return 1

    with pytest.raises(TypeError, match=r"Counter\.one: .* derive it from octopii\.sql\.ReplicatedWithTables"):
        Counter()


def test_hooks_of_the_class_do_not_see_the_stand_in():
    seen = []

    class Registering(Till):
        def __init_subclass__(cls):
            seen.append(cls)

    assert (Registering().count(), seen) == (0, [])


def test_each_statement_has_other_random_numbers(till):
    """That also holds for one that the connection has not run before."""
    draws = [begin(till, Till.value, f"SELECT random(), {n}", secret=b"%d" % n)() for n in range(3)]
    assert len(set(draws)) == 3


def test_clock_belongs_to_the_rows(till):
    """Here the query gets its thread after a later sale, and after an entry that has changed no row."""
    finish = begin(till, Till.times)
    till.clock.set(2000.0, index=2)
    till.sell(1)
    till.clock.set(3000.0, index=3)
    assert finish() == (2000.0, 2000.0, 2000.0)


def test_clock_belongs_to_a_commit_that_comes_while_the_state_is_chosen(till, monkeypatch):
    freeze = frozen_reads.FrozenRead.freeze

    def sell_first(read):
        monkeypatch.undo()
        till.clock.set(2000.0, index=2)
        till.sell(1)
        freeze(read)

    monkeypatch.setattr(frozen_reads.FrozenRead, "freeze", sell_first)
    assert begin(till, Till.times)() == (2000.0, 2000.0, 2000.0)


def test_restore_leaves_the_rows_to_a_query_that_has_begun(till):
    """Their file is deleted after it."""
    finish = begin(till, Till.count)
    old = path_of(till)
    empty = Till()
    till.restore(memoryview(b"".join(SnapshotChunks(empty.snapshot()))))
    assert (finish(), begin(till, Till.count)()) == (1, 0)
    del finish
    gc.collect()
    assert not os.path.exists(old)


@pytest.mark.parametrize("kept", [0, 1])
def test_connections_are_kept_up_to_a_limit(till, monkeypatch, kept):
    monkeypatch.setattr(frozen_reads, "MAX_IDLE_CONNECTIONS", kept)
    begin(till, Till.count)()
    opened = []
    connect = database.Database._connect
    monkeypatch.setattr(database.Database, "_connect", lambda self: opened.append(connect(self)))
    assert begin(till, Till.count)() == 1
    assert len(opened) == 1 - kept


def test_steps_are_limited_only_without_a_deadline(till, monkeypatch):
    """The simulator sets none. Only an exact count fails the query there."""
    monkeypatch.setattr(database, "MAX_STEPS", 160_000)
    assert begin(till, Till.slow_count, 4_000)(has_deadline=False) == 4_000
    with pytest.raises(sqlite3.OperationalError, match="MAX_STEPS"):
        begin(till, Till.slow_count, 30_000)(has_deadline=False)
    assert begin(till, Till.slow_count, 30_000)() == 30_000


def test_known_statement_leaves_the_next_one_its_exact_limit(monkeypatch):
    class Reporting(Till):
        @query(concurrent=True)
        def report(self) -> int:
            return self.count() + self.slow_count(4_000)

    monkeypatch.setattr(database, "MAX_STEPS", 160_000)
    till = Reporting()
    till.clock.set(1000.0, index=1)
    till.sell(5)
    assert begin(till, Reporting.report)(has_deadline=False) == 4_001


def test_error_does_not_spoil_the_connection(till):
    with pytest.raises(sqlite3.Error, match="MAX_RESULT_BYTES"):
        begin(till, Till.value, f"SELECT zeroblob(1 << 20) FROM {numbers(9)}")()
    assert begin(till, Till.count)() == 1


@pytest.fixture
def long_report(till, monkeypatch):
    """A report runs, and has let SQLite's log grow above its limit. Yields a pool, and what ends the report."""
    monkeypatch.setattr(wal_limit, "MAX_WAL_GROWTH_BYTES", 100_000)
    monkeypatch.setattr(Gate, "reached", threading.Semaphore(0))
    endless = begin(till, Till.never_return, "statement")
    with ThreadPoolExecutor() as pool:
        report = pool.submit(endless)

        def end():
            endless.interrupt("it is late")
            assert isinstance(report.exception(60), QueryInterrupted)

        try:
            assert Gate.reached.acquire(timeout=60)
            till.sell(1, 200_000)
            yield pool, end
        finally:
            end()


def test_queries_do_not_wait_for_a_report_that_keeps_the_log(till, long_report):
    pool, _ = long_report
    assert pool.submit(begin(till, Till.slow_count, 10_000)).result(60) == 20_000
    assert pool.submit(till.slow_count, 10_000).result(60) == 20_000


def test_reports_that_overlap_let_the_log_start_again(till, long_report):
    """The second report begins again, and no lookup waits for its end."""
    pool, end_first = long_report
    second = begin(till, Till.never_return, "statement")
    try:
        running = pool.submit(second)
        assert Gate.reached.acquire(timeout=60)
        end_first()
        assert pool.submit(begin(till, Till.count)).result(60) == 2
        assert Gate.reached.acquire(timeout=60)  # first, because either of the two may empty the log
        assert os.path.getsize(f"{path_of(till)}-wal") == 0
        assert not running.done()
    finally:
        second.interrupt("it is late")
