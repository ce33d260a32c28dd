"""Each part of a replica works alone, with the arguments of its constructor."""

import random
from itertools import count

import msgspec

from octopii.config import Config
from octopii.errors import NoCluster, RemovedNode
from octopii.raft import ConfState, Entry, EntryKind, Message, MessageType
from octopii.replica.apply.members import Member, Members
from octopii.replica.apply.work import (
    ApplyWork,
    FailureCause,
    LocalFailure,
    QueryWork,
    SnapshotFailed,
    SnapshotWork,
)
from octopii.replica.apply.write_digests import Comparison
from octopii.replica.calls.upgrades import UpgradeCoordinator
from octopii.replica.cluster.admin import Admin, LeaderRequests
from octopii.replica.cluster.bootstrap import ClusterBootstrap
from octopii.replica.cluster.leadership import LeadershipTransfer
from octopii.replica.cluster.maintenance import LeaderMaintenance
from octopii.replica.cluster.message_handler import RaftMessageHandler
from octopii.replica.cluster.quarantine import Quarantine
from octopii.replica.core.apply_pipeline import GROUP_SECONDS, ProposedEntry
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.disk.membership import SavedMembership
from octopii.replica.integrity.divergence import DivergenceDetector
from octopii.replica.integrity.resync import Resync
from octopii.replica.replica import Replica
from octopii.replica.snapshot.downloads import SnapshotDownloads
from octopii.replica.snapshot.snapshot_transfer import SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.sim.filesystem import MemoryFileSystem
from octopii.wire import peer_messages, requests
from octopii.wire.entries import CommandBatch, CompareDigests, EntryItem, EntryPayload, ReplicatedTime
from octopii.wire.handshake import ConnectionKind, Hello
from tests.replica.parts import Parts, applied, idle_connections, without_terms, write_snapshot

MEMBERS = Members(cluster_id=b"c" * 16, by_id={node: Member(f"127.0.0.1:500{node}", b"s" * 16) for node in (1, 2, 3)})


def hello(node_id: int, **fields: object) -> Hello:
    """Return the hello of another node."""
    info = Hello(kind=ConnectionKind.NODE, node_id=node_id, storage_id=b"s" * 16, incarnation=b"%08d" % node_id)
    return msgspec.structs.replace(info, **fields)


def test_the_most_lasting_reason_is_the_refusal() -> None:
    """A halted node that was removed gives the removal as the reason, also when it can apply again."""
    parts = Parts()
    availability = parts.availability
    availability.set_no_cluster(NoCluster("no cluster"))
    availability.halt(LocalFailure(7, "MemoryError"))
    assert "stopped applying at entry 7" in str(availability.refusal)
    removed = RemovedNode("removed")
    availability.exclude(removed)
    availability.resume()
    assert availability.refusal is availability.write_refusal is removed
    assert [type(error).__name__ for error in parts.refused_with] == ["NoCluster", "ShuttingDown", "RemovedNode"]


def test_full_disks_refuse_commands_only() -> None:
    """Queries continue, and so do commands when there is space."""
    availability = Parts().availability
    availability.set_disks_full(True)
    assert availability.refusal is None
    assert availability.write_refusal is not None
    availability.set_disks_full(False)
    assert availability.write_refusal is None


def test_a_written_entry_counts_after_its_sync() -> None:
    """The vote is sent when the sync has finished."""
    parts = Parts()
    parts.raft.step(Message(type=MessageType.APPEND, sender=2, to=1, term=3))
    parts.writer.add(parts.raft.ready())
    parts.writer.write_pending()
    ticket = parts.writer.begin_sync()
    assert ticket is not None
    assert not parts.outbox.has_messages
    ticket.run()
    parts.writer.on_sync_done(ticket)
    (response,) = parts.outbox.take(None).messages[2]
    assert isinstance(response, Message)
    assert response.type is MessageType.APPEND_RESPONSE


def test_committed_entries_go_to_the_apply_thread() -> None:
    """Their bytes count until they are applied."""
    parts = Parts()
    parts.pipeline.dispatch([Entry(term=1, index=2, kind=EntryKind.NORMAL, data=b"0123456789")])
    assert isinstance(parts.outbox.take(None).work[0], ApplyWork)
    assert (parts.pipeline.dispatched_index, parts.pipeline.dispatched_bytes) == (2, 10)
    parts.pipeline.on_applied(applied(2))
    assert (parts.pipeline.applied_index, parts.pipeline.dispatched_bytes) == (2, 0)


