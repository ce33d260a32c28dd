"""Queries that have to reach the node that has answered an earlier one, because only that node has what they read.

Usually the client closes the connection to a node that it has switched away from. It keeps that connection while a
`Pin` of the node exists. If the connection breaks, pinned queries go to the node in use, as all others do.
"""

from octopii.client.core.batch_size import BatchSize
from octopii.client.core.session import PendingCall, PendingRequest
from octopii.wire.requests import Query, Request

MAX_LOST_NODES = 2
"""Nodes that may go down while they have such a query. It may be what ends them, so no further node gets it."""


class Pin:
    """Pass it with several queries: the reply to the first one chooses the node of the others. Drop it afterwards."""

    address: str = ""
    lost_nodes: frozenset[str] = frozenset()
    """The addresses whose connections have broken while they had one of the queries."""

    @property
    def is_given_up(self) -> bool:
        """Whether the query must not be sent again."""
        return len(self.lost_nodes) >= MAX_LOST_NODES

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
