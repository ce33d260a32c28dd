"""The membership and the member list on disk.

The topic `membership` holds the newest committed membership and the member list. A restarted node thus
knows its peers and the valid quorum before anything new is committed. The membership has to be on disk before the node
acknowledges any later entry. Otherwise this could happen:

1. A membership change is committed. The node knows that, but restarts and forgets it.
2. The next change is committed by a quorum of the new membership.
3. The node is elected by a quorum of the old membership. The cluster has two leaders.
"""

import msgspec

from octopii.errors import LogFull
from octopii.raft import (
    ChangeOperation,
    ConfState,
    Entry,
    EntryKind,
    MembershipChange,
    MembershipStep,
    apply_change,
    decode_membership_change,
)
from octopii.replica.apply.members import Members, members_from_info
from octopii.replica.disk.storage import LogStore, last_record, replace_record
from octopii.walrus import Log
from octopii.wire.entries import Bootstrap, checked_decode, decode_entry, decode_members

# --- on disk ----------------------------------------------------------------------------------------------------------


class SavedMembership(msgspec.Struct, array_like=True, frozen=True):
    """The membership as of the committed entry `index`, with the members' addresses as of entry `applied`."""

    index: int
    conf_state: ConfState
    members: Members
    applied: int = 0


_decoder = msgspec.msgpack.Decoder(SavedMembership)


def decode_membership(record: bytes) -> SavedMembership:
    """Decode a record of the topic `membership`. Raises `MalformedMessage`."""
    return checked_decode(_decoder, record, "membership")


def membership_change(entry: Entry) -> tuple[MembershipChange, Bootstrap | None]:
    """The membership change of an entry. Entry 1 makes the initial leader the only voter."""
    if entry.kind == EntryKind.MEMBERSHIP:
        return decode_membership_change(entry.data), None
    (first,) = decode_entry(entry.data).items
    assert isinstance(first, Bootstrap), "entry 1 has to bootstrap the cluster"
    return MembershipChange(steps=[MembershipStep(ChangeOperation.ADD_VOTER, first.members[0].node_id)]), first


class MembershipStore:
    """The newest membership that this node knows to be committed: in memory as `members`, and on disk as `saved`."""

    def __init__(self, log: Log, store: LogStore, *, prefix: str) -> None:
        self._log = log
        self._store = store
        self._topic = f"{prefix}/membership"
        self.saved = last_record(log, self._topic, decode_membership)
        self.members: Members = self.saved.members.copy() if self.saved is not None else Members()
        self.saved_index: int = self.saved.index if self.saved is not None else 0
        self._unsaved: SavedMembership | None = None  # waits for disk space; until then `saved` remains valid

    @property
    def newest(self) -> SavedMembership | None:
        """The newest membership, on disk or not."""
        return self._unsaved or self.saved

    def forget(self) -> None:
        """Ignore a membership that was written before the node belonged to a cluster."""
        self.saved, self.saved_index, self.members = None, 0, Members()

    def save(self, membership: SavedMembership) -> None:
        """Write a membership; durable with the next sync. Raises `LogFull`."""
        replace_record(self._log, self._topic, msgspec.msgpack.encode(membership))
        self.saved, self.saved_index = membership, membership.index
        self.members = membership.members.copy()

    @property
    def has_unsaved(self) -> bool:
        """Whether the log has a membership entry, committed or not, that is not part of `saved`."""
        changes = self._store.memberships
        return bool(changes) and changes[-1].index > self.saved_index

    def unsaved_changes(self, committed: int) -> list[Entry]:
        """The membership entries up to the commit index that are not part of `saved`."""
        return [entry for entry in self._store.memberships if self.saved_index < entry.index <= committed]

    def save_committed(self, committed: int) -> None:
        """Write the changes up to the commit index. Raises `LogFull`."""
        if self._unsaved is not None and self.unsaved_changes(committed):
            # The changes follow the membership that a full disk has held up, so that one goes first. Otherwise they
            # would be applied to an older membership, and `tick` would then undo them.
            self.save(self._unsaved)
            self._unsaved = None
        saved = self.saved
        for entry in self.unsaved_changes(committed):
            members = self.members.copy()
            change, first = membership_change(entry)
            conf_state = apply_change(saved.conf_state if saved is not None else ConfState(), change)
            if first is not None:
                members.bootstrap(first)
            else:
                members.apply_change(conf_state, members_from_info(decode_members(change.context)))
            saved = SavedMembership(entry.index, conf_state, members, saved.applied if saved is not None else 0)
            self.save(saved)

    def on_snapshot(self, index: int, conf_state: ConfState, members: Members) -> None:
        """Take over the membership of a snapshot, unless a newer one is known."""
        if self.saved is None or self.saved.index < index:
            self._try_save(SavedMembership(index, conf_state, members, index))

    def on_applied(self, index: int, conf_state: ConfState, members: Members) -> bool:
        """Take over the applied members, addresses and storage ids; False if newer ones are known.

        A change of the members is saved when it is committed, but an address or a storage id only when it is applied.
        So what is saved can be ahead of the apply thread, and must never go back to it.
        """
        saved = self.saved
        if saved is None or index >= saved.index:
            self._try_save(SavedMembership(index, conf_state, members, applied=index))
            return True
        if index <= saved.applied:
            return False  # entries are applied again after a restart

        # A later change is saved already, so it decides who is a member. Only the addresses and storage ids are new.
        merged = saved.members.copy()
        merged.update_addresses(members)
        self._try_save(SavedMembership(saved.index, saved.conf_state, merged, applied=index))
        return True

    def _try_save(self, membership: SavedMembership) -> None:
        """Put a membership into effect at once. If the disk is full, `tick` writes it later."""
        self._unsaved = None
        try:
            self.save(membership)
        except LogFull:
            self._unsaved = membership
            self.members = membership.members.copy()

    def tick(self) -> None:
        """Repeat a write that failed because the disk was full."""
        if self._unsaved is not None:
            self._try_save(self._unsaved)
