"""Peers and clients that violate the protocol: their messages are refused or ignored, and all limits hold."""

from collections.abc import Callable
from functools import partial

import msgspec
import pytest

from octopii.errors import TooLarge, WrongCluster
from octopii.raft import ConfState, Entry, EntryKind, Message, MessageType, Snapshot, SnapshotMetadata
from octopii.raft.candidate import TRANSFER_CONTEXT
from octopii.replica.apply.work import CapturedSnapshot, SnapshotWritten
from octopii.replica.core import writer
from octopii.replica.disk.snapshots import decode_manifest, encode_manifest
from octopii.sim.filesystem import survive_none
from octopii.sim.nemesis.cluster import node_config
from octopii.sim.world.client import STICKY_LIMITS
from octopii.wire import peer_messages, requests
from octopii.wire.entries import (
    ActivateVersion,
    Bootstrap,
    CloseSession,
    CommandBatch,
    EntryItem,
    MemberInfo,
    UpdateAddress,
)
from octopii.wire.handshake import ConnectionKind, Hello
from octopii.wire.peer_messages import ForwardedProposals, SnapshotOffer
from octopii.wire.peers import NodeMessage
from octopii.wire.requests import Failure, FailureKind
from tests.replica.clusters import KIB, Cluster, Node
from tests.replica.disk.faults import fill
from tests.replica.hostile_messages import STRANGER, assert_all_well, attacked_cluster, facts, of_raft, tell


def say(cluster: Cluster, sender: Node, target: Node, message: object) -> None:
    """Let one node receive a message that the other replica never sent."""
    target.enter(lambda: target.replica.receive(sender.id, message))  # type: ignore[arg-type]
    cluster.world.run(0.5)


NEVER = 1 << 60
"""A term, or an index of a log, that no cluster reaches."""


def new_entries(target: Node, sender: int) -> Message:
    """Return an append of one entry that follows the target's log."""
    term, last = target.replica.raft.term, target.replica.store.last_index()
    entries = [Entry(term + 5, last + 1, EntryKind.NORMAL, b"")]
    return of_raft(target, sender, MessageType.APPEND, newer=5, index=last, log_term=term, entries=entries)


def forged_snapshot(target: Node, sender: int) -> SnapshotOffer:
    """Return the offer of a snapshot that would replace the state."""
    manifest = target.replica.directory.snapshots.newest
    assert manifest is not None
    forged = msgspec.structs.replace(manifest, index=NEVER, term=NEVER)
    return SnapshotOffer(
        number=1, term=NEVER, index=NEVER, manifest=encode_manifest(forged), size=forged.size, checksum=b""
    )


LONG_LOG = {"index": NEVER, "log_term": NEVER}
REMOVAL = [requests.MemberChange(operation=requests.MemberOperation.REMOVE, node_id=1)]
ATTACKS: dict[str, Callable[[Node, int], NodeMessage]] = {
    "unknown commit index": lambda to, sender: of_raft(to, sender, MessageType.HEARTBEAT, commit=NEVER),
    "heartbeat": lambda to, sender: of_raft(to, sender, MessageType.HEARTBEAT, newer=5),
    "unreachable term": lambda to, sender: of_raft(to, sender, MessageType.HEARTBEAT, term=NEVER),
    "entries": new_entries,
    "vote request": lambda to, sender: of_raft(to, sender, MessageType.VOTE_REQUEST, newer=5, **LONG_LOG),
    "vote request of a transfer": lambda to, sender: of_raft(
        to, sender, MessageType.VOTE_REQUEST, newer=5, context=TRANSFER_CONTEXT, **LONG_LOG
    ),
    "new version": lambda _to, _sender: ForwardedProposals(1, [ActivateVersion(99)]),
    "address of a member": lambda _to, _sender: ForwardedProposals(1, [UpdateAddress(1, "nowhere:1")]),
    "command": lambda _to, _sender: ForwardedProposals(
        1, [CommandBatch(session=1, base_sequence=0, acked=0, commands=[b"x"])]
    ),
    "removal": lambda _to, _sender: peer_messages.ForwardedRequest(requests.ChangeMembership(1, REMOVAL)),
    "election": lambda _to, _sender: peer_messages.ForwardedRequest(requests.Campaign(1)),
    "lost log": lambda to, _sender: peer_messages.LostEntriesNotice(
        term=to.replica.raft.term, log_term=to.replica.raft.term, log_index=NEVER
    ),
    "lost term": lambda _to, _sender: peer_messages.LostEntriesNotice(term=NEVER, log_term=1, log_index=1),
    "snapshot": forged_snapshot,
}
"""What a node could send to harm another one."""


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ATTACKS)
def test_a_node_that_was_never_a_member_has_no_say(name: str) -> None:
    """It has a valid certificate and claims to be in the cluster. Nothing that it sends has an effect."""
    cluster = attacked_cluster()
    before = facts(cluster)
    for target in list(cluster.nodes.values()):
        hello = Hello(
            kind=ConnectionKind.NODE,
            node_id=STRANGER,
            storage_id=b"s" * 16,
            cluster_id=target.replica.identity.identity.cluster_id,
            incarnation=b"i" * 8,
        )
        target.enter(partial(target.replica.on_inbound_connected, hello))
        tell(target, STRANGER, ATTACKS[name](target, STRANGER))
        cluster.world.run(0.5)
        assert facts(cluster) == before
    assert_all_well(cluster)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "name", ["unknown commit index", "unreachable term", "lost term", "new version", "address of a member"]
)
def test_a_lying_member_stops_no_other(name: str) -> None:
    """What no correct node sends costs the sender its connection, or is refused."""
    cluster = attacked_cluster()
    for target in list(cluster.nodes.values()):
        for sender in cluster.nodes.keys() - {target.id}:
            tell(target, sender, ATTACKS[name](target, sender))
            cluster.world.run(0.5)
    for node in cluster.nodes.values():
        assert node.replica.raft.term < NEVER
        assert node.replica.calls.upgrades.active_version == 1
        assert node.replica.membership.members.by_id[1].address != "nowhere:1"
    assert_all_well(cluster)


