"""The file of a database shrinks after deletes if its disk is short of space."""

import os
from pathlib import Path

import pytest

from octopii.sql.engine import free_pages
from octopii.sql.messages import Statement, Transaction, Try
from octopii.state_machine import environment_of
from tests.sql.member import Member
from tests.sql.test_state_machine import numbers

MIB = 1 << 20
TABLES = "CREATE TABLE t (a)", "CREATE TABLE u (a)"
ROWS = [f"INSERT INTO {table} SELECT zeroblob(100000) FROM {numbers(20)}" for table in "tu"]


@pytest.fixture(autouse=True)
def short_of_space(monkeypatch):
    """No disk has enough, and a busy host does not run out of time."""
    monkeypatch.setattr(free_pages, "ROOMY_BYTES", 1 << 60)
    monkeypatch.setattr(free_pages, "MAX_SECONDS", 1000.0)


def snapshot_mib(member):
    """Return the size of a snapshot."""
    return round(sum(map(len, member.state_machine.snapshot()())) / MIB)


@pytest.mark.parametrize("sql", ["DELETE FROM t", "DELETE FROM t WHERE rowid > 0", "DROP TABLE t"])
def test_the_file_and_its_snapshot_shrink(sql):
    """The other rows are moved, and keep their ids."""
    member = Member(*TABLES, *ROWS, "DELETE FROM u WHERE rowid = 1").restored()
    member.execute(sql)
    files = Path(member.state_machine.scratch_dir).glob("*.db")
    assert (round(max(map(os.path.getsize, files)) / MIB), snapshot_mib(member)) == (2, 2)
    assert member.read("SELECT min(rowid), sum(length(a)) FROM u").rows == [(2, 1_900_000)]
    assert member.read("PRAGMA integrity_check").rows == [("ok",)]


def test_a_roomy_disk_keeps_the_pages(monkeypatch):
    """Later rows use them, and moving pages takes time."""
    monkeypatch.setattr(free_pages, "ROOMY_BYTES", 0)
    assert snapshot_mib(Member(*TABLES, *ROWS, "DELETE FROM t")) == 4


def test_the_next_snapshot_does_what_a_running_one_has_prevented():
    """A transaction that was tried meanwhile does not keep it from that."""
    member = Member(*TABLES, *ROWS)
    running = member.state_machine.snapshot()
    member.execute("DELETE FROM t")
    assert round(sum(map(len, running())) / MIB) == 4
    member.begin("INSERT INTO t VALUES (1)")
    assert snapshot_mib(member) == 2


def test_all_members_begin_at_the_same_point():
    """It shows in `rootpage`. The database has to be empty, under cluster version 3, whoever has restarted."""
    first_page, member = "SELECT min(rootpage) FROM sqlite_schema", Member()
    environment_of(member.state_machine.clock).cluster_version = 2
    assert member.execute("CREATE TABLE t (a)", first_page).rows == [(2,)]
    environment_of(member.state_machine.clock).cluster_version = 3
    assert member.execute(first_page).rows == [(2,)]
    member.execute("DROP TABLE t")
    for each in (member.restored(), member):
        assert each.execute("CREATE TABLE t (a)", first_page).rows == [(3,)]


def test_the_first_transaction_sees_what_its_commit_will():
    """It is tried before any command has been applied."""
    statements = [Statement("CREATE TABLE t (a)"), Statement("SELECT rootpage FROM sqlite_schema")]
    assert Member().query(Try(Transaction(0.0, 1, statements, []))).result.rows == [(3,)]
