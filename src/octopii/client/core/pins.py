"""Queries that have to reach the node that has answered an earlier one, because only that node has what they read.

Usually the client closes the connection to a node that it has switched away from. It keeps that connection while a
`Pin` of the node exists. If the connection breaks, pinned queries go to the node in use, as all others do.
"""

from octopii.client.core.batch_size import BatchSize
from octopii.client.core.session import PendingCall, PendingRequest
from octopii.wire.requests import Query, Request


class Pin:
    """Pass it with several queries: the reply to the first one chooses the node of the others. Drop it afterwards."""

    address: str = ""

    def is_needed(self, result: bytes) -> bool:
        """Whether queries follow this first result. If not, a spare connection may leave the pin without a node."""
        return True


class PinnedQuery(PendingRequest):
    """Carries a query with a pin."""

    pin: Pin


def pending_request(call: PendingCall, request: Request, pin: Pin | None, query_size: BatchSize) -> PendingRequest:
    """Return what carries a request, with its pin if it has one."""
    size = query_size if type(request) is Query else None
    if pin is None:
        return PendingRequest(call=call, template=request, batch_size=size)
    return PinnedQuery(call=call, template=request, batch_size=size, pin=pin)