def test_entries_that_nobody_waits_for_are_applied_in_groups() -> None:
    """The first waits for no other, and those that follow closely share a job. No query overtakes them."""
    parts = Parts()
    entries = [Entry(term=1, index=index, kind=EntryKind.NORMAL, data=b"x") for index in (2, 3, 4)]
    parts.pipeline.dispatch(entries[:1], may_defer=True, now=10.0)
    completed = [parts.outbox.is_group_complete]
    parts.outbox.release_entries()
    for entry, now in zip(entries[1:], (10.0, 10.001)):
        parts.pipeline.dispatch([entry], may_defer=True, now=now)
        completed.append(parts.outbox.is_group_complete)
    assert completed == [True, False, False]
    assert parts.outbox.take(None).work == [ApplyWork(entries[:1], {})]
    assert parts.outbox.next_wake == 10.0 + GROUP_SECONDS
    parts.outbox.submit(query := QueryWork(1, [b"GET x"], False))
    assert parts.outbox.take(None).work == [ApplyWork(entries[1:], {}), query]
    assert parts.outbox.next_wake is None


def test_a_leader_decodes_only_entries_of_others() -> None:
    """What it has proposed at an index does not count if another entry is committed there."""
    parts = Parts()
    own = ProposedEntry(EntryPayload(ReplicatedTime(), []), b"own")
    parts.pipeline.proposed |= {2: own, 3: own}
    entries = [Entry(1, 2, EntryKind.NORMAL, own.data), Entry(2, 3, EntryKind.NORMAL, b"other")]
    parts.pipeline.dispatch(entries)
    assert (parts.outbox.take(None).work, parts.pipeline.proposed) == ([ApplyWork(entries, {}, {2: own.payload})], {})


def test_the_members_survive_a_restart() -> None:
    """An older list does not replace a newer one."""
    membership = Parts().directory.membership
    membership.save(SavedMembership(5, ConfState(voters=[1, 2, 3]), MEMBERS))
    assert membership.members == MEMBERS
    assert not membership.on_applied(0, ConfState(voters=[1]), Members())
    assert membership.members == MEMBERS


def test_a_node_keeps_connections_to_members_and_callers() -> None:
    """Without a better address, it uses the one that the caller gave."""
    peers = Parts().peers
    peers.on_hello(hello(9, address="127.0.0.1:5009"))
    assert peers.wanted == {2, 3, 9}
    assert peers.addresses(9) == ["127.0.0.1:5009"]
    assert peers.addresses(2) == ["127.0.0.1:5002"]


def test_leadership_goes_to_a_member_that_can_lead() -> None:
    """Members with a nearly full disk are skipped."""
    parts = Parts()
    parts.leadership.leader = 1
    transfer = LeadershipTransfer(parts.node, parts.health, parts.writer, diverged={}, log_receipt=lambda: True)
    parts.node.connected.add(2)
    parts.health.update(2, peer_messages.MemberStatus(wall=parts.clock.utc, disk_low=True))
    assert not transfer.transfer("a test")
    parts.health.update(2, peer_messages.MemberStatus(wall=parts.clock.utc, disk_low=False))
    assert transfer.transfer("a test")


def snapshotter(parts: Parts, finished: list[tuple[int, str]]) -> Snapshotter:
    """Return the part that takes snapshots."""
    return Snapshotter(
        parts.node, parts.pipeline, parts.writer, lambda index, error: finished.append((index, error)), without_terms
    )


def test_a_snapshot_is_taken_on_request_and_when_enough_was_applied() -> None:
    """If nothing is new since the last one, a request is finished at once."""
    parts, finished = Parts(snapshot_every_entries=3), list[tuple[int, str]]()
    part = snapshotter(parts, finished)
    part.request("a test")
    assert finished == [(0, "")]
    for index in (1, 2, 3):
        assert not parts.outbox.take(None).work
        parts.pipeline.on_applied(applied(index))
        part.on_applied(applied(index))
    assert isinstance(parts.outbox.take(None).work[0], SnapshotWork)


