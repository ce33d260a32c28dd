"""The smallest case of each thing that a connection of SQLite remembers."""

from bisect import bisect_left

import pytest

from octopii import sql
from octopii.sql.engine import database
from octopii.sql.messages import Counters, Execute, Failure, Statement, Transaction, Try, decode_reply, encode
from octopii.version import CLUSTER_VERSION, CONNECTION_STATE_VERSION, EMPTY_ROWS_VERSION
from tests.sql.differential.members import apply, create_member
from tests.sql.member import SEED, Member

BOOKS = ["CREATE TABLE author (id INTEGER PRIMARY KEY)", "CREATE TABLE book (author REFERENCES author)"]
DEFER = "PRAGMA defer_foreign_keys = ON"
ORPHAN = "INSERT INTO book VALUES (?)"
FTS4 = "CREATE VIRTUAL TABLE t USING fts4(a)"
FTS5 = "CREATE VIRTUAL TABLE t USING fts5(a)"
INSERT = "INSERT INTO t VALUES ('word')"
LARGE_SEGMENTS = ["INSERT INTO t VALUES (hex(randomblob(9000)))", "SAVEPOINT flush"] * 40
REBUILD = "INSERT INTO t (t) VALUES ('rebuild')"
AUTOMERGE = "INSERT INTO t (t) VALUES ('automerge=2')"
PAGE_SIZE = "INSERT INTO t (t, rank) VALUES ('pgsz', 100)"

CASES = {  # what all members commit, what one of them tries and rolls back, and what all commit then
    "deferred foreign keys": (BOOKS, [DEFER, ORPHAN], [ORPHAN]),
    "pragma that is only compiled": (BOOKS, [ORPHAN], [f"EXPLAIN QUERY PLAN {DEFER}", ORPHAN]),
    "emptied FTS4": ([FTS4, INSERT], ["DELETE FROM t"], ["DELETE FROM t WHERE rowid = 1"]),
    "FTS4 emptied in the transaction": (
        [FTS4, INSERT],
        ["DELETE FROM t WHERE 1"],
        ["DELETE FROM t", INSERT, "DELETE FROM t WHERE 1"],
    ),
    "FTS4 automerge": ([FTS4], [AUTOMERGE], LARGE_SEGMENTS),
    "FTS4 that has read its setting": ([FTS4, AUTOMERGE], [INSERT, "SAVEPOINT flush"], [REBUILD, *LARGE_SEGMENTS]),
    "FTS4 that has lost its setting": (
        [FTS4, INSERT, AUTOMERGE],
        ["DELETE FROM t", INSERT, "SAVEPOINT flush"],
        LARGE_SEGMENTS,
    ),
    "FTS5 without phrases": (
        ["CREATE VIRTUAL TABLE t USING fts5(a, tokenize=trigram, detail=none)", PAGE_SIZE],
        ["SELECT * FROM t('ant')"],
        [REBUILD],
    ),
    "table with the name of a pragma": ([FTS4, "CREATE TABLE pragma_table_list (a)"], [AUTOMERGE], LARGE_SEGMENTS),
    "FTS3 merge": (
        ["CREATE VIRTUAL TABLE t USING fts3(a)", "CREATE VIEW v AS SELECT 1", "CREATE VIEW w AS SELECT * FROM absent"],
        ["INSERT INTO t (t) VALUES ('merge=1,2')"],
        ["PRAGMA table_list"],
    ),
    "FTS5 setting": ([FTS5], [PAGE_SIZE], [REBUILD]),
    "FTS5 that has searched": ([FTS5, PAGE_SIZE], ["SELECT * FROM t('word')"], [REBUILD]),
    "contentless FTS5": (
        ["CREATE VIRTUAL TABLE t USING fts5(a, content='', contentless_delete=1)"],
        [INSERT],
        [INSERT],
    ),
    "loaded tables": (
        [FTS5, "CREATE VIEW v AS SELECT 1", "CREATE VIEW w AS SELECT * FROM absent"],
        ["SELECT * FROM t, v"],
        ["PRAGMA table_list"],
    ),
}


