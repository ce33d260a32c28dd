"""The first statement of a transaction waits for the turn at its node, and later writers share the holder's entry."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import mock

import pytest

from octopii import CallTimeout, NoLeader, Overloaded, sql
from octopii.replica.calls import proposer
from octopii.sql.client import channel
from octopii.sql.client.turn import Turn
from octopii.sql.engine import database
from octopii.sql.messages import Busy, encode
from tests.node.cluster import TIMEOUT
from tests.node.internals import node_driver
from tests.sql.locking_connections import cluster, connect, increment, long_waits, parked, queue
from tests.sql.long_queries import ENDLESS
from tests.support.waiting import until, wait_until

__all__ = ["cluster", "connect", "long_waits"]  # fixtures

pytestmark = pytest.mark.usefixtures("long_waits")


@pytest.fixture
def pool(connect):
    """Threads for the writers that wait."""
    with ThreadPoolExecutor(3) as pool:
        yield pool


@pytest.fixture
def holder(connect, pool):
    """A connection that has changed `n` from 0 to 1, and has not committed."""
    connect(autocommit=True).execute("INSERT INTO t VALUES (1, 0)")
    with closing(connect()) as db:
        db.execute("UPDATE t SET n = 1")
        yield db


@pytest.fixture
def subscribes():
    """Records the waits with a subscription."""
    with mock.patch.object(Turn, "wait", autospec=True, side_effect=Turn.wait) as wait:
        yield wait


@pytest.mark.parametrize(("end", "committed"), [("commit", 1), ("rollback", 0)])
def test_waiting_statement_reads_only_what_is_committed(cluster, connect, holder, pool, subscribes, end, committed):
    """It needs no subscription for that."""
    found = pool.submit(increment, connect())
    wait_until(lambda: parked(cluster.leader))
    getattr(holder, end)()
    assert (found.result(), subscribes.called) == (committed, False)


def test_cancelled_statement_leaves_its_node(cluster, holder):
    """Its place in the queue ends too."""

    async def cancel():
        async with cluster.async_client() as client:
            db = sql.connect_async(client, transactions="locking")
            task = asyncio.ensure_future(db.execute("DELETE FROM t"))
            await until(lambda: parked(cluster.leader))
            task.cancel()
            await until(lambda: not parked(cluster.leader))

    asyncio.run(cancel())
    assert len(queue(cluster)) == 1


@pytest.mark.parametrize("limits", [{"busy_timeout": 0.01}, {"busy_timeout": 0.5, "timeout": 60}])
def test_writer_with_a_short_busy_timeout_does_not_wait_at_the_node(connect, holder, limits):
    """The node would keep it for too long, or an outage would keep it for all of `timeout`."""
    with mock.patch.object(channel, "query_alone", side_effect=AssertionError):
        with pytest.raises(sql.OperationalError, match="database is locked"):
            increment(connect(**limits))


def test_writer_that_has_waited_long_subscribes_at_once(connect, holder, pool, subscribes, monkeypatch):
    """So a long queue costs no additional request for each transaction."""
    monkeypatch.setattr(channel, "NODE_WAIT_SECONDS", 1e-9)
    db = connect()
    for sends in (True, False):
        subscribes.reset_mock()
        holder.execute("UPDATE t SET n = 1")
        with mock.patch.object(channel, "query_alone", return_value=encode(Busy())) as query:
            found = pool.submit(increment, db)
            wait_until(lambda: subscribes.called)
        holder.commit()
        assert (found.result(), query.called) == (1, sends)


def test_large_statement_does_not_wait_at_the_node(cluster, connect, holder, pool, subscribes):
    """It would take the room of the holder's calls."""
    with connect(check_same_thread=False) as db, holder:
        updated = pool.submit(db.execute, "UPDATE t SET n = ?", [bytes(channel.MAX_WAITING_BYTES)])
        wait_until(lambda: subscribes.called)
        was_parked = parked(cluster.leader)
        holder.commit()
        updated.result()
    assert not was_parked