def test_a_snapshot_that_was_not_transferred_is_ignored() -> None:
    """Metadata alone would delete the log, although there is no state."""
    cluster = Cluster(1)
    cluster.write(cluster.client(), 5)
    cluster.settle()
    leader, target = cluster.wait_for_leader(), cluster.followers[0]
    last = target.replica.store.last_index()
    message = Message(
        type=MessageType.SNAPSHOT,
        to=target.id,
        sender=leader.id,
        term=leader.replica.raft.term,
        snapshot=Snapshot(SnapshotMetadata(last + 100, leader.replica.raft.term, ConfState([1, 2, 3]))),
    )
    say(cluster, leader, target, message)
    assert target.up
    assert target.replica.store.first_index() == 1
    assert_all_well(cluster)


HUGE = CommandBatch(session=7, base_sequence=0, acked=0, commands=[bytes(9 << 20)])


@pytest.mark.parametrize(
    ("item", "kind"),
    [
        (Bootstrap(cluster_id=b"x" * 16, members=[MemberInfo(9, "a:1")]), FailureKind.NOT_APPLIED),
        (HUGE, FailureKind.TOO_LARGE),
        (CommandBatch(session=7, base_sequence=0, acked=0, commands=[bytes(1 << 20)] * 5), FailureKind.TOO_LARGE),
    ],
)
def test_what_may_not_stand_in_a_log_is_not_taken_from_a_follower(item: EntryItem, kind: FailureKind) -> None:
    """A second bootstrap or an oversized entry would stop every replica, also after a restart."""
    cluster = Cluster(2)
    cluster.write(cluster.client())
    cluster.commit_receipts()
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    last = leader.replica.store.last_index()
    results: list[object] = []
    send = leader.replica.outbox.send

    def note(peer: int, message: object) -> None:
        results.append(message)
        send(peer, message)  # type: ignore[arg-type]

    leader.replica.outbox.send = note  # type: ignore[method-assign]
    say(cluster, follower, leader, ForwardedProposals(999, [CloseSession(1), item]))
    assert [result.failure.kind for result in results if isinstance(result, peer_messages.ForwardRefused)] == [kind]
    assert leader.replica.store.last_index() == last
    assert_all_well(cluster)


def test_an_offer_that_contradicts_its_manifest_is_refused() -> None:
    """The offered size, which is compared with the free space, must be that of the manifest."""
    cluster = Cluster(3)
    cluster.write(cluster.client(), 5)
    leader, target = cluster.wait_for_leader(), cluster.followers[0]
    cluster.reply(leader, requests.ForceSnapshot(1))
    manifest = leader.replica.directory.snapshots.newest
    assert manifest is not None
    forged = msgspec.structs.replace(manifest, index=manifest.index + 50, size=1 << 50)
    offer = SnapshotOffer(
        term=leader.replica.raft.term,
        index=forged.index,
        manifest=encode_manifest(forged),
        size=10,
        checksum=b"",
        number=1,
    )
    say(cluster, leader, target, offer)
    assert target.replica.snapshots.receiver._incoming is None
    assert_all_well(cluster)


