"""What a node does while a query is slow, and after it was interrupted."""

from typing import Any

from octopii.replica.apply.work import QueryResult
from octopii.replica.calls.reads import QueryQueue
from octopii.wire.entries import ApplyFailedResult
from octopii.wire.requests import INTERRUPTED, Consistency, Query, QueryReply
from tests.replica.parts import Parts

LATE = ApplyFailedResult(INTERRUPTED, "too late")


class Leased(QueryQueue):
    """Has a lease until the test ends it."""

    lease_holds: Any = True


def start(parts: Parts, queries: QueryQueue, consistency: Consistency, **seconds: int) -> Any:
    """Send one query for each client, and return their work item."""
    for client, timeout in seconds.items():
        request = Query(request_id=1, consistency=consistency, commands=[client.encode()], timeout_ns=timeout * 10**9)
        queries.query(client, request)
    queries.on_dispatched(0)
    [work] = parts.outbox.take(None).work
    return work


def test_earlier_deadlines_run_first_and_do_not_wait_for_the_job() -> None:
    """Each result is sent once, and only the client of the slow query hears that it runs."""
    parts = Parts()
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    work = start(parts, queries, Consistency.STALE, patient=30, endless=10, hurried=1)
    assert work.commands == [b"hurried", b"endless", b"patient"]
    began = parts.clock.now
    assert queries.on_slow_query(work.token, [b"1"], 1, began, notifies=True) is None
    assert parts.outbox.take(None).replies == [("hurried", QueryReply(1, [b"1"])), ("endless", QueryReply(1, [], True))]
    parts.clock.now += 9.1
    assert queries.on_slow_query(work.token, [b"1"], 1, began, notifies=False) is not None
    assert queries.on_slow_query(work.token, [b"1"], 1, began + 9.0, notifies=False) is None  # it has just begun
    queries.on_result(QueryResult(work.token, [b"1", LATE, b"3"], None))
    assert parts.outbox.take(None).replies == [("endless", QueryReply(1, [LATE])), ("patient", QueryReply(1, [b"3"]))]
    assert queries.pending == (0, 0)


def test_lease_that_ends_while_queries_run_holds_back_no_result() -> None:
    """It was valid when they arrived."""
    parts = Parts()
    queries = Leased(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    work = start(parts, queries, Consistency.LEASE, first=10, slow=10)
    queries.lease_holds = False
    queries.on_slow_query(work.token, [b"1"], 1, parts.clock.now, notifies=False)
    assert parts.outbox.take(None).replies == [("first", QueryReply(1, [b"1"]))]
    queries.on_result(QueryResult(work.token, [b"1", b"2"], None))
    assert parts.outbox.take(None).replies == [("slow", QueryReply(1, [b"2"]))]
