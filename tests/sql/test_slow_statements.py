"""A slow statement gets one line in the log of its node: its text without values, its caller, and its duration."""

import contextlib
import itertools
import logging
import re
import sqlite3
import time

import pytest

from octopii import command, query, sql
from octopii.environment import SLOW_STATEMENTS
from octopii.sql.engine import database, slow
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Execute, Read, Statement, encode
from octopii.testing.cluster import LocalCluster
from tests.sql.long_queries import ENDLESS, NUMBERS
from tests.sql.member import Member
from tests.sql.tables.ledger import Ledger

COUNT = NUMBERS.format("?") + " SELECT count(*) FROM n"
COUNT_SHOWN = "WITH n(i) AS (SELECT ? UNION ALL SELECT i + ? FROM n LIMIT ?) SELECT count(*) FROM n"


@pytest.fixture
def slow_down(monkeypatch):
    """After a call of this, each run of a statement takes 2 s. Returns a list for the reports of this thread."""

    def begin():
        reports = []
        monkeypatch.setattr(database, "perf_counter", itertools.count(step=2.0).__next__)
        monkeypatch.setattr(SLOW_STATEMENTS, "report", lambda *report: reports.append(report))
        return reports

    return begin


def test_quick_statement_is_not_reported(slow_down, monkeypatch):
    member = Member("CREATE TABLE t (x)")
    reports = slow_down()
    monkeypatch.setattr(database, "perf_counter", itertools.count(step=slow.SLOW_SECONDS).__next__)
    member.execute("INSERT INTO t VALUES (1)")
    assert reports == []


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("SELECT x, 7.5, x'00' -- secret\nFROM t WHERE x IN ('a', \"b\")", "SELECT x, ?, ? FROM t WHERE x IN (?, ?)"),
        (encode_flags({"recursive_triggers"}) + "SELECT 1", "SELECT ?"),
        ("SELECT 1 AS `a\nb\x1b[2J`", r"SELECT ? AS `a\nb\x1b[2J`"),
        ("SELECT abs(-9223372036854775808)", "SELECT abs(-?)"),
        ("SELECT " + "x + " * 300 + "x FROM t", ("SELECT " + "x + " * 300)[: slow.MAX_REPORTED_CHARACTERS] + " ..."),
    ],
    ids=["values", "flags", "controls", "failure", "long"],
)
def test_report_is_a_short_line_without_values(slow_down, text, shown):
    member = Member("CREATE TABLE t (x)")
    reports = slow_down()
    member.read(text)
    assert reports == [(shown, 2.0)]


@pytest.mark.parametrize("has_budget", [False, True])
def test_write_and_commit_of_a_client_are_reported(slow_down, has_budget):
    member = Member("CREATE TABLE t (x)")
    reports = slow_down()
    member.state_machine.apply(encode(Execute([Statement("UPDATE t SET x = 1")], turn=0, has_budget=has_budget)))
    assert reports == [("UPDATE t SET x = ?", 2.0), ("COMMIT", 2.0)]


def test_trial_is_reported(slow_down):
    member = Member("CREATE TABLE t (x)")
    reports = slow_down()
    member.begin("UPDATE t SET x = 1")
    assert reports == [("UPDATE t SET x = ?", 2.0)]


@pytest.mark.parametrize(("value", "seconds"), [(2, 2.0), (-(2**63), 4.0)])
def test_known_read_is_reported_once(slow_down, value, seconds):
    """One that fails runs a second time, to get its error."""
    member = Member()
    member.query(Read(Statement("SELECT abs(?)", [[1]])))
    reports = slow_down()
    member.query(Read(Statement("SELECT abs(?)", [[value]])))
    assert reports == [("SELECT abs(?)", seconds)]


@pytest.mark.parametrize(("rows", "seconds"), [(1, 2.0), (3000, 4.0)])
@pytest.mark.parametrize("is_known", [False, True])
def test_statement_of_a_command_is_reported_once(slow_down, monkeypatch, is_known, rows, seconds):
    """With many rows, it runs a second time, for an exact count of its steps."""
    monkeypatch.setattr(database, "MAX_STEPS", 100_000)
    db = Ledger().db
    db.execute(COUNT if is_known else "SELECT ?", (1,))
    reports = slow_down()
    db.execute(COUNT, (rows,))
    assert reports == [(COUNT_SHOWN, seconds)]


def test_report_at_the_end_of_the_stack_does_not_fail_the_statement(slow_down, monkeypatch):
    """It is slow only on some members."""

    # With `*arguments`, Python 3.15.1 would miss its recursion limit, and fill the memory.
    def report(text, seconds):
        report(text, seconds)

    member = Member()
    slow_down()
    monkeypatch.setattr(SLOW_STATEMENTS, "report", report)
    assert member.execute("SELECT 1").rows == [(1,)]


class Shop(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sale (cents)",)

    @command
    def sell(self, cents: int) -> None:
        self.db.execute("INSERT INTO sale VALUES (?)", (cents,))

    @query
    def total(self) -> float:
        return self.db.execute("SELECT total(cents) FROM sale").fetchone()[0]


@pytest.mark.slow
def test_node_logs_each_statement_once_with_its_caller(tmp_path, monkeypatch, caplog):
    """Here, every statement counts as slow. The last one is interrupted on a background thread."""
    for module in (database, slow):
        monkeypatch.setattr(module, "SLOW_SECONDS", -1.0)
    caplog.set_level(logging.INFO, "octopii.node")
    with LocalCluster(Shop, nodes=1, directory=tmp_path) as cluster:
        for cents in (123, 456):
            cluster.client.call(Shop.sell, cents)
        cluster.client.call(Shop.total)
        with contextlib.closing(sql.connect(cluster.client, autocommit=True)) as db:
            db.execute("UPDATE sale SET cents = 789")
        monkeypatch.setattr(slow, "SLOW_SECONDS", 0.1)  # its first steps on the apply thread should not count
        with contextlib.closing(sql.connect(cluster.client, timeout=0.5)) as db, pytest.raises(sqlite3.Error):
            db.execute(ENDLESS)
        while "FROM n" not in caplog.text:
            time.sleep(0.01)

    lines = re.findall(r"node 1: a statement of (.*) took \d+\.\d s: (.*)", caplog.text)
    for line in [
        ("the script Shop.schema[0]", "CREATE TABLE sale (cents)"),
        ("the command sell()", "INSERT INTO sale VALUES (?)"),
        ("the query total()", "SELECT total(cents) FROM sale"),
        ("an SQL client", "UPDATE sale SET cents = ?"),
        ("an SQL client", COUNT_SHOWN.replace("LIMIT ?", "LIMIT -?")),
    ]:
        assert lines.count(line) == 1, lines
