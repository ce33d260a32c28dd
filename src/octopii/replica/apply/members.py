"""The members of a cluster: cluster id, addresses, storage ids, and the ids of removed nodes.

The member list is part of the replicated state. It changes when an entry is applied, and is part of every snapshot. The
Raft core keeps the voters and learners themselves (`ConfState`); the member list holds what Raft does not need.

A member's storage id is the random number that its data directory got when it was first opened. An empty storage id
means that the member was added but has never connected. The leader records the id at the first handshake.
"""

import msgspec

from octopii.base.network import is_wildcard
from octopii.raft import (
    ConfState,
)
from octopii.wire.entries import Bootstrap, MemberInfo


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A member's address ("host:port") and storage id (16 bytes; empty while unknown)."""

    address: str
    storage_id: bytes = b""


class Members(msgspec.Struct, array_like=True, kw_only=True):
    """The members at one applied index. `pending_voters` has the initial members that are not voters yet."""

    cluster_id: bytes = b""
    by_id: dict[int, Member] = msgspec.field(default_factory=dict)
    removed: set[int] = msgspec.field(default_factory=set)
    pending_voters: set[int] = msgspec.field(default_factory=set)

    def copy(self) -> "Members":
        """A copy that later changes do not affect."""
        return Members(
            cluster_id=self.cluster_id,
            by_id=dict(self.by_id),
            removed=set(self.removed),
            pending_voters=set(self.pending_voters),
        )

    def bootstrap(self, entry: Bootstrap) -> None:
        """Take over the members of the bootstrap entry. Its first member is the initial leader, and the only voter."""
        self.cluster_id = entry.cluster_id
        self.by_id = members_from_info(entry.members)
        self.removed = set()
        self.pending_voters = self.by_id.keys() - {entry.members[0].node_id}

    def set_address(self, node_id: int, address: str) -> None:
        """Set a member's address; ignore unknown ids."""
        member = self.by_id.get(node_id)
        if member is not None:
            self.by_id[node_id] = Member(address, member.storage_id)

    def update_addresses(self, newer: "Members") -> None:
        """Take over the addresses of a newer member list, for members that are in both."""
        for node_id in self.by_id.keys() & newer.by_id.keys():
            self.by_id[node_id] = newer.by_id[node_id]

    def bind_storage(self, node_id: int, storage_id: bytes) -> None:
        """Bind a member to the first storage id that it connected with. Does nothing if it is already bound."""
        member = self.by_id.get(node_id)
        if member is not None and not member.storage_id:
            self.by_id[node_id] = Member(member.address, storage_id)

    def apply_change(self, conf_state: ConfState, added: dict[int, Member]) -> None:
        """Apply a membership change. `conf_state` is its outcome, `added` the details of new members."""
        present = {*conf_state.voters, *conf_state.learners, *conf_state.voters_outgoing, *conf_state.learners_next}
        for node_id, member in added.items():
            if node_id in present and node_id not in self.by_id:
                self.by_id[node_id] = member
        for node_id in [node_id for node_id in self.by_id if node_id not in present]:
            del self.by_id[node_id]
            self.removed.add(node_id)
        if (
            not conf_state.voters_outgoing
        ):  # in the joint membership before this, the initial leader alone could still block a quorum
            self.pending_voters &= present - set(conf_state.voters)


def member_address(address: str) -> str:
    """What the member list may have for a node's address: nothing for a wildcard, which leads each host to itself."""
    return "" if is_wildcard(address) else address


def members_from_info(facts: list[MemberInfo]) -> dict[int, Member]:
    """The members of an entry, by id."""
    return {fact.node_id: Member(fact.address, fact.storage_id) for fact in facts}
