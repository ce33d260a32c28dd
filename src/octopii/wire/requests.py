"""The messages of clients and nodes: requests, replies, and all messages between nodes except Raft's.

A reply has the `request_id` of its request, which the sender chose; a reply with an unknown one is ignored. Every
decoder returns a value within the limits of `entries`, or raises `MalformedMessage`.

Results that do not fit in one frame are split into several replies with the same `request_id`; all but the last have
`more` set. A single result that does not fit is replaced by an error, although its command was applied.
"""

import enum
from collections.abc import Iterator
from typing import Annotated, get_args

import msgspec
from msgspec import Meta

from octopii.config import FRAME_OVERHEAD_BYTES
from octopii.wire.entries import (
    MAX_COMMANDS_PER_BATCH,
    MAX_ITEMS_PER_ENTRY,
    Address,
    ApplyFailedResult,
    Buffer,
    CommandBatch,
    CommandResult,
    CommandResults,
    EntryItem,
    FieldDigests,
    Identifier,
    Number,
    ReplicatedTime,
    StoreBatch,
    Text,
    checked_decode,
)
from octopii.wire.frames import DEFAULT_MAX_FRAME_BYTES, FrameType, encode_frame
from octopii.wire.keep_alive import KeepAlive
from octopii.wire.subscriptions import Event, MemberAddresses, SubscriptionRequest, SubscriptionsAlive

CACHED_RESULTS = "cached_results"
"""The limit that `Overloaded` names when a session has too many bytes of unacknowledged results."""

MAX_CHANGES = 64
"""Maximum changes in one membership request."""


class Consistency(enum.IntEnum):
    """How fresh the state has to be for a query."""

    LINEARIZABLE = 0
    LEASE = 1
    STALE = 2


class MemberOperation(enum.IntEnum):
    """How to change one member."""

    ADD_LEARNER = 0
    PROMOTE = 1
    REMOVE = 2


class FailureKind(enum.IntEnum):
    """Why a request failed. The numbers are part of the wire format; the names match the exceptions."""

    NO_LEADER = 1
    OVERLOADED = 2
    TOO_LARGE = 3
    DISK_FULL = 4
    SHUTTING_DOWN = 5
    VERSION_NOT_ACTIVE = 6
    NO_CLUSTER = 7
    NOT_APPLIED = 15
    CALL_TIMEOUT = 16
    CONNECTION_LOST = 17
    SESSION_EXPIRED = 18
    OUTCOME_UNKNOWN = 19
    COMMAND_ERROR = 32
    APPLY_FAILED = 33
    QUERY_NOT_SUPPORTED = 34
    CONFIG_ERROR = 48
    WRONG_CLUSTER = 64
    WIPED_NODE = 65
    REMOVED_NODE = 66
    BAD_CERTIFICATE = 67
    REFUSED = 68
    PERMISSION_DENIED = 69
    INTERNAL = 96


class MemberChange(msgspec.Struct, array_like=True, frozen=True, kw_only=True, gc=False):
    """One step of a membership change. Only a new member needs an address."""

    operation: MemberOperation
    node_id: Number
    address: Address = ""


