"""One sample of everything that nodes and clients send, with the functions that encode and decode it."""

from collections.abc import Callable
from typing import Any

import msgspec

from octopii.raft.messages import ConfState, Entry, EntryKind, Message, MessageType, Snapshot, SnapshotMetadata
from octopii.wire import entries as codec
from octopii.wire import handshake, peer_messages, peers, requests, subscriptions
from octopii.wire.access import CertificateFields, NameMapping, PeerCertificate
from octopii.wire.conditions import Conditions, IdempotencyKey
from octopii.wire.entries import (
    ApplyFailedResult,
    BindStorage,
    Bootstrap,
    CloseSession,
    CommandBatch,
    CommandErrorResult,
    Compact,
    DeclaredErrorResult,
    EntryPayload,
    MemberInfo,
    OpenSession,
    ReplicatedTime,
    UpdateAddress,
)
from octopii.wire.requests import FailureKind, KeepAlive, MemberOperation

GROUP = CommandBatch(session=7, base_sequence=3, acked=2, commands=[b"SET a 1", b"", b"\x00" * 50])
INFO = MemberInfo(2, "b.example:5001", b"s" * 16)
ITEMS: list[codec.EntryItem] = [
    GROUP,
    OpenSession(nonce=b"n" * 16, ttl_ns=3_600_000_000_000),
    CloseSession(7),
    Compact(),
    Bootstrap(cluster_id=b"c" * 16, members=[MemberInfo(1, "a:1"), INFO]),
    UpdateAddress(2, "c:2"),
    BindStorage(2, b"t" * 16),
]
STORE_GROUP = codec.StoreBatch(session=7, base_sequence=3, acked=2, commands=[b"put", b""], minimum_ttl_ns=10**10)
STORE_ITEMS: list[codec.EntryItem] = [STORE_GROUP, codec.ExpireLeases(4, [1 << 62, 7]), codec.ActivateClusterVersion(2)]
LATER_ITEMS: list[codec.EntryItem] = [codec.ActivateVersion(2), codec.CompareDigests()]
VERSION_2_ITEMS: list[codec.EntryItem] = [
    codec.ActivateClusterVersion(2, ("a:Bank",)),
    codec.CompareWrites(["ids/1"], {3: codec.SuspectEntries(5, 9, ["add"])}),
    codec.SetPause(True),
    codec.NameProgram("c0de-py3.11"),
    codec.SetHold(7, 0, "next"),
    codec.SwitchProgram(7, 9, 2, "next", 9, {"ids/1": 2**64 - 1}, 3),
    codec.ConditionalBatch(
        session=7, base_sequence=3, acked=2, commands=[b"SET a 1"], key=codec.HashedKey(b"k" * 16, b"c" * 8, b"", 9, 2)
    ),
    codec.ConditionalStoreBatch(
        session=7,
        base_sequence=3,
        acked=2,
        commands=[b"put"],
        minimum_ttl_ns=5,
        key=codec.HashedKey(b"k", b"c", b"", 9, 2),
    ),
]
VERDICT_ITEMS: list[codec.EntryItem] = [
    codec.AwaitVerdict(),
    codec.LeaderVerdict(9, 2, "c0de", b"d" * 8, {"ids/1": {0: 2**64 - 1}}),
]
CLAIM_ITEMS: list[codec.EntryItem] = [codec.RunClaims([codec.WaitingClaim(1 << 62, 7, 8)])]
RENAME_ITEMS: list[codec.EntryItem] = [codec.RenameProgram("c0de-py3.11-pkg1", "c0de-py3.11")]
RECEIPT = codec.Receipt(9, 2**32 - 1, 7, 8, {5: 6})
RECEIPT_ITEMS: list[codec.EntryItem] = [
    codec.SetResultChecks(codec.ResultChecks.VERDICTS),
    codec.AcceptReplay(),
    codec.SetPrecopy(7, 0, "b"),
    codec.Effects(9, 12, 300, b"piece"),
    RECEIPT,
]
HEADER_ITEMS: list[codec.EntryItem] = [
    codec.BatchWithHeaders(session=7, base_sequence=3, acked=2, commands=[b"a", b"b"], headers={1: b"\x81\xa1a\xa1b"})
]
RESULTS: list[codec.CommandResult] = [
    b"OK",
    CommandErrorResult("no such key"),
    ApplyFailedResult("ZeroDivisionError", "1/0"),
]
FAILURE = requests.Failure(
    request_id=5, kind=FailureKind.NO_LEADER, text="none", leader=2, leader_address="b:1", detail="d", size=1, limit=2
)
REQUESTS: list[requests.Request] = [
    requests.Propose(1, GROUP),
    requests.OpenSessionRequest(request_id=2, nonce=b"n" * 16, ttl_ns=1),
    requests.CloseSessionRequest(3, 7),
    requests.Query(request_id=4, consistency=requests.Consistency.LEASE, commands=[b"GET a"], timeout_ns=10**9),
    requests.StatusRequest(5),
    requests.PeerProgressRequest(6, 2),
    requests.ChangeMembership(
        7,
        [
            requests.MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address="d:1"),
            requests.MemberChange(operation=MemberOperation.REMOVE, node_id=1),
        ],
    ),
    requests.ChangeAddress(request_id=8, node_id=2, address="e:1"),
    requests.TransferLeader(9, 2),
    requests.ForceSnapshot(10),
    requests.ForceSnapshotToPeer(11, 2),
    requests.CompactRequest(12),
    requests.Campaign(13),
    requests.ReadIndex(14),
    requests.FetchSnapshot(request_id=15, index=1000, position=1 << 20),
    requests.ProposeMinVersion(16, GROUP, 2),
    requests.Propose(17, STORE_GROUP),
    KeepAlive(19, [1 << 62, (1 << 63) - 1]),
    requests.StoreQuery(request_id=18, consistency=requests.Consistency.STALE, commands=[b"get"], timeout_ns=10**9),
    subscriptions.Observe(19, b"GET a"),
    subscriptions.Unsubscribe(19),
    subscriptions.Watch(request_id=19, key="config/", is_prefix=True, after=99),
    subscriptions.AcknowledgeEvents(19, 1 << 15),
    requests.ProposeConditional(20, GROUP, 1, Conditions(IdempotencyKey("order-1", "client-web", b"r" * 8))),
    requests.ProposeConditional(20, STORE_GROUP, 1, Conditions(IdempotencyKey("order-1"))),
    requests.PauseRequest(request_id=21, is_paused=False, force=True, timeout_ns=5),
    requests.WaitForJobs(23, codec.WaitingClaim(1 << 62, 7, 8), b"t" * 16),
    requests.ListWitnesses(24),
    requests.WitnessedQuery(
        request_id=25, consistency=requests.Consistency.LINEARIZABLE, commands=[b"q"], term=7, witnesses={2: b"i" * 8}
    ),
    requests.AskTerm(25, 1),
    requests.ProposeWithHeaders(22, GROUP, 1, Conditions(), {0: b"\x81\xa1a\xa1b", 1: b""}),
]
REPLIES: list[requests.Reply] = [
    requests.ProposeReply(1, RESULTS),
    requests.OpenSessionReply(2, 7, 3600 * 10**9),
    requests.QueryReply(3, [b"1"]),
    requests.ProposeReply(1, RESULTS, more=True),
    requests.QueryReply(3, [CommandErrorResult("no")]),
    requests.Done(4, 99),
    requests.StatusReply(5, b'{"id": 1}'),
    FAILURE,
    requests.LeaderHint(2, "b:1"),
    requests.SnapshotPart(request_id=15, index=1000, manifest=b"m", size=1 << 30, position=0, data=b"d" * 9),
    requests.QueryReply(3, [DeclaredErrorResult("only 1 left", "OutOfStock", b"\x92\xa5apple\x01")]),
    subscriptions.Event(17, b"1"),
    subscriptions.SubscriptionsAlive(),
    subscriptions.MemberAddresses(["a:1", "b:1"]),
    requests.SubscriptionEnded(5, FAILURE),
    requests.JobsReply(23, b"claimed"),
    requests.WitnessList(24, 1, 7, 1, {2: b"i" * 8}, ["b:5001"]),
    requests.Throttled(25),
]
PEER_MESSAGES: list[peer_messages.PeerMessage] = [
    peer_messages.ForwardedProposals(1, ITEMS),
    peer_messages.ForwardRefused(FAILURE),
    peer_messages.ForwardedRequest(REQUESTS[6]),
    peer_messages.ForwardedReply(REPLIES[4]),
    peer_messages.SnapshotOffer(term=3, index=1000, manifest=b"m" * 30, size=1 << 40, checksum=b"k" * 8, number=7),
    peer_messages.SnapshotResume(1 << 20, 7),
    peer_messages.SnapshotProgress(1 << 21),
    peer_messages.SnapshotDone(1000),
    peer_messages.SnapshotRefused("no room"),
    peer_messages.MemberStatus(1_700_000_000_000_000_000, True, b"c" * 16, 4, 3, 1000, 3, 1001),
    peer_messages.LostEntriesNotice(term=4, log_term=3, log_index=1001),
    peer_messages.SnapshotRequest(1000),
    peer_messages.MemberStatus(
        1_700_000_000_000_000_000, False, b"c" * 16, command_version=3, digest_index=1000, digest=b"d" * 16
    ),
    peer_messages.MemberStatus(
        1_700_000_000_000_000_000, False, b"c" * 16, halted_at=81_237, time=ReplicatedTime(7, 8)
    ),
    peer_messages.MemberStatus(1, False, cluster_version=2, transactional=b"t" * 8, writes={"ids/1": {0: 2**64 - 1}}),
    peer_messages.MemberStatus(1, False, program=peer_messages.CodeStatus("c0de", 7, True, 9, 8)),
    peer_messages.MemberStatus(
        1, False, deploy=peer_messages.DeployStatus(program="next", is_standby=True, answered=0)
    ),
    peer_messages.MemberStatus(1, False, readiness=peer_messages.MemberReadiness.CATCHING_UP, progress_index=7),
    peer_messages.RelayedRequest(5, "client", requests.ReadIndex(1)),
    peer_messages.RelayedReply(5, requests.Done(1, 9)),
    peer_messages.TunnelState(5, is_closed=True),
    RECEIPT,
    peer_messages.TimeRequest(),
]
ENTRIES = [Entry(3, 11, EntryKind.NORMAL, b"data"), Entry(4, 12, EntryKind.MEMBERSHIP, b"")]
RAFT = [
    Message(type=MessageType.HEARTBEAT, to=1, sender=2, term=4, commit=3, context=b"round"),
    Message(type=MessageType.APPEND, to=1, sender=2, term=4, log_term=3, index=10, entries=ENTRIES, commit=10),
    Message(
        type=MessageType.SNAPSHOT,
        to=1,
        sender=2,
        term=4,
        snapshot=Snapshot(SnapshotMetadata(9, 3, ConfState([1, 2], [3], [1], [4], True)), b"x"),
    ),
]
HELLO = handshake.Hello(
    kind=handshake.ConnectionKind.NODE,
    node_id=2,
    storage_id=b"s" * 16,
    cluster_id=b"c" * 16,
    address="b:1",
    incarnation=b"i" * 8,
)
ANSWER = msgspec.structs.replace(
    HELLO,
    kind=handshake.ConnectionKind.JOIN,
    members=handshake.hash_names(["a:1", "b:1"]),
    admission=handshake.Admission(node_id=4, is_removed=True, wall=5, leader_address="b:1", text="wait"),
)


