"""When a client sends a query again whose node is alive, but has no result."""

import random
from typing import Any

import pytest

from octopii.client.core.endpoints import address_from_name
from octopii.client.core.protocol import ClientProtocol, Connect, FinishedCalls, SendRequests
from octopii.client.core.subscriptions import PendingObservation
from octopii.wire.entries import ApplyFailedResult
from octopii.wire.requests import (
    INTERRUPTED,
    Consistency,
    Failure,
    FailureKind,
    LeaderHint,
    Query,
    QueryReply,
    SubscriptionEnded,
)
from octopii.wire.subscriptions import Event, Observe
from tests.client.model_cluster import NODE_SETTINGS


def tries(addresses: list[str], *, is_observed: bool, is_running: bool) -> list[str]:
    """Return the addresses that get one query within 8 s. The nodes send signs of life."""
    protocol = ClientProtocol(addresses, rng=random.Random(1))
    if is_observed:
        protocol.next_result(PendingObservation(query=b"slow"), deadline=60.0)
    else:
        protocol.query([b"slow"], consistency=Consistency.LINEARIZABLE, deadline=60.0)
    sent: list[tuple[str, Any]] = []
    for now in (step / 10 for step in range(80)):
        for address, request in sent:
            protocol.on_alive(address, now, is_progress=False)
            if is_running:
                protocol.receive(address, QueryReply(request.request_id, [], more=True), now)
        protocol.tick(now)
        for action in protocol.poll(now):
            if isinstance(action, Connect):
                protocol.connected(
                    action.address,
                    node_id=addresses.index(address_from_name(action.address)) + 1,
                    now=now,
                    settings=NODE_SETTINGS,
                )
            elif isinstance(action, SendRequests):
                sent += [(action.address, each) for each in action.requests if isinstance(each, Query | Observe)]
    return [address for address, _ in sent]


@pytest.mark.parametrize("is_observed", [False, True])
def test_a_query_moves_only_if_it_does_not_run_and_only_to_another_node(is_observed: bool) -> None:
    """A node that is cut off, or busy with something else, does not say that it runs."""
    assert len(tries(["a:1", "b:1"], is_observed=is_observed, is_running=True)) == 1
    assert sorted(tries(["a:1", "b:1"], is_observed=is_observed, is_running=False)) == ["a:1", "b:1"]
    assert tries(["a:1"], is_observed=is_observed, is_running=False) == ["a:1"]


@pytest.mark.parametrize("event", ["another leader", "the node ends it", "the connection breaks"])
def test_an_interrupted_query_is_not_observed_again(event: str) -> None:
    """It would hold up the next node as well. The error waits until the user asks for the next result."""
    addresses = ["a:1", "b:1"]
    protocol, observation = ClientProtocol(addresses, rng=random.Random(1)), PendingObservation(query=b"endless")
    sent: list[tuple[str, Observe]] = []

    def run(now: float) -> None:
        for _ in range(3):
            protocol.tick(now)
            for action in protocol.poll(now):
                if isinstance(action, Connect):
                    node_id = addresses.index(address_from_name(action.address)) + 1
                    protocol.connected(action.address, node_id=node_id, now=now, settings=NODE_SETTINGS)
                elif isinstance(action, SendRequests):
                    sent.extend((action.address, each) for each in action.requests if isinstance(each, Observe))

    protocol.next_result(observation, deadline=60.0)
    run(0.0)
    [(address, request)] = sent
    protocol.receive(address, Event(request.request_id, b"7"), 0.0)
    interruption = ApplyFailedResult(INTERRUPTED, "too late")
    protocol.receive(address, Event(request.request_id, interruption), 0.0)
    if event == "another leader":
        other = 1 - addresses.index(address_from_name(address))
        protocol.receive(address, LeaderHint(leader=other + 1, address=addresses[other]), 0.0)
    elif event == "the node ends it":
        failure = Failure(request_id=request.request_id, kind=FailureKind.CONNECTION_LOST, text="it is behind")
        protocol.receive(address, SubscriptionEnded(request.request_id, failure), 0.0)
    else:
        protocol.disconnected(address, now=0.0)
    protocol.query([b"other"], consistency=Consistency.LINEARIZABLE, deadline=60.0)
    run(0.0)
    run(0.5)
    assert len(sent) == 1

    call = protocol.next_result(observation, deadline=60.0)
    assert protocol.poll(0.5) == [FinishedCalls([(call, [interruption])])]