def statements(texts):
    return [Statement(text, [[1] * text.count("?")], counters=Counters(changes=5)) for text in texts]


def commit(member, texts):
    return apply(member, encode(Execute(statements(texts), foreign_keys=True, turn=0)))


def member_with(setup, tried=(), *, version=CLUSTER_VERSION, foreign_keys=True):
    member = create_member(cluster_version=version)
    assert not isinstance(decode_reply(commit(member, setup)[0]).reply, Failure)
    member.query(Try(Transaction(0.0, SEED, statements(tried), [], foreign_keys, turn=0)))
    return member


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("version", "later_version"),
    [(CLUSTER_VERSION, CLUSTER_VERSION), (CONNECTION_STATE_VERSION - 1, CONNECTION_STATE_VERSION)],
)
@pytest.mark.parametrize("case", CASES)
def test_trial_leaves_no_trace(case, version, later_version):
    """Neither does a trial from before the upgrade."""
    setup, tried, later = CASES[case]
    leader = member_with(setup, tried, version=version)
    follower = member_with(setup, version=version)
    leader.environment.cluster_version = follower.environment.cluster_version = later_version
    assert commit(leader, later) == commit(follower, later)


def test_statement_that_compiles_only_without_foreign_keys_fails_alike():
    """A cached statement would fail only once it runs, and so reset `changes()`."""
    setup = ["CREATE TABLE book (author REFERENCES absent)"]
    assert commit(member_with(setup, [ORPHAN], foreign_keys=False), [ORPHAN]) == commit(member_with(setup), [ORPHAN])


@pytest.mark.slow
def test_limit_on_steps_is_the_same_after_a_trial(monkeypatch):
    """The statements of a virtual table keep the steps of their earlier runs."""
    monkeypatch.setattr(database, "MAX_STEPS", 20_000)
    monkeypatch.setattr(database, "STEPS_PER_CHECK", 200)

    def insert(rows):
        return [f"WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT {rows}) INSERT INTO t SELECT i FROM n"]

    def fails(rows, tried=()):
        return isinstance(decode_reply(commit(member_with([FTS5], tried), insert(rows))[0]).reply, Failure)

    too_many = bisect_left(range(1000), True, key=fails)
    for rows in (3, 5, 7):
        assert not fails(too_many - 1, insert(rows))
        assert fails(too_many, insert(rows))


@pytest.mark.parametrize("check", ["PRAGMA integrity_check", "SELECT * FROM pragma_quick_check"])
def test_integrity_check_sees_the_present_index(check):
    """The connection that reads has cached an earlier one."""
    member = Member(FTS5, INSERT)
    for _ in range(3):
        assert member.read("SELECT * FROM t('word')").rows
        member.execute(INSERT, "INSERT INTO t (t) VALUES ('optimize')")
        assert member.read(check).rows == [("ok",)]


@pytest.mark.parametrize("table", [[FTS4], [FTS4, AUTOMERGE, "INSERT INTO t (t) VALUES ('automerge=0')"], [FTS5]])
def test_ordinary_transactions_keep_their_connection(table):
    """A new one would have to read the whole schema again."""
    member = member_with([*BOOKS, *table])
    connection = member.state_machine._octopii_file.writer._connection
    for texts in [INSERT] * 3, [DEFER, ORPHAN], ["DELETE FROM t WHERE rowid = 2"], ["DELETE FROM book"], [INSERT]:
        commit(member, texts)
    assert member.state_machine._octopii_file.writer._connection is connection


def test_new_connection_runs_no_view():
    """This one would do its work even under `WHERE 0`, and another might never end."""
    calls = []

    class Counting(sql.SqliteStateMachine):
        sql_functions = (sql.Function("work", calls.append, arguments=1),)

    view = "CREATE VIEW v AS WITH m AS (SELECT work(a) i FROM t GROUP BY a) SELECT * FROM m x FULL JOIN m y USING (i)"
    Member("CREATE TABLE t (a)", INSERT, view, "DROP VIEW v", cls=Counting)
    assert calls == []


