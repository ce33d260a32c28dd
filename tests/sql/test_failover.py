"""Locking transactions take shortcuts: the spare connection, and no heartbeats for a new holder. Leaders change."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from octopii import BlockingClient, sql
from octopii.client import direct
from octopii.client.core.protocol import ClientProtocol
from octopii.replica.replica import Replica
from octopii.sql import pages
from octopii.sql.client import channel, sender
from octopii.sql.client.turn import Turn
from tests.node.cluster import TIMEOUT
from tests.node.internals import node_driver
from tests.sql.locking_connections import increment, queue
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

FAULTS = {
    "kill": lambda cluster: cluster.kill_leader(),
    "pause": lambda cluster: cluster.pause(cluster.leader.id),
    "transfer": lambda cluster: cluster.client.transfer_leader(cluster.leader.id % 3 + 1, timeout=TIMEOUT),
}


@pytest.fixture
def cluster(octopii_cluster):
    """Three nodes, with a counter that is 0."""
    cluster = octopii_cluster(sql.SqliteStateMachine)
    with closing(sql.connect(cluster.client, autocommit=True, timeout=TIMEOUT)) as db:
        db.executescript("CREATE TABLE t (n); INSERT INTO t VALUES (0)")
    return cluster


@pytest.fixture
def connect(cluster, monkeypatch):
    """Creates locking connections, each with a client of its own that has a spare connection to the leader."""
    monkeypatch.setattr(direct, "QUERIES_BEFORE_DIALLING", 0)
    monkeypatch.setattr(direct, "REDIAL_SECONDS", 0.0)

    def connect():
        client = stack.enter_context(BlockingClient([*cluster.addresses.values()], timeout=60))
        db = stack.enter_context(closing(sql.connect(client, transactions="locking", busy_timeout=60)))

        def has_spare():
            read(db)
            node = client._direct._node
            return node is not None and node.connection.peer.node_id == cluster.leader.id

        wait_until(has_spare)
        return db

    with ExitStack() as stack:
        yield connect
        cluster.resume()


@pytest.fixture
def at_next_statement(monkeypatch):
    """Has a function called when the next query is about to be sent on a spare connection, or has been answered."""
    receive, planned = direct.DirectQueries._receive, []

    def receive_with_fault(self, request=b""):
        fault, is_answered = planned.pop() if planned else (None, None)
        if is_answered is False:
            fault()
        received = receive(self, request)
        if is_answered:
            fault()
        return received

    monkeypatch.setattr(direct.DirectQueries, "_receive", receive_with_fault)
    yield lambda fault, is_answered=False: planned.append((fault, is_answered))
    assert not planned, "no statement has used a spare connection"


def read(db):
    return db.execute("SELECT n FROM t").fetchone()[0]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("is_answered", [False, True])
def test_a_transaction_survives_a_fault_during_a_statement(cluster, connect, at_next_statement, fault, is_answered):
    """Each statement takes effect once, and the writer that has waited meanwhile reads the result."""
    holder, waiter = connect(), connect()
    with ThreadPoolExecutor(1) as pool, holder:
        holder.execute("UPDATE t SET n = n + 1")
        found = pool.submit(increment, waiter)
        wait_until(lambda: node_driver(cluster.leader).replica.calls.subscriptions.count()[2])
        at_next_statement(lambda: FAULTS[fault](cluster), is_answered)
        holder.execute("UPDATE t SET n = n + 10")
        holder.execute("UPDATE t SET n = n + 100")
        assert read(holder) == 111
    assert (found.result(), read(holder)) == (111, 112)


@pytest.mark.parametrize("fault", FAULTS)
def test_a_new_holder_reads_the_last_commit_after_a_fault_at_the_handover(cluster, connect, monkeypatch, fault):
    """The fault comes between the news that it holds the turn and its first statement. Another writer follows."""
    holder, waiters, wait, first = connect(), [connect(), connect()], Turn.wait, threading.Lock()

    async def wait_with_fault(self, seconds):
        is_granted = await wait(self, seconds)
        if first.acquire(blocking=False):
            FAULTS[fault](cluster)
        return is_granted

    with ThreadPoolExecutor(2) as pool, holder:
        holder.execute("UPDATE t SET n = 1")
        monkeypatch.setattr(Turn, "wait", wait_with_fault)
        found = pool.map(increment, waiters)
        wait_until(lambda: node_driver(cluster.leader).replica.calls.subscriptions.count()[2] == 2)
    assert (sorted(found), read(holder), first.locked()) == ([1, 2], 3, True)


def test_a_new_holder_does_not_wait_for_the_thread_of_its_client(no_hand_over, cluster, connect, monkeypatch):
    """That thread ends the subscription while the first statement runs."""
    holder, waiter, unsubscribe, has_run = connect(), connect(), ClientProtocol.unsubscribe, threading.Event()
    monkeypatch.setattr(ClientProtocol, "unsubscribe", lambda *given: has_run.wait() and unsubscribe(*given))
    subscriptions = node_driver(cluster.leader).replica.calls.subscriptions
    with ThreadPoolExecutor(1) as pool:
        try:
            holder.execute("UPDATE t SET n = 1")
            updated = pool.submit(waiter.execute, "UPDATE t SET n = 2")
            wait_until(lambda: subscriptions.count()[2])
            holder.commit()
            updated.result(TIMEOUT)
        finally:
            has_run.set()
    wait_until(lambda: not subscriptions.count()[2])


@pytest.fixture
def lag(cluster, monkeypatch):
    """From the call on, a follower gets no more entries, and answers all stale queries of transactions."""
    receive, query_alone = Replica.receive, channel.query_alone

    def lag():
        node = cluster.nodes[cluster.leader.id % 3 + 1]
        node.read_index(timeout=TIMEOUT)
        node.kv.get("applied", timeout=TIMEOUT)
        replica = node_driver(node).replica
        monkeypatch.setattr(Replica, "receive", lambda self, *message: self is replica or receive(self, *message))
        monkeypatch.setattr(
            channel,
            "query_alone",
            lambda calls, kind, *rest: query_alone(node if kind == "stale" else calls, kind, *rest),
        )

    return lag


def test_a_new_holder_does_not_read_from_a_node_that_lags(cluster, connect, lag):
    """That node knows the new holder's place in the queue, but not the commit before it."""
    holder, waiter = connect(), connect()
    with ThreadPoolExecutor(1) as pool, holder:
        holder.execute("UPDATE t SET n = 1")
        found = pool.submit(increment, waiter)
        wait_until(lambda: len(queue(cluster)) == 2)
        lag()
    assert (found.result(), read(holder)) == (1, 2)


