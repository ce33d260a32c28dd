"""Requests that this node has passed on to another one, which replies with a `ForwardedReply`.

A request travels under a number from `request_numbers`, which no other request and no other process of this node has
used. A reply counts only with that number, only from the node that was asked, and only while the request waits. Each
part that forwards has a table of its own, because it has its own limit, and decides when a request stops waiting.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from octopii.replica.core.actions import ActionQueue, Origin
from octopii.wire.peer_messages import ForwardedRequest
from octopii.wire.requests import Reply, Request, Throttled, Unrequested


class PendingRequest(msgspec.Struct):
    """A request from `origin` that waits for the reply of `peer`. `deadline` is in monotonic seconds."""

    peer: int
    origin: Origin
    request: Request
    deadline: float


class ForwardedRequests:
    """One table of such requests; see the module's docstring."""

    def __init__(self, outbox: ActionQueue, request_numbers: Iterator[int]) -> None:
        self._outbox = outbox
        self._request_numbers = request_numbers
        self.pending: Final[dict[int, PendingRequest]] = {}
        """The requests without a reply, by the number that the peer knows."""

    def forward(self, peer: int, origin: Origin, request: Request, deadline: float = math.inf) -> None:
        """Send a request to a peer, whose reply goes to `origin`."""
        self.pending[self.send(peer, request)] = PendingRequest(peer, origin, request, deadline)

    def send(self, peer: int, request: Request) -> int:
        """Send a request without waiting for a reply, and return its number."""
        number = next(self._request_numbers)
        self._outbox.send(peer, ForwardedRequest(replace(request, request_id=number)))
        return number

    def handle_reply(self, peer: int, reply: Reply) -> None:
        """Pass on a peer's reply, if a request of this table waits for it."""
        if isinstance(reply, Unrequested):
            return
        pending = self.pending.get(reply.request_id)
        if pending is not None and pending.peer == peer:
            if not isinstance(reply, Throttled):  # the real reply follows that one
                del self.pending[reply.request_id]
            self._outbox.reply(pending.origin, replace(reply, request_id=pending.request.request_id))

    def take(self, condition: Callable[[PendingRequest], bool]) -> list[PendingRequest]:
        """Remove and return the requests that meet a condition. The caller has to reply to them."""
        return [self.pending.pop(number) for number, each in list(self.pending.items()) if condition(each)]
