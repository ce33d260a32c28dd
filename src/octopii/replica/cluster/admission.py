"""How a leader adds and replaces members that are started with a member list; `joining.py` is the other side.

A *seat* is a learner with a name, a new id, and no storage id yet. The steps are ordinary log entries, and each follows
from the member list alone, so the next leader continues where the last one stopped:

1. A node asks under a name. The leader adds a seat if the name is new, or if its member is absent. `octopii member set`
   adds seats, too; a removed node needs that, or it would undo its removal.
2. The leader binds the seat to the node's storage id. From then on it answers with the seat's id.
3. It dials the name. Whoever only claims the name, and is not reached under it, gets no further, and after a
   while the next node that asks takes its place. An empty node goes before a removed one that is still running.
4. When the learner has caught up, one change makes it a voter and removes its predecessor.

Several members can thus have one name for a while; they are its *holders*. If nodes compete for a name, a holder that
is running wins against any node that asks, and an empty node wins against a removed one.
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
        self._seen: dict[int, float] = {}  # when this leader last had its own connection to each member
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
        if hello.empty and self._node.leadership.is_leader and self._holders(hello.address):
            self._claims[hello.address] = hello.storage_id, self._node.clock.now
        decision = self._decide(hello)
        if decision.seat:
            self._propose(BindStorage(decision.seat, hello.storage_id))
        elif decision.changes:
            self._change(decision.changes, f"adds {hello.address} as node {decision.changes[0].node_id}, a learner")

    def _is_removed(self, hello: Hello) -> bool:
        members = self._node.directory.membership.members
        return hello.cluster_id == members.cluster_id and hello.node_id in members.removed

    def _wants_id(self, hello: Hello) -> bool:
        """Whether the node asks for an id. Members ask too, and so do nodes of other clusters, but they get none."""
        lists_itself = _position(hello.address, hello.members) > 0
        return lists_itself and (hello.empty or self._is_removed(hello))

    def _decide(self, hello: Hello) -> _Decision:
        """Decide about a node that asks. This changes nothing, so the answer and the next step agree."""
        node = self._node
        if not node.leadership.is_leader or not self._wants_id(hello):
            return _Decision("")
        if not node.config.members:
            return _Decision(f"the leader, node {node.config.node_id}, has no list of members, and admits nobody")

        name = hello.address
        members = node.directory.membership.members
        holders = self._holders(name)
        for holder in holders:
            # An id is told only to the disk that the log binds it to. Another disk with the same name would vote
            # without knowing what that member has promised.
            if members.by_id[holder].storage_id == hello.storage_id:
                return _Decision(f"it is node {holder}, and waits for the leader to reach it at {name}", holder)

        if not hello.empty and name in self._claims:
            # A removed node may still be running, although its name now leads to its successor. It would take each
            # seat that is meant for the successor, and the leader would never reach it.
            return _Decision(f"an empty node has taken over the name {name}; stop this one")

        seats = [holder for holder in holders if self._is_seat(holder)]
        for holder in holders:
            # A second process that was started with the name by mistake must not evict the member.
            if holder not in seats and not self._is_absent(holder):
                return _Decision(f"node {holder} has the name {name}, and is running or was a moment ago")

        if seats and not members.pending_voters:  # `_refusal` explains the wait for a cluster that is being created
            return _Decision("the leader is admitting it", seat=seats[0])
        if refusal := self._refusal(hello, is_new=not holders):
            return _Decision(refusal)
        changes = self._changes_for_seat(hello, holders)
        return _Decision("the leader adds it when a majority works; see octopii status", changes=changes)

    def _changes_for_seat(self, hello: Hello, absent_holders: list[int]) -> list[MemberChange]:
        """Add a seat, and remove the learners of earlier attempts, which would pile up otherwise.

        A voter stays until its successor has caught up, because the voter may still come back with its data.
        """
        seat = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=self._new_id(hello), address=hello.address)
        voters = self._node.raft.conf_state.voters
        return [seat, *(_removal(holder) for holder in absent_holders if holder not in voters)]

    def _refusal(self, hello: Hello, *, is_new: bool) -> str:
        """Why a node gets no seat; empty if it gets one. `is_new` says that no member has its name."""
        members = self._node.directory.membership.members
        if members.pending_voters:
            return (
                "the cluster is still being created, and has accepted no calls. If that lasts while all listed nodes "
                "run, one has lost its disk meanwhile: stop all, empty their data directories, and start them again"
            )
        if not is_new:
            return ""  # the name belongs to the cluster already, and the node only replaces its absent holder
        if not hello.empty:
            # A removed node goes on asking for as long as it runs, so it would undo its own removal.
            return "to take it back, run octopii member set with a list that has its name"
        if len(members.by_id) > MAX_PEERS:
            return f"the cluster has {len(members.by_id)} members, its maximum"
        return self._refusal_of_list(hello)

    def _refusal_of_list(self, hello: Hello) -> str:
        """Why the list of a node with a new name suggests a mistake; empty if it does not.

        A list that has all voters is meant for this cluster. Learners do not count: a permanent one is in no list.
        """
        members = self._node.directory.membership.members
        voters = self._node.raft.conf_state.voters
        voter_names = [member.address for node_id, member in members.by_id.items() if node_id in voters]
        unlisted = [name for name in voter_names if not _position(name, hello.members)]
        if unlisted and hello.address not in self._node.config.members:
            # Neither list shows that the two belong together. One wrong address has probably led the node here.
            return (
                f"it has reached a cluster that does not list it, and its own list lacks the member {unlisted[0]}; "
                "check its member list"
            )
        for name in unlisted:
            # The node may be this voter, wiped and in another spelling, such as localhost for 127.0.0.1. The old name
            # would stay a voter that never returns, and the next failure could cost the quorum.
            if not any(map(self._is_connected, self._holders(name))):
                return (
                    f"its list lacks the voter {name}, which is down. If this node replaces it, start it under that "
                    f"name, or run: octopii member remove {name}"
                )
        return ""

    def _holders(self, name: str) -> list[int]:
        members = self._node.directory.membership.members.by_id
        return sorted(node_id for node_id, member in members.items() if member.address == name)

    def _is_seat(self, node_id: int) -> bool:
        """Whether a member belongs to no disk yet, so that any node with its name may become it."""
        member = self._node.directory.membership.members.by_id[node_id]
        return not member.storage_id and not self._has_taken_part(node_id)

    def _has_taken_part(self, node_id: int) -> bool:
        """Whether a member may have voted or acknowledged entries, although the log has no storage id for it."""
        conf = self._node.raft.conf_state
        return node_id in (*conf.voters, *conf.voters_outgoing) or self._node.raft.match_index(node_id) > 0

    def _is_connected(self, node_id: int) -> bool:
        """Whether a member is this node, or is connected to it in either direction."""
        node = self._node
        return node_id in (node.config.node_id, *node.connected, *self._peers.processes.alive(node.clock.now))

    def _is_absent(self, node_id: int) -> bool:
        """Whether a member has lost its right to its name."""
        node = self._node
        unreached_for = node.clock.now - self._seen.get(node_id, node.clock.now)
        if not self._is_connected(node_id):
            return unreached_for >= ABSENT_ELECTIONS * node.config.election_timeout
        if node_id in node.connected or self._has_taken_part(node_id):
            return False
        # This learner dials the leader, but has never got an entry: its name probably leads to another process. It
        # can never catch up then, and must not keep out the node that the name leads to.
        return unreached_for >= self._patience

    @property
    def _patience(self) -> float:
        """Seconds in which a new learner has started with its id, and was dialed several times."""
        config = self._node.config
        return max(UNREACHED_ELECTIONS * config.election_timeout, UNREACHED_DIALS * config.reconnect_delay_max)

    def _new_id(self, hello: Hello) -> int:
        members = self._node.directory.membership.members
        # A node with a fixed id may have connected already, and wait for `octopii member add`. Its id is taken, too.
        used = {*members.by_id, *members.removed, *self._peers.hellos}
        return unused_id(_position(hello.address, hello.members), len(hello.members) // NAME_HASH_BYTES, used)

    def tick(self) -> None:
        """As leader, note who is connected, and complete the admission of learners."""
        node = self._node
        now = node.clock.now
        members = node.directory.membership.members
        self._seen = {each: now if each in node.connected else self._seen.get(each, now) for each in members.by_id}
        self._end_claims()
        if members.pending_voters:
            return  # the learners are initial members, which `bootstrap.py` makes voters in one step
        for learner in node.raft.conf_state.learners:
            if learner in members.by_id:
                self._complete(learner, members.by_id[learner].address)

    def _end_claims(self) -> None:
        """Forget the claim of an empty node once it is reached as a member, or has stopped asking."""
        node = self._node
        members = node.directory.membership.members.by_id
        for name, (storage_id, asked_at) in list(self._claims.items()):
            reached = [members[holder].storage_id for holder in self._holders(name) if holder in node.connected]
            if storage_id in reached or node.clock.now - asked_at >= self._patience:
                del self._claims[name]

    def _complete(self, learner: int, name: str) -> None:
        """Make a learner a voter in place of the other holders of its name, or remove it if one of them is back."""
        predecessors = [holder for holder in self._holders(name) if holder != learner]
        if any(map(self._is_connected, predecessors)):
            # The predecessor was only down, and still has its data, so it wins.
            if self._is_absent(learner):
                self._change([_removal(learner)], f"removes node {learner}: another member runs at {name}")
            return

        hello = self._peers.hellos.get(learner)
        if hello is None or not hello.members:
            return  # it has not connected yet, or has a fixed id: then it stays a learner until an operator promotes it

        # The change is refused until the learner has caught up.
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
