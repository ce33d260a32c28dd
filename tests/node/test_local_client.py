"""The calls of a node's own process, without a node."""

import random
from concurrent.futures import Future

from octopii import Config
from octopii.client.api.batcher import ThreadSink
from octopii.client.core.subscriptions import PendingObservation
from octopii.node.local_client import LocalClient, SubmittedOperation
from octopii.wire.requests import (
    Consistency,
    Failure,
    FailureKind,
    OpenSessionReply,
    OpenSessionRequest,
    ProposeReply,
    Reply,
    Request,
    SubscriptionEnded,
)


def test_a_refused_call_is_repeated_although_its_timer_fires_early() -> None:
    """The end of its delay stays the next wake-up until the call was sent again, not its deadline."""
    sent: list[Request] = []
    client = LocalClient(Config(), rng=random.Random(1), request=sent.append)
    client.push((Consistency.LINEARIZABLE, 10.0, ThreadSink(), b"GET key", Future()))
    client.begin(0.0)
    client.advance(0.0)
    client.receive(Failure(request_id=sent[0].request_id, kind=FailureKind.NO_LEADER, text="not yet"), 0.0)
    client.advance(0.0)
    due = client.next_wake()
    assert due is not None
    assert due < 1.0
    assert not client.advance(due - 1e-6)
    assert client.next_wake() == due
    assert client.advance(due)


def test_a_refused_subscription_waits_although_the_refusal_names_the_leader() -> None:
    """The replica refuses within the same pass, which would otherwise never end."""
    sent: list[Request] = []
    client, observed = LocalClient(Config(), rng=random.Random(1), request=sent.append), PendingObservation(query=b"q")
    client.submit(SubmittedOperation(lambda protocol, _: protocol.next_result(observed, deadline=10.0), [].append))
    client.begin(0.0)
    client.advance(0.0)
    refusal = Failure(request_id=0, kind=FailureKind.SHUTTING_DOWN, text="", leader=2, leader_address="127.0.0.1:2")
    client.receive(SubscriptionEnded(sent[0].request_id, refusal), 0.0)
    assert not client.advance(0.0)
    assert client.advance(1.0)


class Caller:
    """A thread whose first command was sent in session 7, which lasts 10 seconds."""

    def __init__(self) -> None:
        self.sent: list[Request] = []
        self.client = LocalClient(Config(), rng=random.Random(1), request=self.sent.append)
        self.first = self.push()
        self.client.begin(0.0)
        self.client.advance(0.0)
        self.reply(OpenSessionReply(self.sent[-1].request_id, 7, 10**10))

    def push(self) -> "Future[bytes]":
        """Queue a command."""
        future: Future[bytes] = Future()
        self.client.push((None, 10.0, ThreadSink(), b"command", future))
        return future

    def reply(self, reply: Reply) -> None:
        """Deliver a reply of the replica."""
        self.client.receive(reply, 0.0)
        self.client.advance(0.0)


def test_a_single_command_does_not_use_a_session_that_may_expire() -> None:
    """After half of its time, the client opens another one."""
    caller = Caller()
    caller.reply(ProposeReply(caller.sent[-1].request_id, [b"OK"]))
    caller.push()
    caller.client.begin(6.0)
    caller.client.advance(6.0)
    assert isinstance(caller.sent[-1], OpenSessionRequest)
