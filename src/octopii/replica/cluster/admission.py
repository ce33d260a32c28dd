"""How a leader adds and replaces members that are started with a member list; `joining.py` is the other side.

A *seat* is a learner with a name, a new id, and no storage id yet. The steps are ordinary log entries, and each follows
from the member list alone, so the next leader continues where the last one stopped:

1. A node asks under a name. The leader adds a seat if the name is new, or if its member is absent. `octopii member set`
   adds seats, too; a removed node needs that, or it would undo its removal.
2. The leader binds the seat to the node's storage id. From then on it answers with the seat's id.
3. It dials the name. Whoever only claims the name, and is not reached under it, gets no further, and after a
   while the next node that asks takes its place. An empty node goes before a removed one that is still running.
4. When the learner has caught up, one change makes it a voter and removes its predecessor.
"""

from collections.abc import Callable, Set
from contextlib import suppress
from itertools import chain, count

import msgspec

from octopii.config import MAX_PEERS
from octopii.errors import OctopiiError
from octopii.replica.cluster.admin import LeaderRequests
from octopii.replica.cluster.peers import Peers
from octopii.replica.core.local_node import LocalNode
from octopii.wire.entries import BindStorage, EntryItem
from octopii.wire.handshake import MAX_REFUSAL_CHARACTERS, NAME_HASH_BYTES, Admission, Hello, hash_names, split_hashes
from octopii.wire.requests import ChangeMembership, MemberChange, MemberOperation

ABSENT_ELECTIONS = 2
"""Election timeouts without a connection to a member after which another node may ask for its name."""

UNREACHED_ELECTIONS = 10
"""The same for a learner that connects, but was never reached under its name. It may have to restart for its id."""

UNREACHED_DIALS = 4
"""Dials for which such a learner keeps its place at least."""


def _position(name: str, hashes: bytes) -> int:
    """The position of a name in a hashed list, from 1; 0 if it is missing."""
    listed, wanted = split_hashes(hashes), hash_names([name])
    return listed.index(wanted) + 1 if wanted in listed else 0


def unused_id(position: int, listed: int, used: Set[int]) -> int:
    """Return the id for a new member: its position in a list of that length, or else the next one beyond the list."""
    return next(node_id for node_id in chain([position], count(listed + 1)) if node_id and node_id not in used)


class _Decision(msgspec.Struct, frozen=True):
    """What the leader tells a node that asks, and its next step: a seat to bind, or changes of the members."""

    text: str
    node_id: int = 0
    seat: int = 0
    changes: list[MemberChange] = []


