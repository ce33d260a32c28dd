"""Connections with `transactions="locking"`: the turn, and the habits of the module `sqlite3`."""

import asyncio
import gc
import json
import math
import re
import sqlite3
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from octopii import BlockingClient, CallTimeout, Config, OctopiiNode, sql
from octopii.client import direct, driver
from octopii.client.api import lock_list
from octopii.client.api.calls import query_kind
from octopii.client.api.locks import BlockingLock, default_holder
from octopii.client.core.protocol import ClientProtocol
from octopii.sql import messages
from octopii.sql.client import channel, turn
from octopii.sql.engine import database, reads
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke
from tests.sql.locking_connections import cluster, connect, increment, queue, rows
from tests.sql.long_queries import numbers
from tests.support.waiting import wait_until

__all__ = ["cluster", "connect"]  # fixtures

# --- the turn ---------------------------------------------------------------------------------------------------------


def test_a_commit_that_a_deferred_key_fails_keeps_the_turn(cluster, connect):
    """The transaction may go on, so no other writer may come between its statements."""
    db = connect(foreign_keys=True)
    db.execute("BEGIN IMMEDIATE")
    db.execute("CREATE TABLE child (parent REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    db.execute("INSERT INTO child VALUES (7)")
    with pytest.raises(sql.IntegrityError):
        db.commit()
    assert len(queue(cluster)) == 1
    db.rollback()


@pytest.mark.slow
def test_writers_of_all_kinds_never_fail_a_holder(connect):
    """Locking transactions, single writes and optimistic transactions change one row. Only the last may conflict."""
    connect(autocommit=True).execute("INSERT INTO t VALUES (1, 0)")

    def increment(kind):
        db = connect(transactions="optimistic" if kind == "optimistic" else "locking", isolation_level="SERIALIZABLE")
        db.autocommit, commits = kind == "single", 0
        for _ in range(12):
            try:
                if kind == "single":
                    db.execute("UPDATE t SET n = n + 1")
                else:
                    db.execute("UPDATE t SET n = ?", (next(db.execute("SELECT n FROM t"))[0] + 1,))
                db.commit()
                commits += 1
            except sql.SerializationFailure as error:
                assert kind == "optimistic"
                # Without BEGIN, a program that takes this advice would lose updates.
                assert 'transactions="locking" and start with BEGIN' in str(error)  # noqa: PT017
        return commits

    with ThreadPoolExecutor(8) as pool:
        commits = sum(pool.map(increment, ["locking", "locking", "single", "optimistic"] * 2))
    assert rows(connect) == [(1, commits)]


@pytest.mark.parametrize("first", ["INSERT INTO t VALUES (1, 0)", "BEGIN IMMEDIATE"])
def test_a_writer_gives_up_after_the_busy_timeout(cluster, connect, first):
    """The error is SQLite's. The writer leaves the queue, readers go on, and the holder commits."""
    holder = connect()
    holder.execute(first)
    for options in ({}, {"autocommit": True}, {"transactions": "optimistic"}):
        other = connect(busy_timeout=0, **options)
        with pytest.raises(sql.OperationalError, match=r"^database is locked.*busy_timeout") as caught, other:
            other.execute("INSERT INTO t VALUES (2, 0)")
        assert caught.value.sqlite_errorname == "SQLITE_BUSY"
        assert queue(cluster) == [f"transaction of {default_holder()}"]
    assert rows(connect) == []
    holder.execute("REPLACE INTO t VALUES (1, 1)")
    holder.commit()
    assert queue(cluster) == []
    assert rows(connect) == [(1, 1)]


def test_a_waiting_writer_and_the_list_of_locks_name_the_holder(cluster, connect, monkeypatch):
    """They have its host, its process, and how long it has held the turn. Here that seems to be a day."""
    monkeypatch.setattr(lock_list, "time", SimpleNamespace(time=lambda: time.time() + 86_500))
    named = rf"transaction of {re.escape(default_holder())} \(for 86\d\d\d\.\d s\)"
    command = "locks", "--cluster", cluster.addresses[1]

    async def write():
        async with cluster.async_client() as client, sql.connect_async(client, autocommit=True, busy_timeout=0) as db:
            await db.execute("DELETE FROM t")

    with closing(connect()) as holder:
        holder.execute("BEGIN IMMEDIATE")
        for waiter in (lambda: connect(busy_timeout=0).execute("DELETE FROM t"), lambda: asyncio.run(write())):
            with pytest.raises(sql.OperationalError, match=f"^database is locked.*it is held by a {named};"):
                waiter()
        assert re.search(named, " ".join(invoke(*command).stdout.decode().split()))
        assert json.loads(invoke(*command, "--json").stdout)[0]["holders"][0]["held_seconds"] > 86_000


def test_writers_give_way_to_a_holder_that_names_no_process(cluster, connect):
    """A client of 1.2 enters the queue like this."""
    with BlockingLock(cluster.client, *messages.TURN, limit=1, ttl=None, timeout=5, holder="transaction"):
        with pytest.raises(sql.OperationalError, match=r"it is held by a transaction \(for "):
            connect(autocommit=True, busy_timeout=0).execute("DELETE FROM t")


@pytest.mark.slow
def test_every_end_of_a_transaction_frees_the_turn(cluster, connect):
    """A rollback, a failure that ends it, a commit without changes, `close` and the garbage collector."""

    def fail(db):
        with pytest.raises(sql.IntegrityError):
            db.execute("INSERT OR ROLLBACK INTO t VALUES (1, 0), (1, 0)")

    for end in (sql.Connection.rollback, sql.Connection.commit, sql.Connection.close, fail):
        db = connect()
        db.executescript("BEGIN; SELECT 1")
        assert queue(cluster) == [f"transaction of {default_holder()}"]
        end(db)
        assert queue(cluster) == []
    db = connect()
    db.execute("INSERT INTO t VALUES (1, 0)")
    del db
    gc.collect()
    connect(autocommit=True, busy_timeout=10).execute("INSERT INTO t VALUES (2, 0)")
    assert rows(connect) == [(2, 0)]


def test_closing_the_client_frees_the_turn(cluster, connect):
    """Its connection may still be open. Nothing is committed."""
    with BlockingClient(cluster.addresses[1]) as client:
        db = sql.connect(client, transactions="locking")
        db.execute("INSERT INTO t VALUES (1, 0)")
    assert queue(cluster) == []
    with pytest.raises(sql.OperationalError, match="nothing was committed"):
        db.commit()


@pytest.mark.parametrize("step", ["request", "wait"])
def test_a_timeout_of_the_turn_names_its_call(connect, monkeypatch, step):
    """Otherwise "may have been applied" seems to be about the statement."""

    async def time_out(*_):
        raise CallTimeout("the call may have been applied")

    holder = connect()
    holder.execute("INSERT INTO t VALUES (2, 0)")
    monkeypatch.setattr(turn.Turn, step, time_out)
    with pytest.raises(sql.OperationalError, match=r"^nothing was committed: the call that asks for the turn"):
        connect().execute("INSERT INTO t VALUES (1, 0)")


EXITS = """
import asyncio, sys
from octopii import sql

async def main():
    global db
    db = sql.connect_async(sys.argv[1], transactions="locking")
    await db.execute("INSERT INTO t VALUES (1, 0)")

asyncio.run(main())
other = sql.connect(sys.argv[1], transactions="locking", busy_timeout=0)
other.execute("INSERT INTO t VALUES (1, 0)")
"""


def test_a_program_that_ends_frees_the_turn(cluster, connect):
    """It need not close its connections, neither before its event loop ends nor before it exits."""
    ran = subprocess.run([sys.executable, "-c", EXITS, cluster.addresses[1]], capture_output=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")
    assert queue(cluster) == []


def test_a_holder_that_has_lost_its_turn_is_validated(cluster, connect):
    """It waits for the turn again, and commits only if its results are still the same."""
    for change, is_conflict in (("INSERT INTO t VALUES (2, 0)", False), ("UPDATE t SET n = 5 WHERE id = 1", True)):
        db, other = connect(isolation_level="SERIALIZABLE", check_same_thread=False), connect()
        db.execute("SELECT n FROM t WHERE id = 1")
        db.execute("REPLACE INTO t VALUES (1, 1)")
        db._channel._turn._lease.end_soon()
        other.execute(change)
        with ThreadPoolExecutor(1) as pool:
            commit = pool.submit(db.commit)
            wait_until(lambda: len(queue(cluster)) == 2)
            other.commit()
        assert isinstance(commit.exception(), sql.SerializationFailure if is_conflict else type(None))
    assert rows(connect) == [(1, 5), (2, 0)]


@pytest.mark.slow
def test_a_cancelled_task_leaves_no_turn_behind(cluster, connect):
    """It is cancelled after each number of steps of the event loop: in the queue, in a statement or in its commit."""

    async def write(client):
        async with sql.connect_async(client, transactions="locking") as db:
            await db.execute("INSERT INTO t (n) VALUES (1)")
            await db.execute("INSERT INTO t (n) VALUES (-1)")

    async def cancel_all():
        async with cluster.async_client() as client:
            for waits in range(12):
                tasks = [asyncio.create_task(write(client)) for _ in range(2)]
                for _ in range(waits):
                    await client.read_index()
                for task in tasks:
                    task.cancel()
                ends = await asyncio.gather(*tasks, return_exceptions=True)
                assert not [end for end in ends if isinstance(end, Exception)]
                async with sql.connect_async(client, transactions="locking", busy_timeout=10) as db:
                    await db.execute("BEGIN IMMEDIATE")

    asyncio.run(cancel_all())
    assert sum(n for _, n in rows(connect)) == 0


@pytest.mark.slow
def test_embedded_nodes_take_turns(tmp_path):
    """The same on an `OctopiiNode`, where a connection that is garbage frees the turn, too."""

    async def increment(node):
        async with sql.connect_async(node, transactions="locking", busy_timeout=10) as db:
            await db.execute("BEGIN")
            (n,) = await (await db.execute("SELECT count(*) FROM t")).fetchone()
            await db.execute("INSERT INTO t VALUES (?)", (n,))

    async def main():
        config = Config(bind_addr="127.0.0.1:0", data_dir=str(tmp_path), is_initial_leader=True)
        async with OctopiiNode(config, sql.SqliteStateMachine()) as node:
            db = sql.connect_async(node, transactions="locking")
            await db.execute("CREATE TABLE t (n UNIQUE)")
            await db.execute("INSERT INTO t VALUES (0)")
            with pytest.raises(sql.ProgrammingError, match="commit"):
                db.isolation_level = None
            del db
            gc.collect()
            await asyncio.gather(*(increment(node) for _ in range(10)))

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kills", [1, pytest.param(20, marks=pytest.mark.heavy)])
def test_no_transaction_fails_when_leaders_are_killed(octopii_cluster, kills):
    """Each one reads and increments the same row, without a retry."""
    cluster = octopii_cluster(sql.SqliteStateMachine)
    sql.connect(cluster.client, autocommit=True).executescript("CREATE TABLE t (n); INSERT INTO t VALUES (0)")
    committed, is_over = threading.Semaphore(0), threading.Event()

    def write():
        commits = 0
        with closing(sql.connect([*cluster.addresses.values()], transactions="locking", timeout=60)) as db:
            while not is_over.is_set():
                increment(db)
                commits += 1
                committed.release()
        return commits

    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(write) for _ in range(4)]
        try:
            for kill in range(kills + 1):
                while committed.acquire(blocking=False):
                    pass
                assert all(committed.acquire(timeout=60) for _ in range(6))
                if kill < kills:
                    cluster.restart(cluster.kill_leader())
        finally:
            is_over.set()
            commits = sum(future.result() for future in futures)  # a thread's error explains a failed wait
    for node in cluster.nodes.values():
        assert sql.connect(node, autocommit=True, timeout=60).execute("SELECT n FROM t").fetchall() == [(commits,)]


# --- costs ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def runs(monkeypatch):
    """Counts how often the node runs each statement. None is quick, or its commit would run it again."""
    monkeypatch.setattr(reads.Reader, "continue_quickly", lambda *_: None)
    counts, run, read_again = Counter(), database.Database.run, database.Database.read_again

    def count(self, statement):
        counts[statement.sql] += 1
        return run(self, statement)

    def count_again(self, statement, **options):
        if (result := read_again(self, statement, **options)) is not None:
            counts[statement.sql] += 1
        return result

    monkeypatch.setattr(database.Database, "run", count)
    monkeypatch.setattr(database.Database, "read_again", count_again)
    return counts


@pytest.fixture
def calls(monkeypatch):
    """Lists the calls on the client's thread: the consistency of each query, and the name of the others."""
    calls = []

    def count(name, method):
        def counted(*arguments, **options):
            calls.append(options.get("consistency", name))
            return method(*arguments, **options)

        return counted

    for name in ("propose", "query", "next_result", "adopt"):
        monkeypatch.setattr(ClientProtocol, name, count(name, getattr(ClientProtocol, name)))
    return calls


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("has_spare", [False, True])
def test_a_transaction_needs_one_call_for_each_statement_and_two_entries(
    cluster, connect, runs, calls, no_hand_over, monkeypatch, has_spare, is_explicit
):
    """One entry takes the turn and one commits. No statement waits for a round of heartbeats, or runs twice.

    With a spare connection, no statement needs the client's thread.
    """
    monkeypatch.setattr(direct, "QUERIES_BEFORE_DIALLING", 0 if has_spare else 100)
    monkeypatch.setattr(direct, "DIAL_SECONDS", 60.0)
    with BlockingClient(cluster.addresses[1]) as client, sql.connect(client, transactions="locking") as db:
        db.execute("INSERT INTO t (n) VALUES (1)")
        db.commit()
        calls.clear()
        if is_explicit:
            db.execute("BEGIN IMMEDIATE")
        for _ in range(10):
            db.execute("INSERT INTO t (n) VALUES (0)")
        db.commit()
        assert calls == ["propose", *[query_kind("stale")] * (0 if has_spare else 10), "propose"]
    assert runs["INSERT INTO t (n) VALUES (0)"] == 10


def test_a_write_in_autocommit_that_scans_30_000_rows_takes_no_turn(connect, calls):
    """It is one command. If its process were killed with the turn, all other writers would wait for its lease."""
    db = connect(autocommit=True)
    db.execute("INSERT INTO t (n) VALUES (0)")
    db.execute("CREATE TABLE u AS SELECT a.key AS n FROM json_each(?1) a, json_each(?1) b", [json.dumps([0] * 174)])
    calls.clear()
    assert db.execute("UPDATE t SET n = (SELECT sum(n) FROM u WHERE n % 2 = ?)", [1]).rowcount == 1
    assert calls == ["propose"]


def test_the_next_holder_waits_for_no_round_of_heartbeats(cluster, connect, calls, monkeypatch):
    """After a wait with a subscription, it sends its first statement once, as a stale query."""
    monkeypatch.setattr(channel, "NODE_WAIT_SECONDS", math.inf)
    monkeypatch.setattr(direct, "MIN_TIMEOUT_SECONDS", math.inf)
    holder, waiter = connect(), connect(check_same_thread=False)
    holder.execute("INSERT INTO t (n) VALUES (0)")
    with ThreadPoolExecutor(1) as pool, waiter, holder:
        calls.clear()
        inserted = pool.submit(waiter.execute, "INSERT INTO t (n) VALUES (1)")
        wait_until(lambda: "next_result" in calls)
        holder.commit()
        inserted.result()
    assert [call for call in calls if not isinstance(call, str)] == [query_kind("stale")]


@pytest.mark.parametrize("mode", ["locking", "optimistic"])
def test_readers_do_not_make_a_transaction_repeat_its_statements(connect, runs, mode):
    """That holds for plain reads, and for optimistic transactions, whose statements are not repeated either."""
    db, reader, optimistic = connect(transactions=mode), connect(), connect(transactions="optimistic")
    for _ in range(20):
        db.execute("INSERT INTO t (n) VALUES (0)")
        assert reader.execute("SELECT 1 FROM t").fetchall() == optimistic.execute("SELECT 2 FROM t").fetchall() == []
    db.commit()
    assert set(runs.values()) == {20}


def test_an_optimistic_writer_waits_for_a_long_transaction(connect, runs):
    """Its trial would make the holder of the turn repeat all statements."""
    db = connect()
    for _ in range(40):
        db.execute("INSERT INTO t (n) VALUES (0)")
    with pytest.raises(sql.OperationalError, match="database is locked"):
        connect(transactions="optimistic", busy_timeout=0).execute("UPDATE t SET n = 1")
    db.commit()
    assert runs == {"INSERT INTO t (n) VALUES (0)": 40}


def test_a_long_statement_does_not_repeat_its_transaction(connect, runs, monkeypatch):
    """Its steps are counted at once, up to the limit."""
    monkeypatch.setattr(database, "MAX_STEPS", 400_000)
    with connect() as db:
        for count in (1, 10_000, 10_001):
            db.execute(f"INSERT INTO t (n) SELECT count(*) FROM {numbers(count)}")
    assert list(runs.values()) == [1, 1, 1]
    with pytest.raises(sql.OperationalError, match="the statement takes more than 400,000 steps"):
        db.execute(f"INSERT INTO t (n) SELECT count(*) FROM {numbers(100_000)}")
    assert not db.in_transaction


# --- habits -----------------------------------------------------------------------------------------------------------

COUNTERS = "SELECT last_insert_rowid(), changes()"
HABITS = {
    "script": ["script: CREATE TABLE u (a); INSERT INTO t VALUES (1, 1); BEGIN; INSERT INTO t VALUES (2, 2)"],
    "script commits": ["INSERT INTO t VALUES (1, 1)", "script: SELECT 1", "ROLLBACK", "END"],
    "failing script": ["script: BEGIN; " + "".join(f"INSERT INTO t VALUES ({n % 5}, 0);" for n in range(7)), "COMMIT"],
    "schema": ["CREATE TABLE u (a)", "SELECT * FROM u", "BEGIN IMMEDIATE", "DROP TABLE t"],
    "autocommit": ["DELETE FROM t", "INSERT INTO t VALUES (1, 1)", "isolation_level", "INSERT INTO t VALUES (2, 2)"],
    "counters": [
        "INSERT INTO t VALUES (6, 0), (7, 0)", "COMMIT", COUNTERS, "INSERT INTO t (n) VALUES (last_insert_rowid())",
        "ROLLBACK", COUNTERS, "UPDATE t SET n = changes()", "DELETE FROM t WHERE 0", COUNTERS, "COMMIT", COUNTERS,
        "isolation_level", "INSERT INTO t (n) VALUES (last_insert_rowid())", COUNTERS, "DELETE FROM t WHERE 0",
        COUNTERS, "INSERT INTO t (n) VALUES (1)", "INSERT INTO t VALUES (20, 0), (6, 0)", COUNTERS,
    ],
    "savepoints": [
        "SAVEPOINT a", "INSERT INTO t VALUES (1, 1)", 'SAVEPOINT "A"', "SAVEPOINT b", "RELEASE a", "RELEASE b",
        "SAVEPOINT [a]", "ROLLBACK TO a", "RELEASE a", "SAVEPOINT c", "RELEASE SAVEPOINT 'a';", "RELEASE a",
    ],
    "deferred constraint": [
        "PRAGMA foreign_keys = ON", "CREATE TABLE u (t REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO u VALUES (1)", "COMMIT", "INSERT INTO t VALUES (1, 1)", "COMMIT", "SELECT * FROM u",
    ],
    "pragmas": [
        "PRAGMA journal_mode=WAL", "PRAGMA synchronous = NORMAL", "PRAGMA cache_size=-20000", "PRAGMA optimize",
        "PRAGMA main.temp_store(MEMORY)", "PRAGMA busy_timeout = 60000", "PRAGMA busy_timeout",
    ],
    "rank": [
        "CREATE VIRTUAL TABLE u USING fts5 (a)", "INSERT INTO u VALUES ('fox')", "COMMIT",
        "SELECT a FROM u('fox') ORDER BY rank",
    ],
}  # fmt: skip


def observe(connect, steps):
    """Return what a program sees of each step, and what is left after it has closed its connection."""
    seen = []
    with closing(connect()) as db:
        for step in steps:
            try:
                if step == "isolation_level":
                    db.isolation_level = None
                elif step.startswith("script: "):
                    db.executescript(step.removeprefix("script: "))
                else:
                    seen.append(db.execute(step).fetchall())
            except sqlite3.Error as error:
                seen.append(repr(error))
            seen.append((step, db.in_transaction, db.isolation_level))
    with closing(connect()) as db:
        return [*seen, db.execute("SELECT * FROM t").fetchall(), db.execute("PRAGMA table_info(u)").fetchall()]


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", HABITS)
def test_habits_of_sqlite3_hold(connect, tmp_path, name):
    """Each step has the result, the error and the transaction that it has with the module `sqlite3`."""
    plain = partial(sqlite3.connect, tmp_path / "plain.db")
    observe(plain, ["CREATE TABLE t (id INTEGER PRIMARY KEY, n)"])
    assert observe(connect, HABITS[name]) == observe(plain, HABITS[name])


def test_an_optimistic_connection_loses_nothing_silently(connect):
    """It warns if it drops what `sqlite3` would have committed. Its counters are those of the commit."""
    connect = partial(connect, transactions="optimistic")
    for script in ("CREATE TABLE u (a)", "INSERT INTO t VALUES (1, 1)"):
        db = connect()
        db.executescript(script)
        with pytest.warns(RuntimeWarning, match="without commit"):
            db.close()
    with pytest.warns(RuntimeWarning, match="without commit"):
        connect().execute("CREATE TABLE u (a)").close()
    with closing(connect()) as db:
        db.execute("INSERT INTO t (n) VALUES ('mine')")
        connect(isolation_level=None).execute("INSERT INTO t (n) VALUES ('other')")
        db.commit()
        assert (db.execute(COUNTERS).fetchall(), db.total_changes) == ([(2, 1)], 1)
        db.execute("DELETE FROM t")


@pytest.mark.parametrize("mode", ["locking", "optimistic"])
def test_each_statement_has_the_present_time(connect, monkeypatch, mode):
    """Replicated time stands still without log entries. The commit stores the times that the trial has shown."""
    start, db, seen = int(time.time()) + 1000, connect(transactions=mode), []
    for seconds in (start, start + 50):
        monkeypatch.setattr(time, "time", lambda: seconds)  # noqa: B023
        seen += db.execute("INSERT INTO t (n) VALUES (unixepoch(CURRENT_TIMESTAMP)) RETURNING *")
    monkeypatch.undo()
    connect(transactions="optimistic").execute("DELETE FROM t")  # ends the trial
    db.commit()
    assert rows(connect) == seen == [(1, start), (2, start + 50)]


@pytest.mark.parametrize(
    "setting", [{"transactions": "lock"}, {"isolation_level": "READ COMMITTED"}, {"busy_timeout": float("nan")}]
)
def test_wrong_settings_are_named(connect, setting):
    """They raise `ValueError` before anything is sent."""
    with pytest.raises(ValueError, match=next(iter(setting))):
        connect(**setting)


@pytest.mark.parametrize("limit", [0, 1])
def test_a_task_that_is_cancelled_without_a_leader_frees_the_turn(tmp_path, monkeypatch, limit):
    """`close` returns, and its client tells the next leader, unless `MAX_LINGERING` clients are waiting to do so."""
    monkeypatch.setattr(driver, "CLOSE_SECONDS", 0.01)
    monkeypatch.setattr(turn, "CLOSE_SECONDS", 0.01)
    monkeypatch.setattr(turn, "MAX_LINGERING", limit)

    async def main(cluster):
        db = sql.connect_async(cluster.addresses[1], transactions="locking")
        await db.execute("BEGIN IMMEDIATE")
        await asyncio.to_thread(cluster.kill, 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.execute("CREATE TABLE t (n)"), 0.01)
        await db.close()
        await asyncio.to_thread(cluster.restart)
        await asyncio.gather(*turn._LINGERING)
        assert db._calls._closed

    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path) as cluster:
        asyncio.run(main(cluster))
        assert len(queue(cluster)) == 1 - limit


def test_autocommit_false_begins_a_transaction_at_a_select(cluster, connect):
    """Since Python 3.12, programs ask `sqlite3` for that in this way, and then read and write without BEGIN."""
    with closing(connect(autocommit=False)) as db:
        db.execute("SELECT * FROM t")
        assert db.in_transaction
        assert len(queue(cluster)) == 1


WORKER = """
import multiprocessing, sys
from octopii import sql

def work():
    db = sql.connect(sys.argv[1], transactions="locking")
    db.execute("INSERT INTO t VALUES (1, 1)")
    db.execute("INSERT INTO t VALUES (1, 1)")

multiprocessing.get_context("fork").Process(target=work).start()
"""


@pytest.mark.slow
def test_a_forked_worker_that_fails_frees_the_turn(cluster, connect):
    """`multiprocessing` ends it without the functions of `atexit`."""
    ended = subprocess.run([sys.executable, "-c", WORKER, cluster.addresses[1]], capture_output=True, timeout=60)
    assert b"IntegrityError" in ended.stderr
    assert not queue(cluster)
    assert not rows(connect)
