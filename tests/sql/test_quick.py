"""A statement runs on the node's thread only while it cannot hold that thread up, and has its usual effect there."""

import os
import subprocess
import sys
from unittest.mock import Mock

import apsw
import pytest

from octopii import sql
from octopii.machine_api.quick import query_quickly
from octopii.machines import CompositeStateMachine, KvStateMachine
from octopii.sql.engine import database, quick, reads, vfs
from octopii.sql.messages import (
    Commit,
    Continue,
    Expected,
    NeedsTry,
    Read,
    Statement,
    Transaction,
    Try,
    decode_reply,
    encode,
)
from octopii.store.messages import GetKey
from octopii.testing.cluster import LocalCluster
from octopii.wire.access import ClientRole
from octopii.wire.requests import Consistency, StoreQuery
from tests.sql.member import SEED, Member
from tests.support.waiting import wait_until

SCHEMA = (
    "CREATE TABLE item (id INTEGER PRIMARY KEY, name varchar(10), key char(32) CHECK (json_valid(key) OR key IS NULL))",
    "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 9000) INSERT INTO item SELECT i, 'a', 1 FROM n",
    "INSERT INTO item VALUES (0, zeroblob(2000000), 1)",
)
BY_KEY = "SELECT name FROM item WHERE id = ?"
INSERT = "INSERT INTO other (a) VALUES (?)"


