"""Fixtures with locking connections to one node, and a view of who holds the turn."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

import pytest

from octopii import sql
from octopii.client.api.calls import blocking
from octopii.replica.calls import reads
from octopii.sql import messages
from octopii.store.messages import GetHolders, decode_holders, queue_name
from octopii.testing.cluster import LocalCluster
from tests.node.internals import node_driver
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture
def connect(cluster):
    """Creates locking connections to a database with the empty table `t`. Afterwards, nobody waits for the turn."""
    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        db.executescript("DROP TABLE IF EXISTS u; DROP TABLE IF EXISTS t; CREATE TABLE t (id INTEGER PRIMARY KEY, n)")
        db.execute("DELETE FROM t")  # the client's first write also asks whether the tables are those of a class
    yield partial(sql.connect, cluster.client, transactions="locking")
    wait_until(lambda: not queue(cluster))


def queue(cluster):
    """Return who holds the turn, and who waits for it."""
    query = GetHolders(queue_name(*messages.TURN), 100)
    kv = cluster.client.kv
    return [holder.name for holder in decode_holders(blocking(type(kv)._query)(kv, query, "linearizable", None))]


@pytest.fixture
def long_waits(monkeypatch):
    """Lets statements wait at their node for as long as a test needs."""
    monkeypatch.setattr(reads, "MAX_PARKED_SECONDS", math.inf)
    monkeypatch.setattr(reads, "MAX_PARKED_SHARE", math.inf)


def parked(node):
    """Return the number of statements that wait at a node."""
    return len(node_driver(node).replica.calls.queries.parked)


def increment(db):
    """Add 1 to `t.n`, and return the number that the transaction has read."""
    with db:
        db.execute("BEGIN")
        (found,) = db.execute("SELECT n FROM t").fetchone()
        db.execute("UPDATE t SET n = ?", (found + 1,))
    return found


def rows(connect):
    return connect().execute("SELECT * FROM t").fetchall()


@contextmanager
def contending(address):
    """Let four writers increment a new counter, and check what they have read. Yields a wait for more commits."""
    connect = partial(sql.connect, address, transactions="locking", timeout=60)
    found = []
    is_over = threading.Event()

    def write():
        with closing(connect()) as db:
            while not is_over.is_set():
                found.append(increment(db))

    def wait_for_commits():
        wanted = len(found) + 20
        wait_until(lambda: len(found) >= wanted or any(each.done() for each in writers))

    with closing(connect()) as db:
        db.executescript("CREATE TABLE t (n); INSERT INTO t VALUES (0)")
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            yield wait_for_commits
        finally:
            is_over.set()
    for each in writers:
        each.result()
    assert sorted(found) == list(range(len(found)))
