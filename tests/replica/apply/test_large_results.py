"""Results that are too large to be held in memory at once."""

import contextlib
from pathlib import Path

import pytest

from octopii.machines import KvStateMachine
from octopii.replica.apply.work import QueryResult, QueryWork
from octopii.replica.calls.reads import QueryQueue
from octopii.wire.requests import TOO_LARGE, Consistency, Failure, Query, QueryReply
from octopii.wire.subscriptions import Observe
from tests.replica.direct import Direct
from tests.replica.parts import Parts


def ask(queries: QueryQueue, client: str, *commands: bytes) -> None:
    """Send queries in one request."""
    queries.query(
        client, Query(request_id=1, consistency=Consistency.STALE, commands=list(commands), timeout_ns=10**10)
    )
    queries.on_dispatched(0)


def test_what_was_not_run_is_run_after_the_first_results() -> None:
    """A work item may return fewer results than it has queries. The others follow, one client at a time."""
    parts = Parts()
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    queries.query("a", Query(request_id=1, consistency=Consistency.STALE, commands=[b"1", b"2"], timeout_ns=10**10))
    ask(queries, "b", b"3")
    [work] = parts.outbox.take(None).work
    assert isinstance(work, QueryWork)
    assert work.commands == [b"1", b"2", b"3"]
    queries.on_result(QueryResult(work.token, [b"one"], None))
    actions = parts.outbox.take(None)
    assert (actions.replies, actions.work) == (
        [("a", QueryReply(1, [b"one"], more=True))],
        [QueryWork(2, [b"2"], False, alone={0})],
    )
    queries.on_result(QueryResult(2, [b"two"], None))
    actions = parts.outbox.take(None)
    assert (actions.replies, actions.work) == (
        [("a", QueryReply(1, [b"two"]))],
        [QueryWork(3, [b"3"], False, alone={0})],
    )
    queries.on_result(QueryResult(3, [b"three"], None))
    assert parts.outbox.take(None).replies == [("b", QueryReply(1, [b"three"]))]
    assert queries.pending == (0, 0)


def test_a_client_that_does_not_read_gets_no_more_results() -> None:
    """Its queries wait until it has read what was sent, or until their timeout. Those of others continue."""
    parts = Parts()
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    unread = {"a"}
    parts.node.connections.is_full = unread.__contains__
    queries.query("a", Query(request_id=1, consistency=Consistency.STALE, commands=[b"1", b"2"], timeout_ns=10**10))
    ask(queries, "b", b"3")
    [work] = parts.outbox.take(None).work
    assert isinstance(work, QueryWork)
    queries.on_result(QueryResult(work.token, [b"one"], None))
    queries.on_dispatched(0)
    [work] = parts.outbox.take(None).work
    assert isinstance(work, QueryWork)
    assert work.commands == [b"3"]
    queries.on_result(QueryResult(work.token, [b"three"], None))
    queries.tick()
    queries.on_dispatched(0)
    assert not parts.outbox.take(None).work
    unread.clear()
    queries.tick()
    queries.on_dispatched(0)
    [work] = parts.outbox.take(None).work
    assert isinstance(work, QueryWork)
    assert work.commands == [b"2"]


def stuck_client(parts: Parts) -> QueryQueue:
    """Return a queue in which client "a" does not read, and has two postponed queries."""
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    parts.node.connections.is_full = lambda origin: origin == "a"
    ask(queries, "a", b"1", b"2", b"3")
    queries.on_result(QueryResult(1, [b"one"], None))
    parts.outbox.take(None)
    return queries


def test_postponed_queries_give_way_to_other_clients() -> None:
    """A client that does not read cannot keep `max_pending_calls` used up."""
    parts = Parts(max_pending_calls=2)
    ask(stuck_client(parts), "b", b"4")
    actions = parts.outbox.take(None)
    assert actions.work == [QueryWork(2, [b"4"], False, alone={0})]
    assert [(origin, type(reply)) for origin, reply in actions.replies] == [("a", Failure)]


def test_a_client_that_reads_keeps_its_postponed_queries() -> None:
    """They may be postponed only because they shared a work item with the large ones of another client."""
    parts = Parts(max_pending_calls=2)
    queries = stuck_client(parts)
    parts.node.connections.is_full = lambda _origin: False
    ask(queries, "b", b"4")
    assert [origin for origin, _ in parts.outbox.take(None).replies] == ["b"]


def test_one_large_batch_keeps_no_client_out() -> None:
    """While it runs, another client has its share of the limit, again and again, but no more."""
    parts = Parts(max_pending_calls=4, max_connections=2)
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    ask(queries, "a", *[b"1"] * 4)
    for token in (2, 3):
        ask(queries, "b", b"2", b"3")
        ask(queries, "b", b"4")
        queries.on_result(QueryResult(token, [b"two", b"three"], None))
        assert [type(reply) for _, reply in parts.outbox.take(None).replies] == [Failure, QueryReply]


def test_the_queries_of_a_client_that_has_left_do_not_run() -> None:
    """They are dropped, however long their timeout is."""
    parts = Parts()
    queries = stuck_client(parts)
    parts.node.connections.has_left = lambda _origin: True
    queries.tick()
    assert not parts.outbox.take(None).work
    assert queries.pending == (0, 0)


def test_the_results_of_a_batch_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands beyond the limit are applied, and have an error as their result."""
    monkeypatch.setattr("octopii.replica.apply.commands.MAX_BATCH_RESULT_BYTES", 250)
    value = b"x" * 100
    with contextlib.closing(Direct(tmp_path, [KvStateMachine()])) as cluster:
        cluster.propose([b"SET large " + value])
        results = cluster.propose([b"GET large"] * 3 + [b"SET last yes"])
        assert [getattr(each, "exception", each) for each in results] == [value, value, TOO_LARGE, TOO_LARGE]
        assert cluster.propose([b"GET last"]) == [b"yes"]


def test_observed_queries_are_bounded_in_bytes() -> None:
    """Small ones always have room, and a client that leaves frees its bytes."""
    parts = Parts(max_pending_bytes=4 << 20)
    parts.leadership.has_no_cluster = False
    subscriptions = parts.subscriptions()
    for client in "ab":
        for number, query in enumerate([bytes(1 << 20)] * 5 + [b"small"]):
            subscriptions.handle_request(client, Observe(number, query))
        assert list(subscriptions.by_client[client]) == [0, 1, 2, 3, 5]
        subscriptions.on_client_disconnected(client)


def test_postponed_query_with_a_long_timeout_keeps_its_turn() -> None:
    """Its client goes on sending queries with earlier deadlines, and each work item ends after one large result."""
    parts = Parts()
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    queries.query("a", Query(request_id=2, consistency=Consistency.STALE, commands=[b"patient"], timeout_ns=10**12))
    for _ in range(8):
        ask(queries, "a", *[b"large"] * 4)
    work = parts.outbox.take(None).work
    ran = []
    for _ in range(200):
        first = work.pop(0)
        ran.append(first.commands[0])
        queries.on_result(QueryResult(first.token, [b"result"], None))
        parts.clock.now += 0.005
        if queries.pending[0] < 32:
            ask(queries, "a", *[b"large"] * 4)
        if actions := parts.outbox.take(None):
            work += actions.work
    assert b"patient" in ran