EMPTY_ROWS = {  # the option of the table, and what writes the row
    "empty text": ("contentless_delete", ["INSERT INTO t VALUES ('')"]),
    "abbreviated option": ("contentless", ["INSERT INTO t VALUES (NULL)"]),
    "after the last segment": ("contentless_delete", [INSERT, "SAVEPOINT flush", "INSERT INTO t VALUES ('!')"]),
    "trigger of an unhashed statement": ("contentless_delete", ["INSERT INTO u VALUES (1)", "DELETE FROM u"]),
}


def with_empty_row(case="empty text", version=CLUSTER_VERSION):
    """Return two members that have committed a row without a word. Only the second has restarted since."""
    option, writes = EMPTY_ROWS[case]
    setup = [
        f"CREATE VIRTUAL TABLE t USING fts5(a, content='', {option}=1)",
        "CREATE TABLE u (a)",
        "CREATE TRIGGER emptied AFTER DELETE ON u BEGIN INSERT INTO t VALUES (''); END",
    ]
    members = [member_with(setup, version=version) for _ in range(2)]
    for member in members:
        commit(member, writes)
    members[1].restart()
    return members


@pytest.mark.parametrize("case", EMPTY_ROWS)
def test_row_without_a_word_counts_for_no_later_transaction(case):
    """FTS5 would add it to the next segment that the connection writes."""
    running, restarted = with_empty_row(case)
    assert commit(running, [INSERT]) == commit(restarted, [INSERT])


@pytest.mark.parametrize("case", EMPTY_ROWS)
def test_row_without_a_word_counts_as_before_in_an_earlier_cluster_version(case):
    """A member of release 1.6 counts it."""
    running, restarted = with_empty_row(case, version=EMPTY_ROWS_VERSION - 1)
    assert commit(running, [INSERT]) != commit(restarted, [INSERT])


def test_row_without_a_word_from_an_earlier_cluster_version_is_forgotten():
    """The new version may become active between two transactions of one connection."""
    running, restarted = members = with_empty_row(version=EMPTY_ROWS_VERSION - 1)
    for member in members:
        member.environment.cluster_version = EMPTY_ROWS_VERSION
    assert commit(running, [INSERT]) == commit(restarted, [INSERT])


@pytest.mark.parametrize(
    "successor",
    [
        [FTS5, INSERT],
        ["CREATE TABLE t_docsize (a, b, c)", "INSERT INTO t_docsize (a) VALUES (CAST(x'ff' AS TEXT))"],
        ["CREATE TABLE t_docsize (a, b, c AS (a))", "INSERT INTO t_docsize (a) VALUES (1)"],
    ],
)
def test_table_that_replaces_a_contentless_one_takes_rows_in_the_same_transaction(successor):
    """The connection still knows the old table by that name."""
    member = member_with(["CREATE VIRTUAL TABLE t USING fts5(a, content='', contentless_delete=1)"])
    reply, _ = commit(member, ["DROP TABLE t", *successor])
    assert not isinstance(decode_reply(reply).reply, Failure)


def test_table_with_the_name_of_a_shadow_table_is_hashed():
    """An R-tree has no table NAME_docsize."""
    member = member_with(["CREATE VIRTUAL TABLE t USING rtree(id, a, b)", "CREATE TABLE t_docsize (a)"])
    assert commit(member, [])[1] != commit(member, ["INSERT INTO t_docsize VALUES (1)"])[1]


def test_transaction_beside_the_writer_sees_the_same_tables():
    """Otherwise it would have a conflict at its first write."""
    setup, _, later = CASES["loaded tables"]
    query = Try(Transaction(0.0, SEED + 1, statements(later), [], turn=0))
    assert member_with(setup, [INSERT]).query(query) == member_with(setup).query(query)
