"""A query that a caller has sent on a spare connection follows the usual rules once the protocol has adopted it."""

import random

from octopii.client.core.inflight import FIRST_ADOPTED_ID
from octopii.client.core.protocol import ClientProtocol, Connect, Disconnect, FinishedCalls, SendRequests
from octopii.wire.requests import Consistency, Failure, FailureKind, Query, QueryReply
from tests.client.model_cluster import NODE_SETTINGS

QUERY = Query(request_id=FIRST_ADOPTED_ID, consistency=Consistency.LINEARIZABLE, commands=[b"query"])


def connected() -> tuple[ClientProtocol, str]:
    """Return a client of two nodes that has nothing to do, and the address in use."""
    protocol = ClientProtocol(["a:1", "b:1"], rng=random.Random(1))
    call = protocol.query([b"first"], consistency=Consistency.STALE, deadline=60.0)
    [dial] = protocol.poll(0.0)
    assert isinstance(dial, Connect)
    protocol.connected(dial.address, node_id=1, now=0.0, settings=NODE_SETTINGS)
    protocol.receive(dial.address, QueryReply(sent(protocol, 0.0)[0].request_id, [b""]), 0.0)
    assert protocol.poll(0.0) == [FinishedCalls([(call, [b""])])]
    assert protocol.settled_connection == dial.address
    return protocol, dial.address


def sent(protocol: ClientProtocol, now: float) -> list[Query]:
    """Return the queries that are sent at this time."""
    protocol.tick(now)
    actions = [action for action in protocol.poll(now) if isinstance(action, SendRequests)]
    return [request for action in actions for request in action.requests if isinstance(request, Query)]


def test_an_adopted_query_is_not_sent_again_while_it_runs() -> None:
    """Its result ends the call."""
    protocol, address = connected()
    call = protocol.adopt(QUERY, address, now=0.0, deadline=60.0)
    for now in range(10):
        protocol.receive(address, QueryReply(FIRST_ADOPTED_ID, [], more=True), now)
        assert sent(protocol, now) == []
    protocol.receive(address, QueryReply(FIRST_ADOPTED_ID, [b"result"]), 10.0)
    assert protocol.poll(10.0) == [FinishedCalls([(call, [b"result"])])]


def test_a_silent_node_is_left_as_soon_as_with_any_other_query() -> None:
    """That is after `silence_timeout`."""
    protocol, address = connected()
    protocol.adopt(QUERY, address, now=0.0, deadline=60.0)
    protocol.tick(2.0)
    assert Disconnect(address) in protocol.poll(2.0)
    assert not protocol.settled_connection


def test_a_refusal_is_retried_and_sends_further_queries_the_ordinary_way() -> None:
    """The next success settles the connection again."""
    protocol, address = connected()
    protocol.adopt(QUERY, address, now=0.0, deadline=60.0)
    protocol.receive(address, Failure(request_id=FIRST_ADOPTED_ID, kind=FailureKind.NO_LEADER, text=""), 0.0)
    assert not protocol.settled_connection
    [again] = sent(protocol, 1.0)
    protocol.receive(address, QueryReply(again.request_id, [b"result"]), 1.0)
    assert protocol.settled_connection == address


def test_a_query_is_sent_again_once_if_its_connection_ends() -> None:
    """It has a new number then, and the time that is left. A reply with the old number is dropped."""
    protocol, address = connected()
    protocol.adopt(QUERY, address, now=0.0, deadline=60.0)
    for expected in ([([b"query"], 59 * 10**9)], []):
        protocol.resend(FIRST_ADOPTED_ID)
        assert [(query.commands, query.timeout_ns) for query in sent(protocol, 1.0)] == expected
    protocol.receive(address, QueryReply(FIRST_ADOPTED_ID, [b"late"]), 1.0)
    assert protocol.poll(1.0) == []


def test_a_query_for_a_node_that_the_client_has_left_goes_to_the_present_one() -> None:
    """No timer would watch the old connection."""
    protocol, _ = connected()
    protocol.adopt(QUERY, "c:1", now=0.0, deadline=60.0)
    assert [query.commands for query in sent(protocol, 0.0)] == [[b"query"]]


def test_a_cancelled_query_is_not_held_against_its_node() -> None:
    """The late reply, which would clear the node, goes to a connection that is closed."""
    protocol, address = connected()
    protocol.cancel(protocol.adopt(QUERY, address, now=0.0, deadline=60.0))
    protocol.tick(30.0)
    assert (protocol.poll(30.0), protocol.settled_connection) == ([], address)
