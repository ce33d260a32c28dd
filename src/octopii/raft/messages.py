"""The data types of the core: entries, hard state, membership, messages. The caller encodes them.

All structs are encoded as arrays. New fields are only added at the end, with a default. The log and the messages share
entries, so entries and messages must not be changed after creation.
"""

import enum

import msgspec

from octopii.errors import OctopiiError


class Role(enum.IntEnum):
    """The current role of a node (paper, section 5.1; pre-candidate: thesis, section 9.6)."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


# Members that are compared for every message have global names: reading `Role.LEADER` takes seven times as long.
FOLLOWER = Role.FOLLOWER
PRE_CANDIDATE = Role.PRE_CANDIDATE
CANDIDATE = Role.CANDIDATE
LEADER = Role.LEADER


class EntryKind(enum.IntEnum):
    """The content of an entry: the user's bytes (empty in the first entry of a term), or a membership change."""

    NORMAL = 0
    MEMBERSHIP = 1


NORMAL = EntryKind.NORMAL
MEMBERSHIP = EntryKind.MEMBERSHIP


class Entry(msgspec.Struct, array_like=True, gc=False):
    """One entry of the replicated log."""

    term: int
    index: int
    kind: EntryKind
    data: bytes


class HardState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state that must survive a restart, besides the log (paper, figure 2). `vote` is 0 if there is none.

    The commit index is not included. A node learns it again from the leader, so committing never needs a sync.
    """

    term: int = 0
    vote: int = 0


class SoftState(msgspec.Struct, frozen=True, gc=False):
    """The state that need not be stored: the leader (0 if unknown), this node's role, and the term."""

    leader: int
    role: Role
    term: int


class ConfState(msgspec.Struct, array_like=True):
    """The ids of a cluster's voters and learners.

    If `voters_outgoing` is not empty, the membership is joint: both sets of voters must agree (Raft paper, section 6).
    `learners_next` are outgoing voters that become learners afterwards. With `auto_leave`, the leader ends the joint
    membership by itself.
    """

    voters: list[int] = []
    learners: list[int] = []
    voters_outgoing: list[int] = []
    learners_next: list[int] = []
    auto_leave: bool = False


class SnapshotMetadata(msgspec.Struct, array_like=True):
    """The last entry that a snapshot includes, by `index` and `term`, and the membership at that point."""

    index: int = 0
    term: int = 0
    conf_state: ConfState = msgspec.field(default_factory=ConfState)


class Snapshot(msgspec.Struct, array_like=True):
    """A snapshot as the core sees it. The caller transfers the state itself, and may use `data` as it likes."""

    metadata: SnapshotMetadata = msgspec.field(default_factory=SnapshotMetadata)
    data: bytes = b""


class ChangeOperation(enum.IntEnum):
    """The operation of one step of a membership change."""

    ADD_VOTER = 0
    ADD_LEARNER = 1
    REMOVE = 2


class Transition(enum.IntEnum):
    """How a change gets from one membership to the next.

    AUTO changes directly if there is one step; for more steps it uses a joint membership and leaves it automatically.
    IMPLICIT always uses a joint membership and leaves it automatically. EXPLICIT keeps the joint membership until an
    empty change is proposed.
    """

    AUTO = 0
    IMPLICIT = 1
    EXPLICIT = 2


class MembershipStep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A change to one node."""

    operation: ChangeOperation
    node_id: int


class MembershipChange(msgspec.Struct, array_like=True, frozen=True):
    """A membership change; one without steps leaves a joint membership. The caller may use `context` as it likes."""

    transition: Transition = Transition.AUTO
    steps: list[MembershipStep] = []
    context: bytes = b""


class MessageType(enum.IntEnum):
    """The type of a `Message`. The overview of `octopii.raft` says when each type is sent."""

    APPEND = 1
    APPEND_RESPONSE = 2
    HEARTBEAT = 3
    HEARTBEAT_RESPONSE = 4
    VOTE_REQUEST = 5
    VOTE_RESPONSE = 6
    PRE_VOTE_REQUEST = 7
    PRE_VOTE_RESPONSE = 8
    SNAPSHOT = 9
    TIMEOUT_NOW = 10
    READ_INDEX = 11
    READ_INDEX_RESPONSE = 12


APPEND = MessageType.APPEND
APPEND_RESPONSE = MessageType.APPEND_RESPONSE
HEARTBEAT = MessageType.HEARTBEAT
HEARTBEAT_RESPONSE = MessageType.HEARTBEAT_RESPONSE
VOTE_REQUEST = MessageType.VOTE_REQUEST
VOTE_RESPONSE = MessageType.VOTE_RESPONSE
PRE_VOTE_REQUEST = MessageType.PRE_VOTE_REQUEST
PRE_VOTE_RESPONSE = MessageType.PRE_VOTE_RESPONSE
SNAPSHOT = MessageType.SNAPSHOT
TIMEOUT_NOW = MessageType.TIMEOUT_NOW
READ_INDEX = MessageType.READ_INDEX
READ_INDEX_RESPONSE = MessageType.READ_INDEX_RESPONSE


class Message(msgspec.Struct, array_like=True, kw_only=True, gc=False):
    """One message between nodes. `type` determines which fields are used; the others keep their defaults."""

    type: MessageType
    to: int
    sender: int = 0
    """Set when the message is sent, like `term`."""
    term: int = 0
    """The sender's term; in a pre-vote request and a granted pre-vote, the term that the candidate would enter."""
    log_term: int = 0
    """Term of the entry at `index` (appends, vote requests) or at `reject_hint` (rejections; 0 if unknown)."""
    index: int = 0
    """Appends: the entry before the new ones. Acknowledgements: the last matching entry, or the `index` of the rejected
    append. Vote requests: the end of the log. Heartbeats and their responses: the round. Reads: the index to wait
    for."""
    entries: list[Entry] = []
    commit: int = 0
    """The leader's commit index; in heartbeats, at most the last entry that the receiver is known to have."""
    reject: bool = False
    reject_hint: int = 0
    """Rejected appends: the last index at which the logs may match."""
    context: bytes = b""
    """Reads: chosen by the caller. Vote requests: whether the leader asked for the election."""
    snapshot: Snapshot | None = None


_change_encoder = msgspec.msgpack.Encoder()
_change_decoder = msgspec.msgpack.Decoder(MembershipChange)


def encode_membership_change(change: MembershipChange) -> bytes:
    """Encode the data of a membership entry."""
    return _change_encoder.encode(change)


class MalformedChange(OctopiiError):
    """The data of a membership entry cannot be decoded."""


def decode_membership_change(data: bytes) -> MembershipChange:
    """Decode the data of a membership entry; empty data is the change that leaves a joint membership.

    Raises `MalformedChange`.
    """
    try:
        return _change_decoder.decode(data) if data else MembershipChange()
    except (ValueError, RecursionError) as error:
        raise MalformedChange(f"membership entry cannot be decoded: {error}") from error
