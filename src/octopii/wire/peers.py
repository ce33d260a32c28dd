"""Encodes and decodes all frames between nodes: Raft messages, other peer messages, snapshot chunks.

    RAFT            An array of Raft messages, in the layout of `octopii.raft.messages`. Small messages share a frame.
                    A message with entries ends its frame, so a frame has at most one run of entries.
    PEER            One peer message (`peer_messages.PeerMessage`).
    SNAPSHOT_CHUNK  The position in the snapshot, 8 bytes, little-endian, then the data. The data is not copied when it
                    is encoded or decoded.

The decoder checks everything that it can check without knowing the node's state: sender and receiver, that no number is
negative, that entries are consecutive. The Raft core relies on these checks.
"""

import struct
from collections.abc import Iterable
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from octopii.raft.messages import APPEND, MEMBERSHIP, Entry, MalformedChange, Message, decode_membership_change
from octopii.wire.entries import Buffer, checked_decode, decode_members
from octopii.wire.frames import (
    FrameType,
    MalformedMessage,
    UnexpectedMessage,
    encode_frame,
    encode_frame_parts,
)
from octopii.wire.peer_messages import (
    ForwardedProposals,
    PeerMessage,
    RelayedReply,
    RelayedRequest,
    SnapshotChunk,
    SnapshotOffer,
    TunnelState,
    decode_peer_message,
    encode_peer_message,
)

NodeMessage: TypeAlias = Message | PeerMessage | SnapshotChunk
"""Everything that nodes send each other after the handshake."""

MAX_MESSAGES_PER_FRAME = 1024
"""Maximum Raft messages in one frame."""

_DATA = ForwardedProposals, SnapshotOffer, SnapshotChunk, RelayedRequest, RelayedReply, TunnelState
_RAFT = FrameType.RAFT  # a global name is several times faster to read
_MAX_NUMBER = 2**63 - 1
_POSITION = struct.Struct("<Q")
_encoder = msgspec.msgpack.Encoder()
_raft_decoder: msgspec.msgpack.Decoder[list[Message]] = msgspec.msgpack.Decoder(
    Annotated[list[Message], Meta(max_length=MAX_MESSAGES_PER_FRAME)]
)


def is_data(output: NodeMessage) -> bool:
    """Whether a message may be large, and so must not delay others: appends, calls of clients and snapshots.

    All other messages are control traffic. On a slow link, they have to arrive while data is on its way, or elections
    start without a reason. The type decides, not the size: a small append must not overtake the large one before it.
    """
    if isinstance(output, Message):
        return output.type is APPEND
    return isinstance(output, _DATA)


def encode_peer_frames(outputs: Iterable[NodeMessage]) -> list[Buffer]:
    """Encode messages as frames, in order. Return buffers to write one after the other."""
    buffers: list[Buffer] = []
    raft: list[Message] = []
    for output in outputs:
        if isinstance(output, Message):
            raft.append(output)
            if output.entries or len(raft) == MAX_MESSAGES_PER_FRAME:
                buffers.append(encode_frame(_RAFT, _encoder.encode(raft)))
                raft = []
            continue
        if raft:
            buffers.append(encode_frame(_RAFT, _encoder.encode(raft)))
            raft = []
        if isinstance(output, SnapshotChunk):
            buffers += encode_frame_parts(FrameType.SNAPSHOT_CHUNK, _POSITION.pack(output.position), output.data)
        else:
            buffers.append(encode_frame(FrameType.PEER, encode_peer_message(output)))
    if raft:
        buffers.append(encode_frame(_RAFT, _encoder.encode(raft)))
    return buffers


def decode_peer_frame(frame_type: int, payload: memoryview, *, sender: int, to: int) -> list[NodeMessage]:
    """Decode a frame from the admitted node `sender` to this node, `to`.

    Raises `MalformedMessage`, and `UnexpectedMessage` for a frame type that nodes do not send, or a Raft message with
    another sender or receiver. The data of a chunk is a view of the payload.
    """
    if frame_type == _RAFT:
        return [*decode_raft_messages(payload, sender=sender, to=to)]
    if frame_type == FrameType.PEER:
        return [decode_peer_message(payload)]
    if frame_type == FrameType.SNAPSHOT_CHUNK:
        return [decode_snapshot_chunk(payload)]
    raise UnexpectedMessage(f"a frame of type {frame_type} from node {sender}")


def decode_snapshot_chunk(payload: memoryview) -> SnapshotChunk:
    """Decode the payload of a SNAPSHOT_CHUNK frame. Raises `MalformedMessage`. The data is a view of the payload."""
    if len(payload) < _POSITION.size:
        raise MalformedMessage(f"snapshot chunk: {len(payload)} bytes")
    (position,) = _POSITION.unpack_from(payload)
    if position > _MAX_NUMBER:
        raise MalformedMessage(f"snapshot chunk: position {position}")
    return SnapshotChunk(position, payload[_POSITION.size :])


def decode_raft_messages(payload: Buffer, *, sender: int, to: int) -> list[Message]:
    """Decode the payload of a RAFT frame.

    Raises `MalformedMessage`, and `UnexpectedMessage` for a message with another sender or receiver.
    """
    messages = checked_decode(_raft_decoder, payload, "raft messages")
    for message in messages:
        if message.sender != sender or message.to != to:
            raise UnexpectedMessage(
                f"a raft message from {message.sender} to {message.to} on the connection from {sender} to {to}"
            )
        # The bits of all numbers together are out of range if one of the numbers is.
        bits = message.term | message.log_term | message.index | message.commit | message.reject_hint
        if not 0 <= bits <= _MAX_NUMBER:
            numbers = (message.term, message.log_term, message.index, message.commit, message.reject_hint)
            raise MalformedMessage(f"raft message: {message.type.name} with numbers {numbers}")
        if message.entries:
            _check_entries(message)
        if message.snapshot is not None:
            _check_snapshot(message)
    return messages


def _check_entries(message: Message) -> None:
    """Check that entries are consecutive after `index`.

    Terms must not fall, and have to lie between `log_term` and the message's term.
    """
    index, term = message.index, message.log_term
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term:
            raise MalformedMessage(
                f"raft message: found entry {entry.index} of term {entry.term}, expected entry {index} of term {term} "
                "or later"
            )
        term = entry.term
        if entry.kind is MEMBERSHIP:
            _check_change(entry)
    if term > message.term or index > _MAX_NUMBER:
        raise MalformedMessage(
            f"raft message: entries up to {index} of term {term} in a message of term {message.term}"
        )


def _check_change(entry: Entry) -> None:
    """Check that a membership change can be decoded.

    Every replica will apply it, so an invalid one must not enter a log.
    """
    try:
        decode_members(decode_membership_change(entry.data).context)
    except MalformedChange as error:
        raise MalformedMessage(f"raft message: entry {entry.index}: {error}") from error


def _check_snapshot(message: Message) -> None:
    assert message.snapshot is not None
    metadata = message.snapshot.metadata
    membership = metadata.conf_state
    ids = [*membership.voters, *membership.learners, *membership.voters_outgoing, *membership.learners_next]
    numbers = [metadata.index, metadata.term, *ids]
    if min(numbers) < 0 or max(numbers) > _MAX_NUMBER or 0 in ids:
        raise MalformedMessage(f"raft message: snapshot of {metadata.index} in term {metadata.term}, members {ids}")
