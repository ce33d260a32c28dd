"""When a client sends a query again whose node is alive, but has no result."""

import random
from typing import Any

import pytest

from octopii.client.core.endpoints import address_from_name
from octopii.client.core.protocol import ClientProtocol, Connect, SendRequests
from octopii.client.core.subscriptions import PendingObservation
from octopii.wire.requests import Consistency, Query, QueryReply
from octopii.wire.subscriptions import Observe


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
                    action.address, node_id=addresses.index(address_from_name(action.address)) + 1, now=now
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
