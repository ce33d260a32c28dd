"""Transactions that are larger than a command: all or nothing, with bounded memory."""

import random
import time
from contextlib import closing
from functools import partial
from itertools import pairwise

import msgspec
import pytest

from octopii import CommandError, sql
from octopii.machines import IncrementalStateMachine
from octopii.sql import uploads
from octopii.sql.client import sender, transactions
from octopii.sql.client.channel import Channel
from octopii.sql.engine import database
from octopii.sql.messages import (
    TURN,
    Applied,
    Block,
    Busy,
    Commit,
    Committed,
    Conflict,
    Counters,
    Execute,
    Expected,
    Result,
    Statement,
    Transaction,
    Try,
    Upload,
    decode_reply,
    encode,
)
from octopii.store import messages as store_messages
from octopii.store.built_in import BuiltInState
from octopii.testing.cluster import LocalCluster
from octopii.version import CLUSTER_VERSION
from tests.node.cluster import wait_for_cluster_version
from tests.sql.long_queries import numbers
from tests.sql.member import Member, pretend_cluster_version
from tests.sql.process_memory import anonymous_memory_mib

MAX_COMMAND_BYTES = 4096
INSERT = "INSERT INTO t (n) VALUES (?)"
TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY, n)"
COUNT = "SELECT count(*) FROM t"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node that takes only small commands."""
    directory = tmp_path_factory.mktemp("sql")
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=directory, max_command_bytes=MAX_COMMAND_BYTES) as one:
        wait_for_cluster_version(one)
        yield one


@pytest.fixture(params=["locking", "optimistic"])
def connect(request, cluster, monkeypatch):
    """Creates connections with small parts to a database with the empty table `t`."""
    for name, value in (("PART_BYTES", 2000), ("PART_STATEMENTS", 20), ("MAX_OPTIMISTIC_BYTES", 6000)):
        monkeypatch.setattr(sender, name, value)
    monkeypatch.setattr(transactions, "PART_BYTES", sender.PART_BYTES)
    sql.connect(cluster.client, autocommit=True).executescript(f"DROP TABLE IF EXISTS t; {TABLE}")
    return partial(sql.connect, cluster.client, transactions=request.param)


def count(connect):
    return connect(autocommit=True).execute(COUNT).fetchone()[0]


# --- connections ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_large_transaction_is_all_or_nothing(connect):
    """Many rows, many statements, a long statement and a large value. The client keeps only the last of them."""
    db = connect()
    for end, expected in ((db.rollback, 0), (db.commit, 1102)):
        db.execute("BEGIN")
        first = db.execute(INSERT, (bytes(10_000),))
        assert db.executemany(INSERT, ((f"{n:20}",) for n in range(1000))).rowcount == 1000
        for n in range(100):
            assert db.execute(INSERT, (f"{n:100}",)).lastrowid == 1002 + n
        with pytest.raises(sql.IntegrityError):
            db.execute("INSERT INTO t VALUES (1, ?)", (bytes(5000),))
        last = db.execute(f"INSERT INTO t (n) VALUES ('{'x' * 5000}') RETURNING length(n)")
        assert last.fetchall() == [(5000,)]
        assert db._runner._transaction.size < 8000
        assert count(connect) == 0
        end()
        assert count(connect) == expected
    assert (first.lastrowid, last.lastrowid) == (1, 1102)


@pytest.mark.slow_variants
def test_a_large_statement_in_autocommit_is_all_or_nothing(connect):
    """Also one that only reads, or that has more characters than release 1.0 allows."""
    db = connect(autocommit=True)
    with pytest.raises(sql.IntegrityError):
        db.executemany("INSERT INTO t VALUES (?, 0)", [(n % 999,) for n in range(1000)])
    assert (count(connect), db.in_transaction) == (0, False)
    db.executemany(INSERT, [(n,) for n in range(1000)])
    assert db.execute(INSERT, (bytes(5000),)).lastrowid == count(connect) == 1001
    assert db.execute("SELECT length(?)", (bytes(5000),)).fetchall() == [(5000,)]


def test_a_script_sends_many_statements_in_one_call(connect, monkeypatch):
    """It stops at the first one that fails, and those before it stay in the transaction."""
    monkeypatch.setattr(transactions, "SCRIPT_STATEMENTS", 15)
    db, calls = connect(), []
    monkeypatch.setattr(db._channel, "query", lambda *call, query=db._channel.query: calls.append(0) or query(*call))
    with pytest.raises(sql.IntegrityError):
        db.executescript("BEGIN;" + "".join(f"INSERT INTO t VALUES ({n % 290}, 0);" for n in range(300)))
    db.commit()
    assert count(connect) == 290
    assert 20 <= len(calls) < 30


@pytest.mark.slow_variants
def test_the_limits_have_names_and_commit_nothing(connect, monkeypatch):
    """After too many bytes, only a rollback can follow. A single statement that is too large is only refused."""
    monkeypatch.setattr(uploads, "MAX_TRANSACTION_BYTES", 30_000)
    monkeypatch.setattr(uploads, "MAX_BLOCK_BYTES", 10_000)
    db = connect()
    db.execute(INSERT, (0,))
    with pytest.raises(sql.OperationalError, match="MAX_BLOCK_BYTES"):
        db.execute(INSERT, (bytes(10_000),))
    with pytest.raises(sql.OperationalError, match=r"nothing was committed.*MAX_TRANSACTION_BYTES"):
        db.executemany(INSERT, [(bytes(1000),)] * 50)
    for call in (partial(db.execute, INSERT, (0,)), db.commit):
        with pytest.raises(sql.OperationalError, match="roll it back"):
            call()
    connect(autocommit=True, busy_timeout=0).execute(INSERT, (0,))
    assert count(connect) == 1


def test_a_large_transaction_that_has_lost_its_turn_fails(connect):
    """Its upload is gone then."""
    db = connect()
    db.executemany(INSERT, [(bytes(1000),)] * 20)
    db._channel._turn._lease.end_soon()
    connect(autocommit=True).execute(INSERT, (0,))
    with pytest.raises(sql.SerializationFailure, match="lost its turn"):
        db.commit()
    assert count(connect) == 1


def test_an_optimistic_transaction_may_have_more_statements_than_a_command(cluster, monkeypatch):
    """Unless it only reads. A statement that is too long has a limit, too."""
    monkeypatch.setattr(sender, "MAX_INLINE_STATEMENTS", 3)
    monkeypatch.setattr(transactions, "MAX_STATEMENT_CHARACTERS", 100)
    db = sql.connect(cluster.client)
    with pytest.raises(sql.OperationalError, match="has 3 statements"):
        db.executescript("SELECT 1;" * 4)
    with pytest.raises(sql.DataError, match="MAX_STATEMENT_CHARACTERS"):
        db.execute("SELECT 1" + " " * 100)
    db.executescript("ANALYZE; PRAGMA user_version = 1; PRAGMA user_version = 2")
    db.commit()
    assert db.execute("PRAGMA user_version").fetchall() == [(2,)]


def test_an_optimistic_reader_never_takes_the_turn(cluster):
    """It may never commit, so it gets an error when it is too large."""
    with pytest.raises(sql.OperationalError, match="max_command_bytes"):
        sql.connect(cluster.client).execute("SELECT ?", (bytes(5000),))


@pytest.mark.integration
def test_an_upload_survives_snapshots_restarts_and_a_new_leader(octopii_cluster):
    """All members have the same rows afterwards, with the same random numbers."""
    cluster = octopii_cluster(sql.SqliteStateMachine, log_keep_entries=0)
    db = sql.connect(cluster.client, transactions="locking", timeout=60)
    db.execute("CREATE TABLE t (data, luck DEFAULT (random()))")
    fill = partial(db.executemany, "INSERT INTO t (data) VALUES (?)", [(bytes(100_000),)] * 6)
    fill()
    db.execute("SELECT length('" + "x" * 2**20 + "')")
    cluster.leader.force_snapshot()
    cluster.restart(cluster.kill_leader())
    fill()
    expected = db.execute("SELECT luck FROM t").fetchall()
    db.commit()
    for node in cluster.nodes.values():
        assert sql.connect(node, autocommit=True, timeout=60).execute("SELECT luck FROM t").fetchall() == expected


# --- members ----------------------------------------------------------------------------------------------------------

LEASE = store_messages.FIRST_CLIENT_LEASE


class Holder(Member):
    """A member whose store says that a transaction holds the turn."""

    def __init__(self):
        super().__init__(TABLE)
        self.store = BuiltInState()
        self.store.version = CLUSTER_VERSION
        key = store_messages.attempt_key(store_messages.queue_name(*TURN), LEASE)
        attempt = store_messages.KeyChange(key, encode(store_messages.Attempt(1, "transaction")), LEASE)
        self.store.apply(encode(store_messages.Write([attempt], leases=[store_messages.NewLease(LEASE, 15.0)])))
        self.store.use_clock(self.state_machine.clock)

    def apply(self, command):
        return decode_reply(self.state_machine.apply(encode(command)))

    def snapshot(self):
        return b"".join(self.state_machine.snapshot()())


def tried(statements):
    """Return what the statements return in one transaction, each at another time."""
    member, expected = Holder(), []
    for count in range(1, len(statements) + 1):
        reply = member.query(Try(Transaction(0.0, 1, statements[:count], expected, turn=LEASE)))
        expected.append(Expected(reply.digest, None, 1e9 + count))
    return expected


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(10))
def test_what_a_member_has_tried_or_restored_never_changes_a_commit(seed):
    """One member only applies the log. The other one also tries these and other statements, and is restored."""
    rng = random.Random(seed)
    sql = "INSERT INTO t (n) VALUES (? || random() || unixepoch() || last_insert_rowid())"
    statements = [Statement(sql, [[n]]) for n in range(8)]
    expected = tried(statements)
    data = b"".join(uploads.encode_block(Block(statements[n : n + 2], expected[n : n + 2])) for n in (0, 2))
    cuts = [0, *sorted(rng.sample(range(1, len(data)), 3)), len(data)]
    log = [Upload(1, False, start, data[start:end], LEASE) for start, end in pairwise(cuts)]
    log.append(Commit(Transaction(0.0, 1, statements[4:], expected[4:], False, LEASE, len(data))))
    quiet, busy = Holder(), Holder()
    for number, command in enumerate(log):
        for _ in range(2):
            start, end = (4, rng.randint(5, 8)) if number == 4 else (0, rng.randint(1, 8))
            some, results = statements[start:end], expected[start : rng.randint(end - 1, end)]
            if rng.random() < 0.5:
                some[rng.randrange(len(some))] = Statement(sql, [["other"]])
            busy.query(Try(Transaction(0.0, 1, some, results, False, LEASE, len(data) if start else 0)))
            if rng.random() < 0.15:
                busy.state_machine.restore(memoryview(quiet.snapshot()))
        assert busy.apply(command) == (reply := quiet.apply(command))
    assert reply == Applied(Committed([5, 6, 7, 8]), Counters(8, 1, 8), has_released_turn=True)
    assert busy.read("SELECT * FROM t") == quiet.read("SELECT * FROM t")


def test_a_commit_runs_only_what_is_not_uploaded(monkeypatch):
    """So it does not stop the member for long. Steps are limited for each statement."""
    monkeypatch.setattr(database, "MAX_STEPS", 1_000_000)
    statements = [Statement(f"INSERT INTO t (n) SELECT count(*) FROM {numbers(20_000)}")] * 4
    member, data = Holder(), uploads.encode_block(Block(statements, tried(statements[:1]) * 4))
    assert member.apply(Upload(1, False, 0, data, LEASE)) == Result()
    monkeypatch.setattr(database.Database, "run", None)
    assert member.apply(Commit(Transaction(0.0, 1, [], [], False, LEASE, len(data)))).reply == Committed([])
    monkeypatch.undo()
    assert member.read(COUNT).rows == [(4,)]


def test_an_incremental_snapshot_replays_nothing_that_depends_on_the_turn():
    """A restore does not know who held the turn at each command."""
    member, wrapper = Holder(), IncrementalStateMachine(sql.SqliteStateMachine)
    wrapper.use_clock(member.state_machine.clock)
    member.state_machine = wrapper
    member.execute(TABLE)
    member.snapshot()
    insert = [Statement(INSERT, [[0]])]
    assert member.apply(Execute(insert, turn=0)) == Busy()
    wrapper.restore(memoryview(member.snapshot()))
    member.apply(Upload(1, False, 0, data := uploads.encode_block(Block(insert, tried(insert))), LEASE))
    member.snapshot()
    wrapper.compact()
    wrapper.restore(memoryview(member.snapshot()))
    assert member.apply(Commit(Transaction(0.0, 1, [], [], False, LEASE, len(data)))).reply == Committed([])
    assert member.read(COUNT).rows == [(1,)]


def test_an_abandoned_upload_is_deleted():
    """It is in snapshots up to the first compaction after its turn has ended."""
    member = Holder()
    size = len(member.snapshot())
    statements = [Statement(INSERT, [[bytes(1000)]])]
    member.apply(Upload(1, False, 0, uploads.encode_block(Block(statements, tried(statements))), LEASE))
    member.state_machine.compact()
    snapshot = memoryview(member.snapshot())
    assert len(snapshot) > size + 1000
    with pytest.raises(ValueError, match="bytes instead of"):
        member.state_machine.verify_snapshot(snapshot[:-1])
    member.store.end_leases([LEASE])
    member.state_machine.compact()
    assert len(member.snapshot()) == size
    assert not member.state_machine._octopii_file.writer.in_transaction


@pytest.mark.parametrize("data", [b"\xff\xff\xff\xff", b"\0\0\0\1\xc1", b"\0\0\0\5\x92"])
def test_an_upload_with_bad_bytes_commits_nothing(data, monkeypatch):
    """Neither does one with a gap, without the turn, or above the limit."""
    member = Holder()
    assert member.apply(Upload(1, False, 0, data, LEASE + 1)) == Busy()
    assert member.apply(Upload(1, False, 0, data, LEASE)) == Result()
    assert member.apply(Upload(1, False, 99, data, LEASE)) == Conflict(0)
    monkeypatch.setattr(uploads, "MAX_TRANSACTION_BYTES", len(data))
    assert "MAX_TRANSACTION_BYTES" in member.apply(Upload(1, False, len(data), b"x", LEASE)).message
    commit = Commit(Transaction(0.0, 1, [Statement(INSERT, [[0]])], [], False, LEASE, len(data)))
    assert member.apply(commit).reply == Conflict(0)


def test_cluster_version_1_applies_what_release_1_0_applies():
    """It ignores the turn and the counters, and does not know uploads. Later, commands of 1.0 still ignore the turn."""
    member, select = Holder(), [Statement("SELECT last_insert_rowid()", counters=Counters(7))]
    assert member.apply(Execute(select, turn=0)) == Busy()
    assert member.apply(Execute(select)).rows == [(0,)]
    member.state_machine.clock.octopii_environment.cluster_version = 1
    assert member.apply(Execute(select, turn=0)).rows == [(0,)]
    upload = Upload(1, False, 0, b"", LEASE)
    with pytest.raises(msgspec.DecodeError) as in_1_0:
        msgspec.msgpack.decode(encode(upload), type=Execute | Commit)
    with pytest.raises(CommandError) as now:
        member.apply(upload)
    assert str(now.value).endswith(str(in_1_0.value))


@pytest.mark.heavy
def test_300_mib_in_one_transaction(start_cluster):
    """Three processes take little memory, and keep their leader."""
    cluster = start_cluster(extra=("--state-machine", "octopii.sql:SqliteStateMachine"))
    with closing(sql.connect(cluster.cluster, transactions="locking", timeout=120)) as db:
        db.execute(TABLE)
        term, start = db._calls.node_status()["term"], time.monotonic()
        db.executemany(INSERT, ((f"{n:300}",) for n in range(1 << 20)))
        db.execute("CREATE INDEX by_n ON t (substr(n, 290))")
        memory = max(map(anonymous_memory_mib, cluster.servers.values()))
        db.commit()
        print(f"{time.monotonic() - start:.0f} s, {memory} MiB")
        assert db.execute(COUNT).fetchall() == [(1 << 20,)]
        assert db._calls.node_status()["term"] == term
        assert memory < 300


def test_script_loses_no_insert_before_the_cluster_has_left_version_1(octopii_cluster, monkeypatch):
    """A node on data of release 1.0 tries statements before the activation, but returns only one result at a time."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with closing(sql.connect(cluster.client, transactions="optimistic", autocommit=True)) as db:
        db.execute("CREATE TABLE t (n)")
        with monkeypatch.context() as patch:
            pretend_cluster_version(patch, cluster, 1)
            db.executescript("BEGIN;" + "INSERT INTO t VALUES (1);" * 5)
        db.commit()
        assert db.execute("SELECT count(*) FROM t").fetchall() == [(5,)]


def test_node_that_has_not_left_version_1_cannot_vouch_for_the_turn(octopii_cluster, monkeypatch):
    """It does not look at the turn, and so may lag behind. The transaction has to ask for a current result."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    asked, query = [], Channel.query

    def record(channel, message, consistency=None):
        asked.append(consistency)
        return query(channel, message, consistency)

    with closing(sql.connect(cluster.client, transactions="locking", autocommit=True)) as db:
        db.executescript("BEGIN; CREATE TABLE t (n);")
        with monkeypatch.context() as patch:
            pretend_cluster_version(patch, cluster, 1)
            patch.setattr(Channel, "query", record)
            db.execute("SELECT * FROM t")
        assert asked[-2:] == ["stale", "linearizable"]