@pytest.mark.parametrize("error", [CallTimeout("late"), NoLeader("none"), Overloaded("full", limit="")])
def test_writer_outlasts_a_failed_wait_at_the_node(connect, holder, pool, subscribes, error):
    """Only `busy_timeout` limits its wait."""
    with mock.patch.object(channel, "query_alone", side_effect=error):
        found = pool.submit(increment, connect())
        wait_until(lambda: subscribes.called or found.done())
    holder.commit()
    assert found.result() == 1


def test_writer_whose_lease_may_have_ended_asks_again(cluster, connect, holder, pool, subscribes, monkeypatch):
    """A node that lags may still take it for the holder."""
    found = pool.submit(increment, connect())
    wait_until(lambda: parked(cluster.leader))
    monkeypatch.setattr(Turn, "is_lost", True)
    holder.commit()
    assert (found.result(), subscribes.called) == (1, True)


def test_signal_handler_may_roll_back_a_statement_that_has_waited(cluster, connect, holder, pool, monkeypatch):
    """The statement raises the same error as one that has not waited."""
    db, send = connect(), channel.query_alone

    async def send_and_roll_back(*arguments):
        reply = await send(*arguments)
        db.rollback()
        return reply

    monkeypatch.setattr(channel, "query_alone", send_and_roll_back)
    deleted = pool.submit(db.execute, "DELETE FROM t")
    wait_until(lambda: parked(cluster.leader))
    holder.commit()
    with pytest.raises(sql.OperationalError, match="signal handler"):
        deleted.result()


@pytest.mark.heavy
def test_interrupted_statement_does_not_run_again(cluster, connect, holder, pool, subscribes, monkeypatch):
    """It would hold the turn for twice its timeout."""
    monkeypatch.setattr(database, "MAX_STEPS", 10**15)  # a fast host reaches the usual limit before the timeout
    ended = pool.submit(connect(timeout=4).execute, f"UPDATE t SET n = ({ENDLESS})")
    wait_until(lambda: parked(cluster.leader))
    holder.commit()
    assert "interrupted" in str(ended.exception())
    assert not subscribes.called


@pytest.fixture
def hand_over(cluster, connect, holder, pool, monkeypatch):
    """Passes the turn to a connection, and returns it. Further writers wait behind it."""

    def hand_over(*, hold_seconds=1000, waiters=1):
        monkeypatch.setattr(proposer, "HOLD_SECONDS", hold_seconds)
        updated = pool.submit(db.execute, "UPDATE t SET n = 2")
        wait_until(lambda: parked(cluster.leader))
        for _ in range(waiters):
            pool.submit(increment, connect())
        wait_until(lambda: parked(cluster.leader) == 1 + waiters)
        holder.commit()
        updated.result()
        return db

    with closing(connect(check_same_thread=False)) as db:
        yield hand_over


def test_request_for_the_turn_waits_for_the_commit_of_the_holder(cluster, connect, hand_over, pool, monkeypatch):
    """It keeps its place in the order of arrival. Any other entry, such as a receipt, may carry it sooner."""
    db = hand_over()
    calls = node_driver(cluster.leader).replica.calls
    wait_until(lambda: calls.proposer.next_wake is None and not calls.proposals.queue)
    may_hold = calls.proposer._may_hold
    decisions = []
    monkeypatch.setattr(calls.proposer, "_may_hold", lambda now: decisions.append(may_hold(now)) or decisions[-1])
    found = pool.submit(increment, connect())
    wait_until(lambda: any(decisions))
    db.commit()
    assert found.result() == 3


@pytest.mark.parametrize(("hold_seconds", "waiters"), [(0.05, 1), (1000, 0)])
def test_request_for_the_turn_gets_its_own_entry(cluster, connect, hand_over, pool, hold_seconds, waiters):
    """That happens if the holder is slow, or if the request is the next one."""
    hand_over(hold_seconds=hold_seconds, waiters=waiters)
    pool.submit(increment, connect())
    wait_until(lambda: len(queue(cluster)) == 2 + waiters)


def test_other_commands_are_not_held(cluster, hand_over):
    """That includes the requests for other locks."""
    hand_over()
    with cluster.client.lock("other", timeout=TIMEOUT):
        cluster.client.kv.put("key", "value")