class WithFunctions(sql.SqliteStateMachine):
    sql_functions = (sql.Function("upper", str.upper, arguments=1), sql.Function("twice", lambda a: a * 2, arguments=1))


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy host makes no statement slow."""
    monkeypatch.setattr(reads, "QUICK_SECONDS", 1000.0)
    monkeypatch.setattr(quick, "MAX_SECONDS", 1000.0)
    monkeypatch.setattr(quick, "USUAL_SECONDS", 1000.0)


def quickly(member, query):
    reply = query_quickly(member.state_machine, encode(query))
    return reply and decode_reply(reply)


def read(text, *values):
    return Read(Statement(text, [list(values)]))


def learn(member, query, runs=quick.FIRST_RUNS):
    return [member.query(query) for _ in range(runs)][-1]


class OpenTrial:
    """A transaction that has run a statement often enough."""

    def __init__(self, member, text, value):
        self.member, self.text, self.statements, self.expected = member, text, [], []
        first = Statement(text, [[value]])
        self._keep(first, member.query(Try(Transaction(0.0, SEED, [first], [], True, 0))))
        for _ in range(quick.FIRST_RUNS):
            self.run(value, member.query)

    def _keep(self, statement, tried):
        self.statements.append(statement)
        self.expected.append(Expected(tried.digest, None, tried.time))

    def run(self, value, query=None):
        statement = Statement(self.text, [[value]])
        message = Continue(0.0, SEED, len(self.statements), statement)
        reply = query(message) if query else quickly(self.member, message)
        if reply not in (None, NeedsTry()):
            self._keep(statement, reply)
        return reply

    def commit(self, member):
        """Return the reply, and the hash of the changed rows."""
        message = Commit(Transaction(0.0, SEED, self.statements, self.expected, True, 0))
        return member.state_machine.apply(encode(message)), member.state_machine._octopii_file.writer.row_changes.total


@pytest.mark.parametrize(
    "text", [BY_KEY, f"{BY_KEY}; -- a comment", "SELECT count(*), max(lower(name)) FROM item WHERE id BETWEEN 1 AND ?"]
)
def test_read_runs_quickly_once_it_is_known(text):
    """Its reply is the same."""
    member, query = Member(*SCHEMA), read(text, 3)
    learn(member, query, 1)
    assert quickly(member, query) is None
    assert learn(member, query) == quickly(member, query)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("definition", "text"),
    [
        ("SELECT 1", "SELECT 'a' LIKE ?"),
        ("SELECT 1", "SELECT upper(?)"),
        ("SELECT 1", "SELECT twice(?)"),
        ("SELECT 1", "SELECT random(), ?"),
        ("SELECT 1", "SELECT * FROM json_each(?)"),
        ("CREATE VIEW other AS SELECT id FROM item WHERE name LIKE '%a%'", "SELECT * FROM other WHERE id = ?"),
        ("CREATE VIRTUAL TABLE other USING fts5(a)", "SELECT * FROM other(?)"),
        ("CREATE VIRTUAL TABLE other USING fts5(a)", "SELECT count(*), ? FROM OTHER"),
        ("CREATE TABLE other (a, b AS (instr(a, a)))", "SELECT b, ? FROM other"),
    ],
)
def test_read_that_may_have_a_long_step_never_runs_quickly(definition, text):
    """Its text need not show that."""
    member = Member(*SCHEMA, definition, cls=WithFunctions)
    assert learn(member, read(text, "1")).columns
    assert quickly(member, read(text, "1")) is None


@pytest.mark.parametrize(
    ("definition", "is_quick"),
    [
        ("CREATE INDEX plain ON other (lower(a))", True),
        ("CREATE INDEX partial ON other (a) WHERE a GLOB '*a*'", False),
        ("ALTER TABLE other ADD b CHECK (\"twice\"(a) != '')", False),
        ("CREATE TRIGGER copy AFTER INSERT ON other BEGIN SELECT replace(new.a, 'a', 'b'); END", False),
    ],
)
def test_write_runs_quickly_unless_its_table_hides_a_long_step(definition, is_quick):
    """Indexes, checks and triggers run with it."""
    trial = OpenTrial(Member("CREATE TABLE other (a)", definition, cls=WithFunctions), INSERT, "a")
    assert (trial.run("b") is not None) is is_quick


def test_text_is_checked_again_after_a_change_of_the_schema():
    """A view has taken the place of its table."""
    member, query = Member("CREATE TABLE other (a)"), read("SELECT a FROM other")
    assert learn(member, query) == quickly(member, query)
    member.execute("DROP TABLE other", "CREATE VIEW other AS SELECT 'a' LIKE 'a' AS a")
    learn(member, query)
    assert quickly(member, query) is None


@pytest.mark.parametrize(
    ("text", "harmless", "harmful"),
    [
        (BY_KEY, 1, 0),
        ("SELECT sum(key) FROM item WHERE id BETWEEN 1 AND ?", 1, 9000),
    ],
    ids=["large value", "many steps"],
)
def test_read_is_stopped_at_a_limit_and_comes_back_later(text, harmless, harmful):
    """The apply thread has no such limits."""
    member = Member(*SCHEMA)
    member.read("SELECT sum(key) FROM item WHERE id > 0")
    assert learn(member, read(text, harmless)) == quickly(member, read(text, harmless))
    assert quickly(member, read(text, harmful)) is None
    assert member.query(read(text, harmful)).rows
    assert quickly(member, read(text, harmless)) is None
    assert learn(member, read(text, harmless), quick.RUNS_AFTER_READ) == quickly(member, read(text, harmless))


@pytest.mark.slow_variants
@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="needs Linux")
@pytest.mark.parametrize(("is_cached", "pages", "rows"), [(True, 256, [("b",)]), (True, 1, None), (False, 256, None)])
def test_read_takes_only_a_few_pages_that_the_kernel_has(monkeypatch, is_cached, pages, rows):
    """A commit has emptied SQLite's own cache. No call may wait for the disk."""
    member, query, preadv = Member(*SCHEMA), read(BY_KEY, 1), os.preadv
    learn(member, query)
    member.execute("UPDATE item SET name = 'b' WHERE id = 1")

    def read_page(descriptor, buffers, offset, flags):
        if flags == os.RWF_NOWAIT and not is_cached:
            raise BlockingIOError
        return preadv(descriptor, buffers, offset)

    with monkeypatch.context() as patch:
        patch.setattr(quick, "MAX_PAGES", pages)
        patch.setattr(os, "preadv", read_page)
        patch.setattr(vfs, "_read", blocking := Mock())
        assert getattr(quickly(member, query), "rows", None) == rows
    blocking.assert_not_called()
    assert member.query(query).rows == [("b",)]


