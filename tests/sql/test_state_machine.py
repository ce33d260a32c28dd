"""`SqliteStateMachine` without a cluster: what one member has tried, read or restored never changes a result."""

import os
import subprocess
import sys

import apsw
import pytest

from octopii import CommandError
from octopii.sql.engine import database
from octopii.sql.messages import (
    Commit,
    Conflict,
    Continue,
    Expected,
    Failure,
    NeedsTry,
    NeedsWrite,
    Read,
    Result,
    Statement,
    Transaction,
    Try,
    decode_reply,
    encode,
)
from tests.sql.long_queries import numbers
from tests.sql.member import SEED, Member

MAX_ROW_ID = 2**63 - 1


# --- the history of a member ------------------------------------------------------------------------------------------


def test_columns_follow_the_schema() -> None:
    """A statement that ran before a change of the schema returns the new columns afterwards."""
    member, select = Member("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"), "SELECT * FROM t"
    assert member.read(select) == member.begin(select)
    member.execute("ALTER TABLE t ADD COLUMN b")
    assert member.execute(select) == member.read(select) == Result([("a", None), ("b", None)], [(1, None)])
    assert member.execute(select, "ALTER TABLE t DROP COLUMN a", select).columns == [("b", None)]


def test_statistics_that_were_only_tried_change_no_plan() -> None:
    """SQLite keeps the statistics of ANALYZE after a rollback. They must not change the order of rows."""
    member = Member(
        "CREATE TABLE t (a, b, n)",
        "CREATE INDEX by_a ON t (a, n)",
        "CREATE INDEX by_b ON t (b, n DESC)",
        "ANALYZE",
        f"INSERT INTO t SELECT n / 2, 0, n FROM {numbers(500)}",
    )
    member.begin("ANALYZE")
    select = "SELECT n FROM t WHERE a = 5 AND b = 0"
    assert member.execute(select) == member.restored().execute(select)


@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA schema_version",
        "SELECT * FROM pragma_schema_version",
        "EXPLAIN SELECT * FROM t",
        "PRAGMA table_list",
        "SELECT * FROM sqlite_schema",
        "SELECT changes(), total_changes(), last_insert_rowid()",
        "PRAGMA defer_foreign_keys",
    ],
)
def test_a_restored_member_has_the_same_results(sql: str) -> None:
    """What SQLite keeps per connection or per file is the same after a restore, or cannot be read."""
    member = Member("CREATE TABLE t (a)", *(f"CREATE TABLE t{n} (a)" for n in range(12)), "DROP TABLE t3")
    member.execute("INSERT INTO t VALUES (1)")
    member.begin("PRAGMA defer_foreign_keys=ON")
    assert member.execute(sql) == member.restored().execute(sql)


def test_a_trial_ends_with_the_next_command() -> None:
    """Rows that were only tried are in no read, snapshot or commit."""
    member = Member("CREATE TABLE t (a)")
    member.begin("INSERT INTO t VALUES (1)")
    select = "SELECT a FROM t"
    assert member.read(select).rows == member.restored().read(select).rows == []
    assert member.query(Continue(0.0, SEED, 1, Statement(select))).result.rows == [(1,)]
    assert member.execute(select).rows == []
    assert member.query(Continue(0.0, SEED, 2, Statement(select))) == NeedsTry()
    assert member.read("WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x") == NeedsWrite()