@pytest.mark.slow
def test_a_client_cannot_ask_for_more_than_is_kept_in_mind() -> None:
    """All kinds of waiting requests are limited. Earlier ones still get their replies."""
    cluster = Cluster(
        4, max_pending_calls=200, max_pending_bytes=100 * KIB, max_batch_bytes=50 * KIB, max_command_bytes=50 * KIB
    )
    leader = cluster.wait_for_leader()
    for node in cluster.followers:
        node.crash(survive_none)
    makers: dict[str, Callable[[], requests.Request]] = {
        "read index": lambda: requests.ReadIndex(1),
        "snapshot": lambda: requests.ForceSnapshot(1),
        "compaction": lambda: requests.CompactRequest(1),
        "query": lambda: requests.Query(
            request_id=1, consistency=requests.Consistency.LINEARIZABLE, commands=[bytes(10 * KIB)], timeout_ns=10**9
        ),
    }
    leader.applier.run = lambda job: None  # type: ignore[method-assign, assignment, return-value]
    leader.driver._start_work = lambda _jobs: None  # (nothing is ever applied)
    for what, make in makers.items():
        replies = [cluster.request(leader, make()) for _ in range(2000)]
        refused = [reply[0] for reply in replies if reply]
        assert len(refused) > 900, what
        assert all(isinstance(reply, Failure) and reply.kind is FailureKind.OVERLOADED for reply in refused), what


@pytest.mark.slow
def test_strangers_without_number_are_not_remembered() -> None:
    """The number of remembered unknown nodes is limited, and members are never forgotten for them."""
    cluster = Cluster(7, max_connections=64)
    cluster.settle()
    node = cluster.followers[0]
    replica = node.replica
    members = set(replica.membership.members.by_id) - {node.id}
    for stranger in range(100, 1100):
        info = Hello(
            kind=ConnectionKind.NODE,
            node_id=stranger,
            storage_id=b"s",
            cluster_id=b"other",
            address="127.0.0.1:1",
            last_index=0,
            last_term=0,
            incarnation=b"i" * 8,
        )
        replica.on_inbound_connected(info)
        replica.on_outbound_refused(stranger, WrongCluster("another cluster"), "127.0.0.1:1")
        pulse = peer_messages.MemberStatus(
            wall=1, disk_low=False, command_version=9, digest_index=stranger, digest=b"x" * 8
        )
        replica.receive(stranger, pulse)
        replica.receive(100, pulse)
    assert members < set(replica.cluster.peers.hellos)
    assert 1099 in replica.cluster.peers.hellos
    assert len(replica.cluster.peers.hellos) == 64
    assert len(replica.core.health._peers) <= 64
    assert len(replica.calls.upgrades.reported) <= 64
    assert len(replica.status.warnings.find()) <= 64
    assert not any(member >= 100 for digests in replica.integrity.divergence._digests.values() for member in digests)
    assert_all_well(cluster)


def test_who_leads_is_not_forgotten_over_strangers_that_stay() -> None:
    """For an empty node, the leader is unknown too, and must be remembered."""
    cluster = Cluster(8, max_connections=16)
    node = cluster.followers[0]
    replica = node.replica
    replica.membership.members.by_id.clear()
    replica.raft.peers = list  # type: ignore[method-assign]
    for stranger in range(100, 140):
        info = Hello(
            kind=ConnectionKind.NODE,
            node_id=stranger,
            storage_id=b"s",
            cluster_id=b"",
            address="127.0.0.1:1",
            last_index=0,
            last_term=0,
            incarnation=b"i" * 8,
        )
        replica.node.connected.add(stranger)
        replica.on_inbound_connected(info)
        assert stranger in replica.cluster.peers.hellos
    assert replica.leadership.leader in replica.cluster.peers.hellos
    assert len(replica.cluster.peers.hellos) <= 17