def test_a_leader_has_the_replicas_compared() -> None:
    """It does so once per interval, if new entries were applied."""
    parts, proposed = Parts(digest_interval=5.0), list[EntryItem]()
    sender = SnapshotSender(parts.node, count(1), without_terms)
    part = LeaderMaintenance(parts.node, sender, parts.replicated_clock, proposed.append)
    part.tick()
    part.tick()
    assert proposed == [CompareDigests()]
    parts.clock.now += 6.0
    part.on_applied(applied(2, digests=[(2, b"d")]))
    part.tick()
    assert proposed == [CompareDigests()]


def test_a_member_that_differs_from_the_majority_has_diverged() -> None:
    """This node has diverged, so it halts."""
    parts, halted = Parts(), list[LocalFailure]()
    parts.directory.membership.members = MEMBERS
    detector = DivergenceDetector(parts.node, PeerHealthTable(parts.node), halted.append)
    detector.on_applied(applied(9, digests=[Comparison(9, b"wrong")]))
    for peer in (2, 3):
        detector.on_member_status(peer, peer_messages.MemberStatus(0, False, digest_index=9, digest=b"right"))
    assert [failure.cause for failure in halted] == [FailureCause.DIVERGENCE]
    assert detector.has_diverged
    assert detector.agreed_index == 9


def test_a_diverged_node_asks_the_leader_for_a_snapshot() -> None:
    """It waits until the leader's own state is known to be correct."""
    parts = Parts(on_divergence="resync")
    parts.leadership.leader = 2
    parts.node.connected.add(2)
    detector = DivergenceDetector(parts.node, PeerHealthTable(parts.node), lambda _: None)
    sender = SnapshotSender(parts.node, count(1), without_terms)
    resync = Resync(
        parts.node, detector, parts.pipeline, snapshotter(parts, []), sender, parts.proposals.propose_system
    )
    detector.compared_index[2] = 9
    resync.start(9, has_state_to_lose=True)
    resync.tick(may_request=True)
    assert parts.outbox.take(None).messages == {2: [peer_messages.SnapshotRequest(9)]}


def test_a_member_that_comes_back_with_a_shorter_log_is_quarantined() -> None:
    """It had acknowledged entry 8, and its log now ends at 5."""
    parts = Parts()
    parts.directory.membership.members = MEMBERS
    quarantine = Quarantine(parts.node, parts.writer.require_sync)
    quarantine.on_member_status(2, peer_messages.MemberStatus(wall=0, disk_low=False, term=3, log_term=3, log_index=8))
    quarantine.on_peer_connected(hello(2, last_term=3, last_index=5))
    assert "had acknowledged entry 8" in quarantine.reasons[2]
    assert isinstance(parts.outbox.take(None).messages[2][0], peer_messages.LostEntriesNotice)


def test_a_quarantined_member_of_a_member_list_is_replaced_under_its_name():
    """Such a node cannot be started under an id that the operator chooses, as `member replace` needs."""
    parts = Parts()
    parts.directory.membership.members = MEMBERS
    config = Config(members=["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003"])
    quarantine = Quarantine(msgspec.structs.replace(parts.node, config=config), parts.writer.require_sync)
    quarantine.on_member_status(2, peer_messages.MemberStatus(wall=0, disk_low=False, term=3, log_term=3, log_index=8))
    quarantine.on_peer_connected(hello(2, last_term=3, last_index=5))
    assert quarantine.reasons[2].endswith("start a node under the same name with an empty data directory")


def test_a_command_waits_for_its_version() -> None:
    """It is queued when the version becomes active."""
    parts = Parts()
    upgrades = UpgradeCoordinator(parts.node, parts.proposals, 2)
    batch = CommandBatch(session=1, base_sequence=0, acked=0, commands=[b"x"])
    upgrades.propose("a client", requests.Propose(1, batch), min_version=2)
    assert not parts.proposals.queue
    upgrades.on_activated(2)
    assert parts.proposals.queue


def bootstrap(parts: Parts, joined: list[str]) -> ClusterBootstrap:
    """Return the part that creates or joins a cluster."""
    return ClusterBootstrap(
        parts.node,
        parts.rng,
        parts.pipeline,
        parts.writer,
        parts.peers,
        parts.replicated_clock,
        parts.proposals.propose_system,
        on_joined=lambda: joined.append("joined"),
    )


