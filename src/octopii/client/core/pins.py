"""Queries that have to reach the node that has answered an earlier one, because only that node has what they read.

Usually the client closes the connection to a node that it has switched away from. It keeps that connection while a
`Pin` of the node exists. If the connection breaks, pinned queries go to the node in use, as all others do.
"""

from octopii.client.core.session import PendingRequest


class Pin:
    """Pass it with several queries: the reply to the first one chooses the node of the others. Drop it afterwards."""

    address: str = ""


class PinnedQuery(PendingRequest):
    """Carries a query with a pin."""

    pin: Pin
