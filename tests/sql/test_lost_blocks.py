"""A commit fails if FTS3 or FTS4 would lose the hits of a common word."""

from unittest.mock import Mock

import apsw
import pytest

from octopii.sql.engine import database, lost_blocks
from octopii.sql.messages import Failure, Result
from octopii.version import LOST_BLOCKS_VERSION
from tests.sql.member import Member

FTS4 = "CREATE VIRTUAL TABLE t USING fts4(a)"
TEXT = "'" + "0 " * 2_000 + "'"
INSERT = f"INSERT INTO t VALUES ({TEXT})"
MERGED_SEGMENTS = 16
"""FTS3 and FTS4 merge that many segments before they write the next one. Each commit writes one."""


@pytest.fixture(autouse=True)
def small_values(monkeypatch):
    """The hits of `MERGED_SEGMENTS` texts do not fit into a value."""
    monkeypatch.setattr(database, "MAX_VALUE_BYTES", 20_000)


def hits(member, table="t"):
    return member.read(f"SELECT count(*) FROM {table} WHERE {table} MATCH '0'").rows[0][0]


def assert_refused(reply):
    assert isinstance(reply, Failure)
    assert (reply.code, "table of FTS5" in reply.message) == (apsw.SQLITE_TOOBIG, True)


@pytest.fixture
def damaged():
    """A member whose table has lost hits under the previous cluster version."""
    member = Member()
    member.environment.cluster_version = LOST_BLOCKS_VERSION - 1
    for sql in [FTS4, *[INSERT] * (MERGED_SEGMENTS + 1)]:
        assert isinstance(member.execute(sql), Result)
    member.environment.cluster_version = LOST_BLOCKS_VERSION
    return member


@pytest.mark.parametrize("module", ["fts3", "fts4"])
@pytest.mark.parametrize("sql", [INSERT, "INSERT INTO t (t) VALUES ('optimize')"], ids=["insert", "optimize"])
def test_commit_that_would_lose_hits_fails(module, sql):
    member = Member(f"CREATE VIRTUAL TABLE t USING {module}(a)", *[INSERT] * MERGED_SEGMENTS)
    assert_refused(member.execute(sql))
    assert hits(member) == MERGED_SEGMENTS


def test_transaction_that_creates_the_table_is_checked_too():
    assert_refused(Member().execute(FTS4, *[INSERT] * MERGED_SEGMENTS))


def test_delete_without_where_is_checked_although_it_reports_no_rows():
    member = Member(
        FTS4,
        *[INSERT] * MERGED_SEGMENTS,
        "CREATE TABLE queue AS SELECT 1 AS n",
        "CREATE TRIGGER tidy AFTER DELETE ON queue BEGIN INSERT INTO t (t) VALUES ('optimize'); END",
    )
    assert_refused(member.execute("DELETE FROM queue"))


@pytest.mark.parametrize("after", [[], [FTS4]], ids=["renamed", "replaced"])
def test_transaction_that_renames_the_table_is_checked_too(after):
    member = Member(FTS4, *[INSERT] * MERGED_SEGMENTS)
    assert_refused(member.execute(INSERT, "ALTER TABLE t RENAME TO words", *after))


@pytest.mark.parametrize("is_new", [False, True])
def test_delete_without_where_is_checked_through_a_view(is_new):
    member = Member(FTS4, *[INSERT] * MERGED_SEGMENTS, "CREATE VIEW Queue AS SELECT 1")
    trigger = "CREATE TRIGGER tidy INSTEAD OF DELETE ON queue BEGIN INSERT INTO t (t) VALUES ('optimize'); END"
    if not is_new:
        member.execute(trigger)
    assert_refused(member.execute(*[trigger] * is_new, 'DELETE FROM main."QUEUE"'))


def test_unrelated_delete_does_not_hide_the_loss_of_an_earlier_statement():
    """The savepoint of such a statement lets FTS4 write the words that it has kept in memory."""
    member = Member(FTS4, *[INSERT] * MERGED_SEGMENTS, "CREATE TABLE other AS SELECT 1 AS n")
    assert_refused(member.execute(INSERT, "DELETE FROM other RETURNING abs(n)"))


def test_unrelated_delete_reads_no_whole_index(monkeypatch):
    member = Member(FTS4, INSERT, "CREATE TABLE other (n)")
    find_lost = Mock(wraps=lost_blocks.find_lost)
    monkeypatch.setattr(lost_blocks, "find_lost", find_lost)
    assert isinstance(member.execute(INSERT, "DELETE FROM other"), Result)
    assert [call.args[1:] for call in find_lost.call_args_list] == [("t", set())]


def test_earlier_entries_replay_with_their_loss(damaged):
    assert hits(damaged) == 1


@pytest.mark.parametrize("sql", ["INSERT INTO t VALUES ('word')", "DELETE FROM other", "ALTER TABLE t RENAME TO u"])
def test_earlier_loss_fails_no_later_commit(damaged, sql):
    assert isinstance(damaged.execute("CREATE TABLE other (n)", sql), Result)


def test_copy_in_fts5_has_all_hits_of_a_damaged_table(damaged):
    """That is the remedy of the error and of the manual."""
    copy = ["CREATE VIRTUAL TABLE new USING fts5(a)", "INSERT INTO new (rowid, a) SELECT rowid, a FROM t"]
    assert isinstance(damaged.execute(*copy, "DROP TABLE t"), Result)
    assert hits(damaged, "new") == MERGED_SEGMENTS + 1


def test_mark_of_an_unfinished_merge_is_no_loss():
    texts = [" ".join(f"w{row}x{word}" for word in range(1_000)) for row in range(4)]
    member = Member(FTS4, *[f"INSERT INTO t VALUES ('{text}')" for text in texts])
    assert isinstance(member.execute("INSERT INTO t (t) VALUES ('merge=1,2')"), Result)
    assert member.read("SELECT count(*) FROM t_segments WHERE block IS NULL").rows == [(1,)]


def test_ordinary_table_with_such_a_name_may_have_null():
    member = Member(FTS4, "CREATE TABLE road_segments (blockid, block)", "CREATE TABLE road_segdir (idx, root)")
    assert isinstance(member.execute("INSERT INTO road_segdir VALUES (1, NULL)"), Result)
