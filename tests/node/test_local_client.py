"""The calls of a node's own process, without a node."""

import random
from concurrent.futures import Future

from octopii import Config
from octopii.client.batcher import ThreadSink
from octopii.node.local_client import LocalClient
from octopii.wire.requests import Consistency, Failure, FailureKind, Request


def test_a_refused_call_is_repeated_although_its_timer_fires_early() -> None:
    """The end of its delay stays the next wake-up until the call was sent again, not its deadline."""
    sent: list[Request] = []
    client = LocalClient(Config(), rng=random.Random(1), request=sent.append, report_jobs=lambda: None)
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
