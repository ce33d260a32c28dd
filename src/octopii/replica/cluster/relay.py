"""Passes a request about one member on to that member, for operators who reach the cluster through one port."""

from collections.abc import Iterator
from typing import Final

import msgspec

from octopii.errors import CallTimeout, ConnectionLost, NotApplied, OctopiiError, Overloaded
from octopii.replica.core.actions import Origin, PeerOrigin
from octopii.replica.core.forwarded import ForwardedRequests
from octopii.replica.core.local_node import LocalNode
from octopii.wire.requests import ForceSnapshot, Reply, Request, StatusRequest, Throttled

RelayableRequest = StatusRequest | ForceSnapshot

MAX_RELAYED_REQUESTS = 256
"""Maximum requests that wait for the reply of another member."""

STATUS_ELECTIONS = 2
"""Election timeouts that a member has for its status."""


class RequestRelay:
    """The requests that this node has passed on. A member serves them like those that a follower forwards."""

    def __init__(self, node: LocalNode, request_numbers: Iterator[int]) -> None:
        self._node = node
        self.forwarded: Final = ForwardedRequests(node.outbox, request_numbers)

    def relay(self, origin: Origin, request: RelayableRequest) -> None:
        """Send a request to the other member that it names, or refuse it."""
        node, member = self._node, request.member
        if (error := self._check(origin, member)) is not None:
            node.refuse(origin, request.request_id, error)
            return
        self.forwarded.forward(member, origin, msgspec.structs.replace(request, member=0), self._deadline(request))

    def _deadline(self, request: Request) -> float:
        node = self._node
        deadline = node.clock.now + STATUS_ELECTIONS * node.config.election_timeout
        if isinstance(request, ForceSnapshot):
            deadline += node.deadline(request) - node.clock.now  # the member says best why it has timed out
        return deadline

    def handle_reply(self, peer: int, reply: Reply) -> None:
        """Pass on a member's reply. If it reports the progress of a snapshot, the member gets its time again."""
        if isinstance(reply, Throttled) and (pending := self.forwarded.pending.get(reply.request_id)):
            pending.deadline = self._deadline(pending.request)
        self.forwarded.handle_reply(peer, reply)

    def _check(self, origin: Origin, member: int) -> OctopiiError | None:
        node = self._node
        if member not in node.directory.membership.members.by_id:
            return NotApplied(f"node {member} is not a member of the cluster")
        if member not in node.connected or isinstance(origin, PeerOrigin):
            return NotApplied(f"node {node.config.node_id} is not connected to node {member}")
        if len(self.forwarded.pending) >= MAX_RELAYED_REQUESTS:
            text = f"{MAX_RELAYED_REQUESTS} requests are already waiting for other members"
            return Overloaded(text, limit="max_relayed_requests")
        return None

    def tick(self) -> None:
        """Fail the requests whose member is gone or late."""
        node = self._node
        for each in self.forwarded.take(lambda each: each.peer not in node.connected or each.deadline < node.clock.now):
            error: OctopiiError = CallTimeout(f"node {each.peer} has not replied in time")
            if each.peer not in node.connected:
                error = ConnectionLost(f"the connection to node {each.peer} was lost")
            node.refuse(each.origin, each.request.request_id, error)