def test_a_snapshot_has_the_state_of_its_start() -> None:
    """Later commands and a restore do not change a snapshot that is being copied. A short one is not restored."""
    member = Member("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
    copy = member.state_machine.snapshot()
    member.execute("DROP TABLE t")
    member.state_machine.restore(memoryview(b""))
    data = memoryview(b"".join(copy()))
    member.state_machine.restore(data)
    with pytest.raises(ValueError, match="bytes instead of"):
        member.state_machine.restore(data[:-1])
    assert member.read("SELECT a FROM t").rows == [(1,)]
    assert len([name for name in os.listdir(member.state_machine.scratch_dir) if name.endswith(".db")]) == 1


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "statements",
    [
        ["CREATE TABLE u (at DEFAULT (datetime('now', 'localtime')))"],
        ["CREATE VIEW v AS SELECT date('now', 'localtime')"],
        ['CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET a = "time" /**/ (\'now\', "UTC"); END'],
        [Statement("SELECT ?, datetime(min(1, 2), ?)", [[1, "LocalTime"]])],
        [Statement("SELECT datetime('now', :zone)", [{"zone": "UTC"}])],
        ["CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('x')", "SELECT rank FROM f('x')"],
        ["CREATE VIRTUAL TABLE temp.f USING fts5(a)"],
        ["CREATE VIRTUAL TABLE temp.f USING fts3tokenize(simple)"],
        ["CREATE TRIGGER temp.g AFTER INSERT ON t BEGIN SELECT 1; END"],
        ["PRAGMA temp.user_version = 1"],
        ["CREATE VIRTUAL TABLE pages USING dbstat"],
        [Statement("SELECT fts3_tokenizer(?)", [["simple"]])],
        [f"UPDATE t SET rowid = {MAX_ROW_ID}"],
        [f"INSERT INTO t (rowid) VALUES ({MAX_ROW_ID}), (NULL)"],
    ],
    ids=lambda statements: str(statements[0])[:60],
)
def test_detours_are_refused_too(statements: list[str | Statement]) -> None:
    """Defaults, views, triggers, parameters and other names do not lead to what differs between hosts."""
    member = Member()
    member.execute("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
    reply = member.execute(*statements)
    assert isinstance(reply, Failure)
    assert "refused" in reply.message


@pytest.mark.parametrize(
    "statements",
    [
        ["CREATE TABLE u (a DEFAULT (sin(1)))", "INSERT INTO u DEFAULT VALUES"],
        ["ALTER TABLE t ADD COLUMN b AS (exp(a))", "SELECT b FROM t"],
    ],
)
def test_cluster_version_2_refuses_detours_to_mathematical_functions(statements: list[str]) -> None:
    member = Member()
    member.environment.cluster_version = 2
    member.execute("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
    assert "refused" in member.execute(*statements).message


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("expression", "is_modifier"),
    [
        ("date(iif(? = 'UTC', '2026-03-01', 0))", False),
        ("strftime('%Y-%m-%d', substr('2026-03-01' || ?, 1, 10), '+0 days')", False),
        ("date((SELECT '2026-03-01' WHERE 'localtime' NOT IN (1, ?)))", False),
        ("date(date('2026-03-01', '+0 days') || substr(?, 9))", False),
        ("date('now', ?)", True),
        ("strftime('%Y', 'now', ?)", True),
        ("date(min(1, 2), '+1 day', lower((?)))", True),
        ("date(coalesce(time('now', ?), 0))", True),
        ("date('now', (SELECT date(0) WHERE 0 UNION SELECT ?))", True),
        ("date('now', coalesce(date(?), 0))", True),
    ],
)
def test_only_modifiers_count_as_local_time_from_cluster_version_4(expression: str, is_modifier: bool) -> None:
    """Django passes the zone "UTC" to a function inside `date(...)`. A trial from before the upgrade does not count."""
    member, statement = Member(), Statement(f"SELECT {expression}", [["UTC"]])
    environment = member.state_machine.clock.octopii_environment
    environment.cluster_version = 3
    tried = member.query(Try(Transaction(0.0, 1, [statement], [], turn=0)))
    assert "refused" in tried.result.message
    assert member.query(Read(statement)) == tried.result
    environment.cluster_version = 4
    commit = Commit(Transaction(0.0, 1, [statement], [Expected(tried.digest, None, tried.time)], turn=0))
    assert isinstance(decode_reply(member.state_machine.apply(encode(commit))).reply, Conflict) != is_modifier
    slow = Statement(f"{statement.sql} FROM {numbers(10_000)} WHERE n = 1", statement.parameters)
    for reply in (member.query(Read(statement)), member.execute(statement), member.restored().query(Read(slow))):
        assert (reply == tried.result) if is_modifier else (reply.rows == [("2026-03-01",)])
    old = Member()
    old.state_machine.clock.octopii_environment.cluster_version = 3
    assert old.execute(statement).message == tried.result.message


def test_utc_is_an_ordinary_text() -> None:
    """Only as an argument of a date function is 'utc' a modifier."""
    statement = Statement("SELECT 'UTC', ?, date(?), ? -- date('now', 'utc')", [["utc", "2001-02-03", "utc"]])
    assert Member().execute(statement).rows == [("UTC", "utc", "2001-02-03", "utc")]


def test_odd_input_has_a_result() -> None:
    """No statement raises an exception or takes exponential time. Other bytes are rejected."""
    member = Member()
    sizes = "SELECT length(randomblob('x')), length(randomblob(NULL)), length(randomblob('3'))"
    assert member.execute(sizes).rows == [(1, 1, 3)]
    for sql in ("SELECT randomblob(1e999)", "SELECT 1\0 2", "SELECT CAST(x'ff' AS TEXT)", "SELECT :a"):
        assert isinstance(member.execute(sql), Failure), sql
    assert member.execute("/**/" * 100 + "SELECT 1").rows == [(1,)]
    for call in (member.state_machine.apply, member.state_machine.query):
        with pytest.raises(CommandError, match="connect"):
            call(b"SELECT 1")


# --- limits and errors of the host ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_steps_are_limited_per_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many short statements reach the limit as one long one does, and nothing is committed."""
    monkeypatch.setattr(database, "MAX_STEPS", 1_000_000)
    member = Member("CREATE TABLE t (a)")
    insert = f"INSERT INTO t SELECT count(*) FROM {numbers(10_000)}"
    assert member.execute(Statement(insert, [[]] * 4)).row_count == 4
    assert "MAX_STEPS" in member.execute(Statement(insert, [[]] * 20)).message
    for run in (member.execute, member.read, member.begin):
        assert "MAX_STEPS" in run(f"SELECT count(*) FROM {numbers(10**12)}").message
    assert member.read("SELECT count(*) FROM t").rows == [(4,)]


@pytest.mark.slow
def test_the_limit_of_steps_never_interrupts_a_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """FTS5 runs statements during COMMIT. They do not count, because an interrupt there would stop the member."""
    member = Member("CREATE VIRTUAL TABLE f USING fts5(a)")
    monkeypatch.setattr(database, "STEPS_PER_CHECK", 100)
    monkeypatch.setattr(database, "MAX_STEPS", 1000)
    member = member.restored()
    words = " ".join(f"w{number}" for number in range(20_000))
    for _ in range(8):
        assert isinstance(member.execute(f"INSERT INTO f VALUES ('{words}')"), Result)


def test_limits_of_size_have_names() -> None:
    """The error for a large value or result names its limit."""
    member = Member()
    assert "MAX_RESULT_BYTES" in member.read(f"SELECT zeroblob(100000) FROM {numbers(1000)}").message
    assert "MAX_VALUE_BYTES" in member.execute("SELECT zeroblob(10000000)").message


@pytest.mark.slow
def test_a_large_sort_takes_little_memory() -> None:
    """Sorting 100 MB uses files."""
    member = Member()
    before = apsw.memory_used()
    apsw.memory_high_water(True)
    sort = f"SELECT count(*) FROM (SELECT printf('%10000d', n) AS x FROM {numbers(10_000)} GROUP BY x)"
    assert member.read(sort).rows == [(10_000,)]
    assert 0 < apsw.memory_high_water() - before < 50 << 20


def test_used_up_row_ids_are_no_full_disk() -> None:
    """SQLite has one code for both. This one is a result."""
    member = Member(
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT)",
        f"INSERT INTO sqlite_sequence VALUES ('t', {MAX_ROW_ID})",
    )
    assert "no row id is left" in member.execute("INSERT INTO t DEFAULT VALUES").message


FAILING_DISK = """
import resource, pytest
from tests.sql.member import Member
used, new = Member("CREATE TABLE t (a)"), Member()
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
for member in (used, new):
    with pytest.raises(OSError, match="SQLite"):
        print(member.execute("CREATE TABLE u (a)"))
"""


@pytest.mark.slow
def test_a_failing_disk_is_no_result() -> None:
    """If SQLite cannot write, at a commit or when it opens its file, `apply` raises `OSError`: the member stops."""
    ran = subprocess.run([sys.executable, "-c", FAILING_DISK], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