@pytest.mark.slow_variants
@pytest.mark.parametrize("last", [2, 0, 8000], ids=["quick", "large row", "cold page"])
def test_transaction_commits_as_on_a_member_that_has_not_tried_it(monkeypatch, last):
    """If its last statement is stopped, the client is told to send the earlier ones again."""
    other = Member(*SCHEMA)
    member = other.restored()
    trial = OpenTrial(member, "UPDATE item SET key = key + 1 WHERE id = ?", 1)
    if last == 8000:
        monkeypatch.setattr(quick, "MAX_PAGES", 0)
    assert trial.run(1) is not None
    if trial.run(last) is None:
        assert trial.run(last, member.query) == NeedsTry()
    assert len(trial.statements) == quick.FIRST_RUNS + 2 + (last == 2)
    assert trial.commit(member) == trial.commit(other)
    total = "SELECT sum(key) - count(*) FROM item"
    assert member.read(total).rows == other.read(total).rows == [(len(trial.statements),)]


@pytest.mark.parametrize("is_quick", [False, True])
def test_commit_keeps_no_write_that_ran_under_lower_limits(monkeypatch, is_quick):
    """The function stands for any that silently depends on them. Without a quick statement, the trial is kept."""
    limits = []

    def limit():
        limits.append(member.state_machine._octopii_file.writer._connection.limit(apsw.SQLITE_LIMIT_LENGTH))
        return limits[-1]

    class WithLimit(sql.SqliteStateMachine):
        sql_functions = (sql.Function("length_limit", limit, arguments=0),)

    monkeypatch.setattr(quick.QuickRules, "allows", lambda *_: True)
    member = Member("CREATE TABLE other (a, b)", cls=WithLimit)
    trial = OpenTrial(member, "INSERT INTO other VALUES (length_limit(), ?)", 1)
    trial.run(1, None if is_quick else member.query)
    assert (quick.MAX_QUICK_VALUE_BYTES in limits) is is_quick
    limits.clear()
    trial.commit(member)
    assert len(limits) == (len(trial.statements) if is_quick else 0)
    assert member.read("SELECT DISTINCT a FROM other").rows == [(database.MAX_VALUE_BYTES,)]


def test_quick_statement_is_compiled_apart_from_that_of_the_commit():
    """The limit on values also applies to the texts in a compiled statement."""
    member = Member("CREATE TABLE other (a)")
    trial = OpenTrial(member, INSERT, "a")
    statistics = member.state_machine._octopii_file.writer._connection.cache_stats
    before = statistics()["misses"]
    assert None not in (trial.run("b"), trial.run("c"))
    assert statistics()["misses"] == before + 1


def test_slow_statement_after_a_quick_one_begins_the_transaction_again():
    """Otherwise the commit would have to repeat all slow statements within one timeout."""
    member = Member(*SCHEMA)
    trial = OpenTrial(member, "UPDATE item SET key = 2 WHERE id BETWEEN 1 AND ?", 1)
    assert trial.run(1) is not None
    assert trial.run(1, member.query) != NeedsTry()
    assert trial.run(9000, member.query) == NeedsTry()


def test_transaction_has_no_quick_statement_under_cluster_version_5():
    """Its commit would run it again with what the connection remembers of the first run, unlike other members."""
    member = Member()
    member.environment.cluster_version = 5
    member.execute("CREATE TABLE other (a)")
    assert OpenTrial(member, INSERT, "a").run("b") is None


def test_transaction_with_a_slow_statement_stays_on_the_apply_thread():
    """A stop would make it run that statement again."""
    member = Member(*SCHEMA)
    trial = OpenTrial(member, "UPDATE item SET key = 2 WHERE id BETWEEN 1 AND ?", 1)
    trial.run(9000, member.query)
    assert trial.run(1) is None


def test_transaction_stays_on_the_apply_thread_beside_a_virtual_table():
    """Any later statement can make FTS4 write its index, and that drops a block which exceeds the limit on values."""
    member = Member("CREATE TABLE other (a)", "CREATE VIRTUAL TABLE words USING fts4(a)")
    assert OpenTrial(member, INSERT, "a").run("b") is None


