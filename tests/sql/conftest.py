"""Fixtures of the tests of SQL."""

import pytest

from octopii.client import direct
from octopii.wire.requests import QueryReply


@pytest.fixture
def no_hand_over(monkeypatch):
    """Keeps a query on the spare connection until its result, also on a busy host.

    Otherwise a delay passes it to the client's thread, and so does a node's sign that it or the query still runs.
    The wait then has no deadline, so a lost reply ends only with pytest's timeout.
    """
    receive = direct.DirectQueries._receive

    def receive_result(self, request=b""):
        while (received := receive(self, request)) is not None:
            if replies := [each for each in received.replies if each != QueryReply(each.request_id, [], more=True)]:
                return direct._Received(replies, is_partial=False)
            request = b""
        return None

    monkeypatch.setattr(direct.DirectQueries, "_receive", receive_result)