def test_a_node_that_lacks_the_upload_fails_no_transaction(connect, lag, monkeypatch):
    """It sees the connection as the holder, and reports a conflict."""
    monkeypatch.setattr(sender, "PART_STATEMENTS", 2)
    with connect() as db:
        for number in range(5):
            if number == 2:  # the next statement uploads those before it
                lag()
            db.execute("UPDATE t SET n = n + 1")
    assert read(db) == 5


def test_a_holder_that_has_lost_its_turn_does_not_trust_a_node_that_lags(connect, lag):
    """That node still sees it as the holder."""
    db, other = connect(), connect()
    with db:
        db.execute("BEGIN IMMEDIATE")
        lag()
        lease = db._channel._turn._lease
        lease.end_soon()
        lease._clock = lambda: math.inf  # its ttl has passed
        increment(other)
        assert read(db) == 1


@pytest.mark.parametrize("is_before", [False, True])
def test_pages_of_a_statement_on_the_spare_connection_survive_a_transfer(
    no_hand_over, cluster, connect, at_next_statement, monkeypatch, is_before
):
    """The client moves to the new leader before the reply has reached its caller, or after that."""
    for name, value in (("MIN_FREE_BYTES", 0), ("MAX_RESULT_BYTES", 2000), ("PAGE_BYTES", 1001)):
        monkeypatch.setattr(pages, name, value)
    db = connect()

    def move():
        FAULTS["transfer"](cluster)
        client, address = db._channel._calls, cluster.addresses[cluster.leader.id]
        wait_until(lambda: client.kv.put("a", "b") and client._driver.protocol.connected_to == address)

    db.execute("BEGIN IMMEDIATE")
    at_next_statement(move if is_before else lambda: None, is_answered=True)
    cursor = db.execute("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000) SELECT i FROM n")
    if not is_before:
        move()
    assert cursor.fetchall() == [(number,) for number in range(1, 5001)]
