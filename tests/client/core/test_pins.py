"""Queries with a pin stay with their node when the client moves to another one."""

import random

import pytest

from octopii.client.core.pins import Pin
from octopii.client.core.protocol import ClientProtocol, Connect, Disconnect, FailedCall, SendRequests
from octopii.wire.requests import Consistency, Failure, FailureKind, LeaderHint, QueryReply
from tests.client.model_cluster import NODE_SETTINGS


def send(protocol: ClientProtocol, pin: Pin | None, now: float = 1.0) -> tuple[str, int]:
    """Make a query, and return its address and request id."""
    protocol.query([b"q"], consistency=Consistency.STALE, deadline=100.0, pin=pin)
    [sent] = [action for action in protocol.poll(now) if isinstance(action, SendRequests)]
    return sent.address, sent.requests[-1].request_id


def moved(pin: Pin) -> ClientProtocol:
    """Return a client that has moved to the leader while the follower ran its query."""
    protocol = ClientProtocol(["follower"], rng=random.Random(1))
    protocol.query([b"q"], consistency=Consistency.STALE, deadline=100.0, pin=pin)
    assert protocol.poll(0.0) == [Connect("follower")]
    protocol.connected("follower", node_id=1, now=0.0, settings=NODE_SETTINGS)
    protocol.poll(0.0)
    protocol.receive("follower", LeaderHint(2, "leader"), 0.0)
    protocol.connected("leader", node_id=2, now=0.0, settings=NODE_SETTINGS)
    protocol.receive("follower", QueryReply(1, [b"first"]), 0.0)
    assert Disconnect("follower") not in protocol.poll(0.0)
    return protocol


def test_the_connection_stays_as_long_as_the_pin() -> None:
    """Other queries go to the leader."""
    pin = Pin()
    protocol = moved(pin)
    address, request_id = send(protocol, pin)
    assert (address, send(protocol, None)[0], send(protocol, Pin())[0]) == ("follower", "leader", "leader")
    protocol.receive("follower", QueryReply(request_id, [b"second"]), 1.0)
    del pin
    assert Disconnect("follower") in protocol.poll(1.0)


@pytest.mark.parametrize("loss", ["connection", "refusal"])
def test_a_pin_does_not_wait_for_a_node_that_is_lost(loss: str) -> None:
    """Its queries go to the node in use, which can say that it lacks what they need."""
    pin = Pin()
    protocol = moved(pin)
    _, request_id = send(protocol, pin)
    if loss == "connection":
        protocol.disconnected("follower", now=1.0)
    else:
        protocol.receive("follower", Failure(request_id=request_id, kind=FailureKind.SHUTTING_DOWN, leader=2), 1.0)
    assert [action.address for action in protocol.poll(2.0) if isinstance(action, SendRequests)] == ["leader"]


def test_pinned_query_reaches_no_third_node_after_two_have_crashed():
    """It may be what ends them."""
    protocol = ClientProtocol(["a", "b", "c"], rng=random.Random(1))
    protocol.query([b"q"], consistency=Consistency.STALE, deadline=100.0, pin=Pin())
    crashed, errors = [], []
    for now in range(20):
        for action in protocol.poll(now):
            if isinstance(action, Connect) and action.address in crashed:
                protocol.disconnected(action.address, now=now)
            elif isinstance(action, Connect):
                protocol.connected(action.address, node_id=ord(action.address), now=now, settings=NODE_SETTINGS)
            elif isinstance(action, SendRequests):
                crashed.append(action.address)
                protocol.disconnected(action.address, now=now)
            elif isinstance(action, FailedCall):
                errors.append(action.error)
    assert len(crashed) == 2
    assert "no further node" in str(*errors)