@pytest.mark.heavy
def test_a_full_disk_that_stays_full_costs_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory does not grow with each heartbeat, and the node continues when there is space."""
    monkeypatch.setattr(writer, "MAX_HELD", 100)
    cluster = Cluster(5, disk_low_water_bytes=0)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    node = cluster.followers[0]
    fill(node, 0)
    node.vfs.remove(f"/node-{node.id}/reserve")
    fill(node, 0)
    node.replica.directory.disk_space.check = lambda: False  # type: ignore[method-assign]  # (it does not know yet)
    for _ in range(50):
        cluster.wait(client.propose(cluster.name() + b"-" + b"z" * 3000))
    assert node.replica.core.writer.is_disk_full
    cluster.world.run(5.0)
    sizes = []
    for _ in range(3):
        cluster.world.run(60.0)
        sizes.append((len(node.replica.core.writer.unwritten), len(node.replica.core.writer._held_messages)))
    assert sizes == [(1, 100)] * 3
    del node.replica.directory.disk_space.check
    node.vfs.faults.capacity = None
    cluster.settle()
    assert_all_well(cluster)


def test_a_snapshot_that_a_newer_one_has_overtaken_is_dropped_in_peace() -> None:
    """Its file may already be deleted when the replica learns that it was written."""
    cluster = Cluster(6, log_keep_entries=0)
    client = cluster.client()
    cluster.write(client, 5)
    cluster.settle()
    node = cluster.followers[0]
    view = node.applier.snapshots.capture()
    assert isinstance(view, CapturedSnapshot)
    written = node.replica.directory.snapshots.write(view)
    assert isinstance(written, SnapshotWritten)
    cluster.write(client, 5)
    cluster.settle()
    assert isinstance(cluster.reply(node, requests.ForceSnapshot(1)), requests.Done)
    assert not node.vfs.exists(f"/node-{node.id}/{written.manifest.file_name}")
    node.enter(lambda: node.replica.on_work_done(written))
    assert_all_well(cluster)


def test_a_snapshot_that_arrives_when_its_entries_are_there_replaces_nothing() -> None:
    """A follower that has already reached the index keeps its own snapshot."""
    cluster = Cluster(7)
    client = cluster.client()
    cluster.write(client, 5)
    cluster.settle()
    leader, node = cluster.wait_for_leader(), cluster.followers[0]
    for one in (leader, node):
        assert isinstance(cluster.reply(one, requests.ForceSnapshot(1)), requests.Done)
    theirs, own = leader.replica.directory.snapshots.newest, node.replica.directory.snapshots.newest
    assert theirs is not None
    assert own is not None
    assert theirs.index == own.index
    forged = msgspec.structs.replace(theirs, checksum=theirs.checksum ^ 1)  # the same state in other bytes
    receiver = node.replica.snapshots.receiver
    payload = leader.replica.directory.snapshots.open(theirs)
    data = payload.read(0, theirs.size)
    payload.close()
    forged = decode_manifest(encode_manifest(msgspec.structs.replace(forged, checksum=theirs.checksum)))
    receiver._incoming = node.replica.directory.snapshots.receive(forged)
    receiver._from = leader.id
    say(cluster, leader, node, peer_messages.SnapshotChunk(0, data))
    assert receiver._recorded is None
    assert receiver._incoming is None
    assert not node.vfs.exists(f"/node-{node.id}/incoming-{forged.file_name}")
    assert node.replica.directory.snapshots.newest is own
    node.crash(survive_none)
    node.start()
    cluster.settle()
    assert_all_well(cluster)


@pytest.mark.slow
def test_a_follower_with_smaller_limits_takes_what_its_leader_took() -> None:
    """Limits apply only where a command enters the log, so other limits cannot stop a follower."""
    cluster = Cluster(8, start=False)
    for node in cluster.nodes.values():
        small = {"max_batch_bytes": 64 * KIB, "max_command_bytes": 64 * KIB}
        large = {"max_batch_bytes": 6 << 20, "max_command_bytes": 6 << 20}
        node.config = node_config(node.id, 3, **(large if node.id == 1 else small))
    cluster.start()
    leader = cluster.wait_for_leader()
    if leader.id != 1:
        cluster.reply(leader, requests.TransferLeader(1, 1))
    asked = cluster.client(at=1).propose(bytes(2 << 20))
    cluster.wait(asked)
    assert asked.error is None
    cluster.settle()
    assert_all_well(cluster)


def test_a_leader_with_smaller_limits_is_not_sent_what_it_would_refuse() -> None:
    """A follower refuses a large command itself, and forwards the small ones beside it."""
    cluster = Cluster(8, start=False)
    for node in cluster.nodes.values():
        node.config = node_config(node.id, 3, max_command_bytes=(64 if node.id == 1 else 1024) * KIB)
    cluster.start()
    leader = cluster.wait_for_leader()
    if leader.id != 1:
        cluster.reply(leader, requests.TransferLeader(1, 1))
    client = cluster.client(at=2, limits=STICKY_LIMITS)
    large = [client.propose(bytes(100 * KIB)) for _ in range(2)]
    small = [client.propose(cluster.name()) for _ in range(2)]
    sent: list[NodeMessage] = []
    follower = cluster.nodes[2].replica.outbox
    send = follower.send

    def note(peer: int, message: NodeMessage) -> None:
        sent.append(message)
        send(peer, message)

    follower.send = note  # type: ignore[method-assign]
    cluster.wait(*large, *small)
    assert [(type(call.error), getattr(call.error, "limit", 0)) for call in large] == [(TooLarge, 64 * KIB)] * 2
    assert [call.error for call in small] == [None, None]
    forwarded = [item for message in sent if isinstance(message, ForwardedProposals) for item in message.items]
    assert max(len(item.commands[0]) for item in forwarded if isinstance(item, CommandBatch)) < KIB
    assert_all_well(cluster)