def test_an_initial_leader_waits_for_all_peers() -> None:
    """Then it creates the cluster, with itself as the only voter."""
    parts, joined = Parts(is_initial_leader=True), list[str]()
    part = bootstrap(parts, joined)
    for peer in (2, 3):
        part.tick()
        assert not joined
        part.on_hello(hello(peer))
    part.tick()
    assert not joined, "the date is unknown"
    parts.replicated_clock.on_member_status(3, peer_messages.MemberStatus(wall=parts.clock.utc, disk_low=False))
    part.tick()
    assert joined == ["joined"]
    assert parts.raft.conf_state.voters == [1]


def test_an_empty_node_joins_the_cluster_whose_leader_calls() -> None:
    """Until a leader calls, it ignores all Raft messages."""
    parts, joined = Parts(), list[str]()
    parts.leadership.has_no_cluster = True
    handler = RaftMessageHandler(parts.node, parts.peers, parts.writer, bootstrap(parts, joined))
    parts.peers.on_hello(hello(2, cluster_id=b"c" * 16))
    handler.handle(2, Message(type=MessageType.VOTE_REQUEST, sender=2, to=1, term=7))
    assert (parts.raft.term, joined) == (0, [])
    handler.handle(2, Message(type=MessageType.HEARTBEAT, sender=2, to=1, term=7))
    assert (parts.raft.term, joined) == (7, ["joined"])
    assert parts.directory.identity.identity.cluster_id == b"c" * 16


def test_a_client_fetches_a_snapshot_in_parts() -> None:
    """The first part has the manifest."""
    parts = Parts(snapshot_chunk_bytes=4096)
    write_snapshot(parts, bytes(5000))
    downloads = SnapshotDownloads(parts.node)
    for position in (0, 4096):
        downloads.serve("a client", requests.FetchSnapshot(request_id=1, index=0, position=position))
    replies = [reply for _, reply in parts.outbox.take(None).replies if isinstance(reply, requests.SnapshotPart)]
    assert [(bool(reply.manifest), len(reply.data)) for reply in replies] == [(True, 4096), (False, 904)]


def admin(parts: Parts) -> Admin:
    """Return the part that handles requests of operators."""
    transfer = LeadershipTransfer(parts.node, parts.health, parts.writer, diverged={}, log_receipt=lambda: True)
    leader_requests = LeaderRequests(
        parts.node,
        parts.peers,
        SnapshotSender(parts.node, count(1), without_terms),
        parts.health,
        transfer,
        parts.proposals,
    )
    return Admin(parts.node, iter(range(100)), leader_requests, parts.proposals)


def test_a_follower_forwards_what_only_the_leader_can_do() -> None:
    """The reply has the id of the original request."""
    parts = Parts()
    parts.leadership.leader = 2
    part = admin(parts)
    part.handle_request("an operator", requests.ChangeAddress(request_id=77, node_id=3, address="a:1"))
    (forwarded,) = parts.outbox.take(None).messages[2]
    assert isinstance(forwarded, peer_messages.ForwardedRequest)
    part.forwarded.handle_reply(2, requests.Done(forwarded.request.request_id, 5))
    assert parts.outbox.take(None).replies == [("an operator", requests.Done(77, 5))]


def test_a_leader_refuses_a_change_that_leaves_no_quorum() -> None:
    """Only one of the two remaining voters is connected."""
    parts = Parts()
    parts.leadership.leader, parts.leadership.since = 1, -1000.0
    parts.directory.membership.members = MEMBERS
    change = requests.MemberChange(operation=requests.MemberOperation.REMOVE, node_id=3)
    admin(parts).handle_request("an operator", requests.ChangeMembership(request_id=1, changes=[change]))
    ((_, reply),) = parts.outbox.take(None).replies
    assert isinstance(reply, requests.Failure)
    assert "only [1] of the voters [1, 2] would be connected and working" in reply.text


def test_a_warning_ends_with_its_reason() -> None:
    """It is derived from the current state."""
    config = Config(node_id=1, peers={2: "127.0.0.1:5002"}, data_dir="/node-1")
    directory = DataDirectory(config, vfs=MemoryFileSystem(), storage_id=b"s" * 16)
    replica = Replica(config, directory, idle_connections(), rng=random.Random(1), secret=b"secret", now=0.0, wall=0)
    replica.snapshots.snapshotter.on_failed(SnapshotFailed("the disk is full"))
    assert list(replica.status.warnings.find()) == ["snapshot"]
    replica.snapshots.snapshotter.on_durable(write_snapshot(Parts(), b"x"))
    assert not replica.status.warnings.find()
    replica.close()
