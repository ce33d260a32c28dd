"""Every message is decoded as it was encoded, and decoders refuse all invalid bytes with their own error."""

import random
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from octopii.errors import (
    ApplyFailed,
    CallTimeout,
    ConfigError,
    CorruptLogError,
    NodeHalted,
    NodeUnavailable,
    NoLeader,
    NotApplied,
    OctopiiError,
    Overloaded,
    ShuttingDown,
    TooLarge,
)
from octopii.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    MembershipChange,
    Snapshot,
    SnapshotMetadata,
    encode_membership_change,
)
from octopii.wire import entries as codec
from octopii.wire import failures, peer_messages, peers, requests
from octopii.wire.entries import CommandBatch
from octopii.wire.failures import error_from_failure, failure_from_error
from octopii.wire.frames import FrameDecoder, FrameType, MalformedMessage, UnexpectedMessage, WireError
from octopii.wire.requests import Failure, FailureKind
from tests.wire.fuzzing import HOSTILE, mutate, rebuild
from tests.wire.samples import (
    CLAIM_ITEMS,
    DECODERS,
    ENTRIES,
    HEADER_ITEMS,
    ITEMS,
    LATER_ITEMS,
    PEER_MESSAGES,
    RAFT,
    RECEIPT_ITEMS,
    RENAME_ITEMS,
    REPLIES,
    REQUESTS,
    STORE_ITEMS,
    VERDICT_ITEMS,
    VERSION_2_ITEMS,
)

each_decoder = pytest.mark.parametrize("name", list(DECODERS))


@each_decoder
def test_messages_survive(name: str) -> None:
    """Decoding returns an equal message, also from a memoryview."""
    encode, decode, samples = DECODERS[name]
    for sample in samples:
        assert decode(encode(sample)) == sample
        assert decode(memoryview(encode(sample))) == sample  # type: ignore[arg-type]


def test_every_struct_of_the_protocol_is_among_the_samples() -> None:
    """The samples have every message."""
    for union, samples in (
        (requests.Request, REQUESTS),
        (requests.Reply, REPLIES),
        (peer_messages.PeerMessage, PEER_MESSAGES),
        (
            codec.EntryItem,
            [
                *ITEMS,
                *LATER_ITEMS,
                *STORE_ITEMS,
                *VERSION_2_ITEMS,
                *VERDICT_ITEMS,
                *HEADER_ITEMS,
                *CLAIM_ITEMS,
                *RENAME_ITEMS,
                *RECEIPT_ITEMS,
                codec.Migrated(),
            ],
        ),
    ):
        assert {type(sample) for sample in samples} == set(union.__args__)


@each_decoder
def test_every_prefix_is_malformed(name: str) -> None:
    """A truncated message is never a valid shorter one."""
    encode, decode, samples = DECODERS[name]
    for sample in samples:
        data = encode(sample)
        for end in range(1, len(data)):
            with pytest.raises(MalformedMessage):
                decode(data[:end])


@each_decoder
@pytest.mark.parametrize("number", range(len(HOSTILE)))
def test_hostile_bytes_are_malformed(name: str, number: int) -> None:
    """Wrong lengths, deep nesting and invalid text raise `MalformedMessage`, and no memory or recursion errors."""
    data = HOSTILE[number]
    if name == "members" and not data:
        return  # nobody is named
    with pytest.raises(MalformedMessage):
        DECODERS[name][1](data)


@pytest.mark.slow
@each_decoder
def test_broken_bytes_are_refused_or_mean_something_within_limits(name: str) -> None:
    """Corrupt bytes are refused, or they give a value that can be encoded and decoded again."""
    encode, decode, samples = DECODERS[name]
    encoded = [encode(sample) for sample in samples]
    rng = random.Random(name)
    refused = 0
    for turn in range(6000):
        data = rng.choice(encoded)
        broken = rebuild(rng, data) if turn % 2 else mutate(rng, data, encoded)
        try:
            value = decode(broken)
        except WireError:
            refused += 1
            continue
        assert decode(encode(value)) == value
    assert refused > 1000


@pytest.mark.slow_variants
@each_decoder
@given(data=st.binary(max_size=200))
def test_random_bytes_are_refused_or_mean_something_within_limits(name: str, data: bytes) -> None:
    """So are random bytes."""
    encode, decode, _ = DECODERS[name]
    try:
        value = decode(data)
    except WireError:
        return
    assert decode(encode(value)) == value