def decode_raft(data: bytes) -> list[Message]:
    return peers.decode_raft_messages(data, sender=2, to=1)


DECODERS: dict[str, tuple[Callable[[Any], bytes], Callable[[bytes], Any], list[Any]]] = {
    "entry": (
        codec.encode_entry,
        codec.decode_entry,
        [
            EntryPayload(ReplicatedTime(86_400_000_000_000, 1_700_000_000_000_000_000), each)
            for each in (
                ITEMS,
                LATER_ITEMS,
                STORE_ITEMS,
                VERSION_2_ITEMS,
                VERDICT_ITEMS,
                HEADER_ITEMS,
                CLAIM_ITEMS,
                RENAME_ITEMS,
                RECEIPT_ITEMS,
            )
        ],
    ),
    "members": (codec.encode_members, codec.decode_members, [[INFO, MemberInfo(1, "")], [INFO]]),
    "request": (requests.encode_request, requests.decode_request, REQUESTS),
    "reply": (requests.encode_reply, requests.decode_reply, REPLIES),
    "peer": (peer_messages.encode_peer_message, peer_messages.decode_peer_message, PEER_MESSAGES),
    "raft": (msgspec.msgpack.encode, decode_raft, [RAFT, RAFT[:1], []]),
    "hello": (handshake.encode_hello, handshake.decode_hello, [HELLO, ANSWER]),
    "refusal": (
        handshake.encode_refusal,
        handshake.decode_refusal,
        [handshake.Refusal(handshake.RefusalKind.WIPED_NODE, "wiped", 3)],
    ),
}


def named(common_name: str | None) -> PeerCertificate | None:
    """Return a certificate as a node without a mapping sees it."""
    return None if common_name is None else NameMapping().identify(CertificateFields(common_name=common_name))
