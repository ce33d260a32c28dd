"""Passes a request about one member on to that member, for operators who reach the cluster through one port."""

from collections.abc import Iterator

import msgspec

from octopii.errors import CallTimeout, ConnectionLost, NotApplied, OctopiiError, Overloaded
from octopii.replica.core.actions import Origin, PeerOrigin
from octopii.replica.core.local_node import LocalNode
from octopii.wire.peer_messages import ForwardedRequest
from octopii.wire.requests import ForceSnapshot, Reply, StatusRequest, Unrequested

RelayableRequest = StatusRequest | ForceSnapshot

MAX_RELAYED_REQUESTS = 256
"""Maximum requests that wait for the reply of another member."""

STATUS_ELECTIONS = 2
"""Election timeouts that a member has for its status."""


class RelayedRequest(msgspec.Struct, frozen=True):
    """A request from `origin` that was sent to `member`. It fails at `deadline` (monotonic seconds)."""

    member: int
    origin: Origin
    request_id: int
    deadline: float


class RequestRelay:
    """The requests that this node has passed on. A member serves them like those that a follower forwards."""

    def __init__(self, node: LocalNode, request_numbers: Iterator[int]) -> None:
        self._node = node
        self._request_numbers = request_numbers
        self.pending: dict[int, RelayedRequest] = {}

    def relay(self, origin: Origin, request: RelayableRequest) -> None:
        """Send a request to the other member that it names, or refuse it."""
        node, member = self._node, request.member
        deadline = node.clock.now + STATUS_ELECTIONS * node.config.election_timeout
        if isinstance(request, ForceSnapshot):
            deadline += node.deadline(request) - node.clock.now  # the member says best why it has timed out
        relayed = RelayedRequest(member, origin, request.request_id, deadline)
        if member not in node.directory.membership.members.by_id:
            self._fail(relayed, NotApplied(f"node {member} is not a member of the cluster"))
        elif member not in node.connected or isinstance(origin, PeerOrigin):
            self._fail(relayed, NotApplied(f"node {node.config.node_id} is not connected to node {member}"))
        elif len(self.pending) >= MAX_RELAYED_REQUESTS:
            text = f"{MAX_RELAYED_REQUESTS} requests are already waiting for other members"
            self._fail(relayed, Overloaded(text, limit="max_relayed_requests"))
        else:
            number = next(self._request_numbers)
            self.pending[number] = relayed
            node.outbox.send(member, ForwardedRequest(msgspec.structs.replace(request, request_id=number, member=0)))

    def handle_reply(self, peer: int, reply: Reply) -> None:
        """Pass on a member's reply, if a request waits for it."""
        if isinstance(reply, Unrequested):
            return
        relayed = self.pending.get(reply.request_id)
        if relayed is not None and relayed.member == peer:
            del self.pending[reply.request_id]
            self._node.outbox.reply(relayed.origin, msgspec.structs.replace(reply, request_id=relayed.request_id))

    def tick(self) -> None:
        """Fail the requests whose member is gone or late."""
        for number, relayed in list(self.pending.items()):
            if relayed.member not in self._node.connected:
                self._fail(
                    self.pending.pop(number), ConnectionLost(f"the connection to node {relayed.member} was lost")
                )
            elif relayed.deadline < self._node.clock.now:
                self._fail(self.pending.pop(number), CallTimeout(f"node {relayed.member} has not replied in time"))

    def _fail(self, relayed: RelayedRequest, error: OctopiiError) -> None:
        self._node.outbox.reply(relayed.origin, self._node.leadership.failure(error, relayed.request_id))