def test_unknown_fields_at_the_end_are_passed_over() -> None:
    """A later version may add fields, which earlier ones ignore."""
    fields = msgspec.msgpack.decode(requests.encode_reply(requests.Done(4, 99)))
    assert requests.decode_reply(msgspec.msgpack.encode([*fields, ["new"], {"more": 1}])) == requests.Done(4, 99)
    deep = msgspec.msgpack.encode([*fields])[:1].replace(b"\x93", b"\x94") + msgspec.msgpack.encode([*fields])[1:]
    with pytest.raises(MalformedMessage):
        requests.decode_reply(deep + b"\x91" * 1_000_000 + b"\x90")


def test_missing_fields_at_the_end_have_their_defaults() -> None:
    """The shorter message of an earlier version is valid."""
    short = msgspec.msgpack.encode([6, 5, int(FailureKind.DISK_FULL)])
    assert requests.decode_reply(short) == requests.Failure(request_id=5, kind=FailureKind.DISK_FULL)


def test_an_unknown_version_of_an_entry_is_refused() -> None:
    """An entry with an unknown format raises an error."""
    with pytest.raises(MalformedMessage):
        codec.decode_entry(msgspec.msgpack.encode([2, 0, []]))


def test_limits_hold() -> None:
    """The maximum number is valid, and one more is not."""
    maximum = codec.MAX_COMMANDS_PER_BATCH
    for count, fits in ((maximum, True), (maximum + 1, False)):
        group = CommandBatch(session=1, base_sequence=0, acked=0, commands=[b""] * count)
        data = requests.encode_request(requests.Propose(1, group))
        if fits:
            assert requests.decode_request(data) == requests.Propose(1, group)
        else:
            with pytest.raises(MalformedMessage):
                requests.decode_request(data)


def test_negative_and_oversized_numbers_are_malformed() -> None:
    """Decoders accept only integers from 0 to the largest signed 64-bit one."""
    for number in (-1, 2**63):
        with pytest.raises(MalformedMessage):
            requests.decode_request(msgspec.msgpack.encode([5, number]))


def test_memory_stays_within_a_small_multiple_of_the_input() -> None:
    """Memory per byte is limited, even for the most expensive message that fits into a frame."""
    data = b"\x93\x01\x01\x94\x00\x00\x00\x00"[:3] + b"\x95\x00\x00\x00\x00\xdd" + (65_536).to_bytes(4, "big")
    data += b"\xc4\x01a" * 65_536
    tracemalloc.start()
    try:
        requests.decode_request(data)
    except MalformedMessage:
        pass
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 40 * len(data)


def test_texts_are_cut_to_what_travels() -> None:
    """Errors with long texts or unusual characters can be decoded."""
    failure = failure_from_error(OctopiiError("x\ud800" * 10_000), 1)
    assert requests.decode_reply(requests.encode_reply(failure)) == failure
    assert len(failure.text) == codec.MAX_TEXT_CHARACTERS


# --- failures and exceptions ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "error",
    [
        NoLeader("none", leader=3),
        NoLeader("none"),
        Overloaded("full", limit="window"),
        TooLarge("large", size=10, limit=5),
        ApplyFailed("boom", exception="KeyError"),
        ConfigError("bad", field="node_id"),
        NodeUnavailable("restarting"),
        NodeHalted("halted"),
        *(
            kind(f"a {kind.__name__}")
            for kind in failures._KIND_BY_ERROR
            if kind.__init__ is Exception.__init__ and kind is not ShuttingDown  # it arrives as one of these two
        ),
    ],
)
def test_errors_survive_the_wire_with_their_fields(error: OctopiiError) -> None:
    """The caller gets the same type, text and attributes as on the node."""
    back = error_from_failure(requests.decode_reply(requests.encode_reply(failure_from_error(error, 1))))  # type: ignore[arg-type]
    assert type(back) is type(error)
    assert str(back) == str(error)
    assert vars(back) == vars(error)


def test_an_error_without_a_kind_is_reported_as_internal() -> None:
    """An unknown error does not claim that the call was not applied."""
    failure = failure_from_error(CorruptLogError("bad", path="x"), 1)
    assert failure.kind is FailureKind.INTERNAL
    assert type(error_from_failure(failure)) is OctopiiError


def test_a_timeout_is_never_reported_as_not_applied() -> None:
    """The two kinds of failures, applied for certain or not, are never mixed up."""
    assert failure_from_error(CallTimeout("late"), 1).kind not in failures.NOT_APPLIED_KINDS
    for kind in FailureKind:
        error = error_from_failure(Failure(request_id=1, kind=kind))
        assert isinstance(error, NotApplied) == (kind in failures.NOT_APPLIED_KINDS), kind