class AdmissionControl:
    """See the module's docstring."""

    def __init__(
        self, node: LocalNode, peers: Peers, requests: LeaderRequests, propose: Callable[[EntryItem], None]
    ) -> None:
        self._node = node
        self._peers = peers
        self._requests = requests
        self._propose = propose
        self._seen: dict[int, float] = {}  # when each member was last connected to this leader
        # The storage id of the empty node that last asked under the name of a member, and when; until it is reached.
        self._claims: dict[str, tuple[bytes, float]] = {}

    def on_leadership_change(self) -> None:
        """A new leader has to wait before it can call a member absent."""
        self._seen, self._claims = {}, {}

    def answer(self, hello: Hello) -> Admission:
        """What this node, leader or not, tells one that asks."""
        decision = self._decide(hello)
        return Admission(
            node_id=decision.node_id,
            is_removed=self._is_removed(hello),
            leader_address=self._node.leadership.leader_address,
            text=decision.text[:MAX_REFUSAL_CHARACTERS],
        )

    def on_question(self, hello: Hello) -> None:
        """Take the next step for a node that asks."""
        if not hello.cluster_id and self._node.leadership.is_leader and self._holders(hello.address):
            self._claims[hello.address] = hello.storage_id, self._node.clock.now
        decision = self._decide(hello)
        if decision.seat:
            self._propose(BindStorage(decision.seat, hello.storage_id))
        elif decision.changes:
            self._change(decision.changes, f"adds {hello.address} as node {decision.changes[0].node_id}, a learner")

    def _is_removed(self, hello: Hello) -> bool:
        members = self._node.directory.membership.members
        return hello.cluster_id == members.cluster_id and hello.node_id in members.removed

    def _decide(self, hello: Hello) -> _Decision:
        node, name = self._node, hello.address
        members, voters = node.directory.membership.members, node.raft.conf_state.voters
        wants_id = _position(name, hello.members) and (not hello.cluster_id or self._is_removed(hello))
        if not node.leadership.is_leader or not wants_id:
            return _Decision("")
        if not node.config.members:
            return _Decision(f"the leader, node {node.config.node_id}, has no list of members, and admits nobody")
        holders = self._holders(name)
        for holder in holders:
            if members.by_id[holder].storage_id == hello.storage_id:
                return _Decision(f"it is node {holder}, and waits for the leader to reach it at {name}", holder)
        if hello.cluster_id and name in self._claims:
            return _Decision(f"an empty node has taken over the name {name}; stop this one")
        seats = [each for each in holders if not members.by_id[each].storage_id and not self._has_taken_part(each)]
        for holder in holders:
            if holder not in seats and not self._is_absent(holder):
                return _Decision(f"node {holder} has the name {name}, and is running or was a moment ago")
        if seats and not members.pending_voters:
            return _Decision("the leader is admitting it", seat=seats[0])
        refusal = self._refusal(hello, is_new=not holders)
        if refusal:
            return _Decision(refusal)
        seat = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=self._new_id(hello), address=name)
        stale = [_removal(holder) for holder in holders if holder not in voters]
        return _Decision("the leader adds it when a majority works; see octopii status", changes=[seat, *stale])

    def _refusal(self, hello: Hello, *, is_new: bool) -> str:
        """Why a node gets no seat; empty if it gets one."""
        members, config = self._node.directory.membership.members, self._node.config
        if members.pending_voters:
            return (
                "the cluster is still being created, and has accepted no calls. If that lasts while all listed nodes "
                "run, one has lost its disk meanwhile: stop all, empty their data directories, and start them again"
            )
        if not is_new:
            return ""
        if hello.cluster_id:
            return "to take it back, run octopii member set with a list that has its name"
        if len(members.by_id) > MAX_PEERS:
            return f"the cluster has {len(members.by_id)} members, its maximum"
        voters = [each.address for at, each in members.by_id.items() if at in self._node.raft.conf_state.voters]
        unlisted = [name for name in voters if not _position(name, hello.members)]
        if unlisted and hello.address not in config.members:
            return f"it has reached a cluster that does not list it, and its own list lacks the member {unlisted[0]}"
        for name in unlisted:
            if not any(map(self._is_connected, self._holders(name))):
                return (
                    f"its list lacks the voter {name}, which is down. If this node replaces it, start it under that "
                    f"name, or run: octopii member remove {name}"
                )
        return ""

    def _holders(self, name: str) -> list[int]:
        members = self._node.directory.membership.members.by_id
        return sorted(node_id for node_id, member in members.items() if member.address == name)

    def _has_taken_part(self, node_id: int) -> bool:
        """Whether a member may have voted or acknowledged entries, although the log has no storage id for it."""
        conf = self._node.raft.conf_state
        return node_id in (*conf.voters, *conf.voters_outgoing) or self._node.raft.match_index(node_id) > 0

    def _is_connected(self, node_id: int) -> bool:
        node = self._node
        return node_id in (node.config.node_id, *node.connected, *self._peers.processes.alive(node.clock.now))

    def _is_absent(self, node_id: int) -> bool:
        now = self._node.clock.now
        silence, config = now - self._seen.get(node_id, now), self._node.config
        if not self._is_connected(node_id):
            return silence >= ABSENT_ELECTIONS * config.election_timeout
        return silence >= self._patience and node_id not in self._node.connected and not self._has_taken_part(node_id)

    @property
    def _patience(self) -> float:
        """Seconds in which a new learner has started with its id, and was dialed several times."""
        config = self._node.config
        return max(UNREACHED_ELECTIONS * config.election_timeout, UNREACHED_DIALS * config.reconnect_delay_max)

    def _new_id(self, hello: Hello) -> int:
        members = self._node.directory.membership.members
        used = {*members.by_id, *members.removed, *self._peers.hellos}
        return unused_id(_position(hello.address, hello.members), len(hello.members) // NAME_HASH_BYTES, used)

    def tick(self) -> None:
        """As leader, note who is connected, and complete the admission of learners."""
        node, now = self._node, self._node.clock.now
        members = node.directory.membership.members
        self._seen = {each: now if each in node.connected else self._seen.get(each, now) for each in members.by_id}
        for name, (storage_id, at) in list(self._claims.items()):
            reached = [members.by_id[each].storage_id for each in self._holders(name) if each in node.connected]
            if storage_id in reached or now - at >= self._patience:
                del self._claims[name]
        if members.pending_voters:
            return
        for learner in node.raft.conf_state.learners:
            if learner in members.by_id:
                self._complete(learner, members.by_id[learner].address)

    def _complete(self, learner: int, name: str) -> None:
        predecessors, hello = [each for each in self._holders(name) if each != learner], self._peers.hellos.get(learner)
        if any(map(self._is_connected, predecessors)):
            if self._is_absent(learner):
                self._change([_removal(learner)], f"removes node {learner}: another member runs at {name}")
        elif hello is not None and hello.members:
            promotion = MemberChange(operation=MemberOperation.PROMOTE, node_id=learner)
            instead = "".join(f", instead of node {each}" for each in predecessors)
            self._change([promotion, *map(_removal, predecessors)], f"makes {name} a voter, as node {learner}{instead}")

    def _change(self, changes: list[MemberChange], text: str) -> None:
        """Propose changes with the checks for an operator's. One that is not possible now is tried again later."""
        with suppress(OctopiiError):
            self._requests.serve(ChangeMembership(0, changes))
            self._node.logger.info("%s", text, kind=text)


def _removal(node_id: int) -> MemberChange:
    return MemberChange(operation=MemberOperation.REMOVE, node_id=node_id)