# --- requests ---------------------------------------------------------------------------------------------------------
class Propose(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """Replicate and apply a batch of commands. The reply is `ProposeReply`."""

    request_id: Number
    batch: CommandBatch | StoreBatch


class OpenSessionRequest(msgspec.Struct, array_like=True, tag=2, frozen=True, kw_only=True, gc=False):
    """Open a session for `nonce`, or find the one that it opened before. The reply is `OpenSessionReply`.

    The session expires `ttl_ns` of replicated time after its last call. The cluster's `session_ttl` is the maximum, and
    also applies for 0.
    """

    request_id: Number
    nonce: Identifier
    ttl_ns: Number


class CloseSessionRequest(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """Close a session without calls in flight. The reply is `Done`."""

    request_id: Number
    session: Number


class Query(msgspec.Struct, array_like=True, tag=4, frozen=True, kw_only=True, gc=False):
    """Run one or more queries. The reply is `QueryReply`, or several if the results are large."""

    request_id: Number
    consistency: Consistency
    commands: Annotated[list[bytes], Meta(min_length=1, max_length=MAX_COMMANDS_PER_BATCH)]
    timeout_ns: Number = 0


class StatusRequest(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """Get the status of this node. The reply is `StatusReply`."""

    request_id: Number


class PeerProgressRequest(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Ask the leader how far a member's log is. The reply is `StatusReply`."""

    request_id: Number
    node_id: Number


class ChangeMembership(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """Change the membership, all steps at once. Several steps use joint consensus. The reply is `Done`."""

    request_id: Number
    changes: Annotated[list[MemberChange], Meta(min_length=1, max_length=MAX_CHANGES)]
    timeout_ns: Number = 0


class ChangeAddress(msgspec.Struct, array_like=True, tag=8, frozen=True, kw_only=True, gc=False):
    """Change the address of a member. The reply is `Done`."""

    request_id: Number
    node_id: Number
    address: Address
    timeout_ns: Number = 0


class TransferLeader(msgspec.Struct, array_like=True, tag=9, frozen=True, gc=False):
    """Transfer leadership to a member. The reply is `Done`."""

    request_id: Number
    node_id: Number
    timeout_ns: Number = 0


class ForceSnapshot(msgspec.Struct, array_like=True, tag=10, frozen=True, gc=False):
    """Take a snapshot on this node, as fresh as a query. The reply is `Done` with the snapshot's index."""

    request_id: Number
    timeout_ns: Number = 0
    consistency: Consistency = Consistency.LINEARIZABLE


class ForceSnapshotToPeer(msgspec.Struct, array_like=True, tag=11, frozen=True, gc=False):
    """Make the leader send a snapshot to a member. The reply is `Done`."""

    request_id: Number
    node_id: Number


class CompactRequest(msgspec.Struct, array_like=True, tag=12, frozen=True, gc=False):
    """Compact the state machine on every replica. The reply is `Done` with the entry's index."""

    request_id: Number


class Campaign(msgspec.Struct, array_like=True, tag=13, frozen=True, gc=False):
    """Make this node start an election. The reply is `Done`."""

    request_id: Number


class ReadIndex(msgspec.Struct, array_like=True, tag=14, frozen=True, gc=False):
    """Get an index that is not lower than any command acknowledged before now. The reply is `Done`."""

    request_id: Number
    timeout_ns: Number = 0


class FetchSnapshot(msgspec.Struct, array_like=True, tag=15, frozen=True, kw_only=True, gc=False):
    """Get a part of the node's snapshot at `index` (0: the newest) from byte `position` on. The reply is
    `SnapshotPart`.

    A snapshot stays readable for a while after a request for it, even if a newer one has replaced it.
    """

    request_id: Number
    index: Number
    position: Number


class ProposeMinVersion(msgspec.Struct, array_like=True, tag=16, frozen=True, gc=False):
    """Like `Propose`, but refused until version `min_version` of the state machine is active."""

    request_id: Number
    batch: CommandBatch | StoreBatch
    min_version: Number


class StoreQuery(Query, array_like=True, tag=17, frozen=True, kw_only=True, gc=False):
    """Like `Query`, for the built-in store."""


Request = (
    Propose
    | OpenSessionRequest
    | CloseSessionRequest
    | Query
    | StatusRequest
    | PeerProgressRequest
    | ChangeMembership
    | ChangeAddress
    | TransferLeader
    | ForceSnapshot
    | ForceSnapshotToPeer
    | CompactRequest
    | Campaign
    | ReadIndex
    | FetchSnapshot
    | ProposeMinVersion
    | StoreQuery
    | SubscriptionRequest
    | KeepAlive
)
"""All requests of clients."""

TimedRequest = Query | ChangeMembership | ChangeAddress | TransferLeader | ForceSnapshot | ReadIndex
"""Requests that a node may keep waiting. The client stops waiting after `timeout_ns`; 0: the node's `call_timeout`."""

WITHOUT_REPLY = (CloseSessionRequest, *get_args(SubscriptionRequest))
"""Requests that a node does not reply to, or not once."""


# --- replies ----------------------------------------------------------------------------------------------------------
class ProposeReply(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """One result for each command of the batch, in order. `more` is set if further results follow in another reply."""

    request_id: Number
    results: CommandResults
    more: bool = False


class OpenSessionReply(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """The session of a nonce, and its time to live after the last call."""

    request_id: Number
    session: Number
    ttl_ns: Number = 0


class QueryReply(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """One result for each query, in order. `more` is set if further results follow in another reply."""

    request_id: Number
    results: CommandResults
    more: bool = False


class Done(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """The request succeeded. `index` is the log index of its entry; 0 if it has none."""

    request_id: Number
    index: Number = 0


class StatusReply(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """A status. `body` is a JSON object, because its fields may differ between versions."""

    request_id: Number
    body: bytes


class Failure(msgspec.Struct, array_like=True, tag=6, frozen=True, kw_only=True, gc=False):
    """Why a request failed. `error_from_failure` converts it to the caller's exception.

    - `leader` and `leader_address` name a node that may be able to help; 0 and empty if unknown.
    - `detail` is the limit of `Overloaded`, the exception's name of `ApplyFailed`, the field of `ConfigError`, or the
      needed role of `PermissionDenied`.
    - `size` and `limit` are bytes for `TooLarge`, or the needed and the active version for `VersionNotActive`.
    """

    request_id: Number
    kind: FailureKind
    text: Text = ""
    leader: Number = 0
    leader_address: Address = ""
    detail: Text = ""
    size: Number = 0
    limit: Number = 0


class LeaderHint(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """The current leader; 0 and empty if there is none. Sent to clients after the handshake, and after each change."""

    leader: Number
    address: Address


class SnapshotPart(msgspec.Struct, array_like=True, tag=8, frozen=True, kw_only=True, gc=False):
    """Bytes of a snapshot from `position` on. `manifest` is only set at position 0."""

    request_id: Number
    index: Number
    manifest: bytes
    size: Number
    position: Number
    data: bytes


class SubscriptionEnded(msgspec.Struct, array_like=True, tag=12, frozen=True, gc=False):
    """The node refuses a subscription, or ends it. `failure` has the same request id."""

    request_id: Number
    failure: Failure


Reply = (
    ProposeReply
    | OpenSessionReply
    | QueryReply
    | Done
    | StatusReply
    | Failure
    | LeaderHint
    | SnapshotPart
    | Event
    | SubscriptionsAlive
    | MemberAddresses
    | SubscriptionEnded
)
"""All replies to clients."""

Unrequested = LeaderHint | SubscriptionsAlive | MemberAddresses
"""Messages to clients that belong to no request."""

PUSHED = (*get_args(Unrequested), Event, SubscriptionEnded)
"""Messages to clients that are not the only reply to a request."""


# --- between nodes ----------------------------------------------------------------------------------------------------
class ForwardedProposals(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """From a follower to the leader: write all these items to the log, or none of them.

    There is no reply on success, because the follower sees the items when it applies them.
    """

    forward_id: Number
    items: Annotated[list[EntryItem], Meta(max_length=MAX_ITEMS_PER_ENTRY)]


class ForwardRefused(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """The leader accepted none of the items of a `ForwardedProposals`, and never will.

    `failure.request_id` is the `forward_id`.
    """

    failure: Failure


class ForwardedRequest(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """Serve this request for a client of the sender. `request.request_id` was chosen by the sender."""

    request: Request


class ForwardedReply(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """The reply to a `ForwardedRequest`, with the same `request_id`."""

    reply: Reply


class SnapshotOffer(msgspec.Struct, array_like=True, tag=5, frozen=True, kw_only=True, gc=False):
    """Offer a snapshot: the leader's term, the encoded manifest, size in bytes, checksum, and number of the offer."""

    term: Number
    index: Number
    manifest: bytes
    size: Number
    checksum: Identifier
    number: Number


class SnapshotResume(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """The reply to offer `number`: all bytes before this position have arrived. Send the others."""

    position: Number
    number: Number


class SnapshotProgress(msgspec.Struct, array_like=True, tag=7, frozen=True, gc=False):
    """All bytes before this position have arrived. The sender may send more."""

    position: Number


class SnapshotDone(msgspec.Struct, array_like=True, tag=8, frozen=True, gc=False):
    """The whole snapshot has arrived and is intact."""

    index: Number


class SnapshotRefused(msgspec.Struct, array_like=True, tag=9, frozen=True, gc=False):
    """The receiver does not need the snapshot, or could not store it."""

    text: Text


class MemberStatus(msgspec.Struct, array_like=True, tag=10, frozen=True, gc=False):
    """The status of a node, sent a few times per election timeout.

    - `wall` is its wall clock (UTC, nanoseconds); `disk_low` is set if its disk is nearly full.
    - `cluster_id` may be newer than in the handshake, if the node has joined a cluster since.
    - `log_term` and `log_index` are the end of its log on disk; 0 if a crash may lose entries.
    - `lost_term` and `lost_index` are the end of its log before the disk lost a part of it; 0 if none.
    - `command_version` is the version of the state machine's commands that its program supports.
    - `digest` is its newest digest, of entry `digest_index`: 8 bytes over all results, then 8 over the state, if any.
    - `halted_at` is the entry at which it stopped applying; 0 if it applies.
    - `time` is the newest replicated time that it knows. The next leader continues from the last one's.
    - `sent_at` is its monotonic clock. `echo` is the receiver's last `sent_at`, plus the time since; 0 if none.
    - `sync_ns` is its longest recent sync, in nanoseconds. `moved` has the addresses that the member list lacks.
    - `cluster_version` is the newest cluster version that its program supports.
    - `applied_index` is the last entry that its state machine has applied.
    - `transactional` is a hash of the names of its classes with `transactional=True`; empty if there are none.
    - `writes` are its digests of what commands wrote, at entry `digest_index`.
    """

    wall: Number
    disk_low: bool
    cluster_id: Identifier = b""
    term: Number = 0
    log_term: Number = 0
    log_index: Number = 0
    lost_term: Number = 0
    lost_index: Number = 0
    command_version: Number = 1
    digest_index: Number = 0
    digest: Identifier = b""
    halted_at: Number = 0
    time: ReplicatedTime = ReplicatedTime()
    sent_at: Number = 0
    echo: Number = 0
    sync_ns: Number = 0
    cluster_version: Number = 1
    moved: Annotated[dict[Number, Address], Meta(max_length=MAX_CHANGES)] = {}
    applied_index: Number = 0
    transactional: Identifier = b""
    writes: FieldDigests = {}


class LostEntriesNotice(msgspec.Struct, array_like=True, tag=11, frozen=True, kw_only=True, gc=False):
    """The receiver has lost log entries: in `term`, it had acknowledged a log that ended with this entry."""

    term: Number
    log_term: Number
    log_index: Number


class SnapshotRequest(msgspec.Struct, array_like=True, tag=12, frozen=True, gc=False):
    """From a diverged member to the leader: send me a snapshot at this index or a later one."""

    index: Number


PeerMessage = (
    ForwardedProposals
    | ForwardRefused
    | ForwardedRequest
    | ForwardedReply
    | SnapshotOffer
    | SnapshotResume
    | SnapshotProgress
    | SnapshotDone
    | SnapshotRefused
    | MemberStatus
    | LostEntriesNotice
    | SnapshotRequest
)
"""All messages between nodes except Raft messages and snapshot chunks."""


class SnapshotChunk(msgspec.Struct, frozen=True, gc=False):
    """Bytes of a snapshot. It has its own frame type, so that the data is never copied into a message."""

    position: int
    data: Buffer


# --- encoding ---------------------------------------------------------------------------------------------------------
_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_reply_decoder: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)
_peer_decoder: msgspec.msgpack.Decoder[PeerMessage] = msgspec.msgpack.Decoder(PeerMessage)


def encode_request(request: Request) -> bytes:
    """Encode the payload of a REQUEST frame."""
    return _encoder.encode(request)


def decode_request(payload: Buffer) -> Request:
    """Decode the payload of a REQUEST frame. Raises `MalformedMessage`."""
    return checked_decode(_request_decoder, payload, "request")


def encode_reply(reply: Reply) -> bytes:
    """Encode the payload of a REPLY frame."""
    return _encoder.encode(reply)


def decode_reply(payload: Buffer) -> Reply:
    """Decode the payload of a REPLY frame. Raises `MalformedMessage`."""
    return checked_decode(_reply_decoder, payload, "reply")


def encode_peer_message(message: PeerMessage) -> bytes:
    """Encode the payload of a PEER frame."""
    return _encoder.encode(message)


def decode_peer_message(payload: Buffer) -> PeerMessage:
    """Decode the payload of a PEER frame. Raises `MalformedMessage`."""
    return checked_decode(_peer_decoder, payload, "peer message")


# --- splitting large replies ------------------------------------------------------------------------------------------

MAX_REPLY_BYTES = 4 << 20
"""Bytes of results per reply, but at least one result.

Well below a frame, so that other replies can be sent in between.
"""

MAX_RESULT_BYTES = DEFAULT_MAX_FRAME_BYTES - FRAME_OVERHEAD_BYTES
"""Maximum bytes of one result for a client: what fits in a frame of the default size."""

RESULT_OVERHEAD_BYTES = 16

TOO_LARGE = "ResultTooLarge"
"""Stands in place of an exception's name if a result does not fit in a frame."""


def encode_replies(replies: list[Reply]) -> Iterator[bytes]:
    """Encode replies as frames, in order. Large ones are split."""
    for reply in replies:
        payload = encode_reply(reply)
        if len(payload) > MAX_REPLY_BYTES and isinstance(reply, ProposeReply | QueryReply):
            del payload
            for part in split_results(reply):
                yield encode_frame(FrameType.REPLY, encode_reply(part))
        else:
            yield encode_frame(FrameType.REPLY, payload)


def split_results(reply: ProposeReply | QueryReply) -> list[ProposeReply | QueryReply]:
    """Split the results of a reply into several replies."""
    runs: list[list[CommandResult]] = [[]]
    size = 0
    for result in map(limit_result, reply.results):
        own = RESULT_OVERHEAD_BYTES + (len(result) if isinstance(result, bytes) else len(encode_result(result)))
        if runs[-1] and size + own > MAX_REPLY_BYTES:
            runs.append([])
            size = 0
        runs[-1].append(result)
        size += own
    last = len(runs) - 1
    return [type(reply)(reply.request_id, run, number < last or reply.more) for number, run in enumerate(runs)]


def limit_result(result: CommandResult) -> CommandResult:
    """Return the result, or an error in its place if it does not fit in a frame."""
    if not isinstance(result, bytes) or len(result) <= MAX_RESULT_BYTES:
        return result
    text = f"the result has {len(result)} bytes, more than the {MAX_RESULT_BYTES} that fit in a reply"
    return ApplyFailedResult(TOO_LARGE, text)


def encode_result(result: CommandResult) -> bytes:
    """Encode one result as in a reply."""
    return encode_reply(QueryReply(0, [result]))


def result_size(result: CommandResult) -> int:
    """Return the bytes of a result, as client and node count them for the window of a subscription."""
    return len(result) if isinstance(result, bytes) else len(encode_result(result))