# --- between nodes ----------------------------------------------------------------------------------------------


def through_frames(outputs: list[peers.NodeMessage]) -> list[peers.NodeMessage]:
    stream = b"".join(map(bytes, peers.encode_peer_frames(outputs)))
    return [
        output
        for frame_type, payload in FrameDecoder().feed(stream)
        for output in peers.decode_peer_frame(frame_type, payload, sender=2, to=1)
    ]


def test_what_nodes_say_keeps_its_order() -> None:
    """All messages between nodes are decoded in the order in which they were sent."""
    chunk = peer_messages.SnapshotChunk(1 << 33, b"payload" * 100)
    outputs: list[peers.NodeMessage] = [*RAFT, PEER_MESSAGES[0], RAFT[0], chunk, *RAFT, *PEER_MESSAGES]
    assert through_frames(outputs) == outputs


def test_small_messages_share_a_frame_and_entries_end_one() -> None:
    """Thousands of heartbeats need few frames. Entries end the frame with the messages before them."""
    assert len(peers.encode_peer_frames([RAFT[0]] * 3000)) == 3
    assert len(peers.encode_peer_frames([RAFT[0], RAFT[1], RAFT[1], RAFT[0]])) == 3
    assert through_frames([RAFT[0]] * 3000) == [RAFT[0]] * 3000


def test_a_chunk_is_a_view_of_what_arrived() -> None:
    """The bytes of a chunk are never copied."""
    data = bytes(1 << 20)
    buffers = peers.encode_peer_frames([peer_messages.SnapshotChunk(5, data)])
    assert buffers[-1] is data
    [(frame_type, payload)] = FrameDecoder().feed(b"".join(map(bytes, buffers)))
    [chunk] = peers.decode_peer_frame(frame_type, payload, sender=2, to=1)
    assert isinstance(chunk, peer_messages.SnapshotChunk)
    assert isinstance(chunk.data, memoryview)
    assert chunk.data.obj is payload.obj


@pytest.mark.parametrize(
    ("frame_type", "payload", "error"),
    [
        (FrameType.REQUEST, b"", UnexpectedMessage),
        (99, b"", UnexpectedMessage),
        (FrameType.SNAPSHOT_CHUNK, b"1234567", MalformedMessage),
        (FrameType.SNAPSHOT_CHUNK, b"\xff" * 9, MalformedMessage),
        (FrameType.PEER, b"", MalformedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[0], sender=3)]), UnexpectedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[0], to=3)]), UnexpectedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[0], term=-1)]), MalformedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[0], commit=2**63)]), MalformedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[1], index=9)]), MalformedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[1], log_term=4)]), MalformedMessage),
        (FrameType.RAFT, msgspec.msgpack.encode([msgspec.structs.replace(RAFT[1], term=3)]), MalformedMessage),
        (
            FrameType.RAFT,
            msgspec.msgpack.encode([msgspec.structs.replace(RAFT[1], entries=[*ENTRIES, ENTRIES[1]])]),
            MalformedMessage,
        ),
        *(
            (
                FrameType.RAFT,
                msgspec.msgpack.encode(
                    [msgspec.structs.replace(RAFT[1], entries=[Entry(3, 11, EntryKind.MEMBERSHIP, data)])]
                ),
                MalformedMessage,
            )
            for data in (b"\x00", b"\x93", encode_membership_change(MembershipChange(context=b"nobody")))
        ),
        (
            FrameType.RAFT,
            msgspec.msgpack.encode(
                [msgspec.structs.replace(RAFT[2], snapshot=Snapshot(SnapshotMetadata(9, 3, ConfState([0]))))]
            ),
            MalformedMessage,
        ),
    ],
)
def test_what_a_node_may_not_say_is_refused(frame_type: int, payload: bytes, error: type[WireError]) -> None:
    """Messages of clients, wrong senders, invalid numbers and entries with gaps are refused."""
    with pytest.raises(error):
        peers.decode_peer_frame(frame_type, memoryview(payload), sender=2, to=1)


@given(st.integers(0, 255), st.binary(max_size=200))
def test_random_frames_of_nodes_raise_nothing_but_wire_errors(frame_type: int, payload: bytes) -> None:
    """Any frame type with any payload gives messages or a `WireError`."""
    try:
        peers.decode_peer_frame(frame_type, memoryview(payload), sender=2, to=1)
    except WireError:
        return