@pytest.mark.parametrize(("limit", "has_result"), [("MAX_SECONDS", False), ("USUAL_SECONDS", True)])
def test_read_that_takes_long_returns_to_the_apply_thread(monkeypatch, limit, has_result):
    """A few steps can be slow too, for example behind a large value."""
    member, query = Member(*SCHEMA), read("SELECT sum(key) FROM item WHERE id BETWEEN 1 AND ?", 200)
    learn(member, query)
    monkeypatch.setattr(quick, limit, 0.0)
    assert (quickly(member, query) is not None) is has_result
    assert quickly(member, query) is None


@pytest.mark.slow
def test_file_keeps_its_lock_when_a_connection_is_replaced():
    """Without it, another process that looks at the file would delete SQLite's log."""
    member, query = Member(*SCHEMA).restored(), read(BY_KEY, 1)
    learn(member, query)
    quickly(member, read(BY_KEY, 8000))
    member.execute("CREATE TABLE other (a)")
    member.query(query)
    path = member.state_machine._octopii_file.path
    look = "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('SELECT * FROM other'); db.close()"
    subprocess.run([sys.executable, "-c", look, path], check=True)
    assert os.path.exists(f"{path}-wal")


def test_node_whose_tick_is_due_answers_nothing_by_itself(tmp_path):
    """Many clients together must not delay its heartbeats."""

    def ask(driver):
        driver._next_tick = 0.0
        return driver.transport.answer_at_once(request, ClientRole.READ)

    request = StoreQuery(request_id=1, consistency=Consistency.STALE, commands=[encode(GetKey("a"))])
    with LocalCluster(KvStateMachine, nodes=1, directory=tmp_path) as cluster:
        on_driver = cluster.leader._thread.run_on_driver
        wait_until(lambda: on_driver(lambda driver: driver.transport.answer_at_once(request, ClientRole.READ)))
        assert on_driver(ask) is None


def test_error_of_a_quick_statement_does_not_count():
    """The limit on values also cuts SQLite's message, which all members have to agree on."""
    table = f"CREATE TABLE other (a CHECK (a IN {tuple(range(10**12, 10**12 + 1400))}))"
    trial = OpenTrial(Member(table), INSERT, 10**12)
    assert trial.run(10**12) is not None
    assert trial.run(0) is None


def test_texts_have_a_limit(monkeypatch):
    """The oldest is forgotten."""
    monkeypatch.setattr(quick, "MAX_TEXTS", 2)
    member, queries = Member(*SCHEMA), [read(f"SELECT {number}") for number in range(3)]
    for query in queries:
        learn(member, query)
    assert [quickly(member, query) is not None for query in queries] == [False, True, True]


def test_subclass_sees_every_query():
    """Its `query` may check or count them."""

    class Counting(sql.SqliteStateMachine):
        def query(self, command):
            return super().query(command)

    member = Member(*SCHEMA, cls=Counting)
    learn(member, read(BY_KEY, 1))
    assert quickly(member, read(BY_KEY, 1)) is None


def with_class():
    return CompositeStateMachine({"kv": KvStateMachine, "db": sql.SqliteStateMachine})


@pytest.mark.slow_variants
@pytest.mark.parametrize(("factory", "part"), [(sql.SqliteStateMachine, None), (with_class, None), (with_class, "db")])
def test_node_answers_most_statements_without_its_apply_thread(tmp_path, factory, part):
    """That holds for reads, and within a transaction."""
    with LocalCluster(factory, nodes=1, directory=tmp_path) as cluster:
        db = sql.connect(cluster.client, transactions="locking", part=part)
        db.execute("CREATE TABLE other (a)")
        with db:
            assert [db.execute(INSERT, (number,)).lastrowid for number in range(60)] == list(range(1, 61))
        for number in range(60):
            assert db.execute("SELECT a FROM other WHERE rowid = ?", (number + 1,)).fetchall() == [(number,)]
        assert cluster.leader._thread.driver.replica.calls.queries._count < 60
