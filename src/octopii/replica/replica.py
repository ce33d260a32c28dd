"""One node without threads, sockets or clocks: Raft, the log, snapshots, sessions and the state machine.

A driver owns one `Replica` and one `Applier`. It reports every event to the replica, then calls `poll` and carries out
the actions that `poll` returns:

    replica.tick(now, wall)                             every `Config.tick_interval`
    replica.clock.now = ...                             before any other event between two ticks
    replica.on_inbound_connected(hello)                 another node has connected to this one
    replica.on_inbound_disconnected(peer, incarnation)  that connection has ended
    replica.on_outbound_connected(hello)                this node has connected to another one
    replica.on_outbound_disconnected(peer)              that connection has ended
    replica.on_outbound_refused(peer, error, address)   the handshake failed
    replica.receive(peer, message)                      a message from a connected node, in the order of arrival
    replica.request(origin, request)                    a request from a client, or from this process
    replica.on_client_disconnected(origin)              the connection of a client has ended
    replica.on_sync_done(ticket)                        the `run` of a sync ticket has returned
    replica.on_work_done(result)                         the apply thread has finished a work item
    replica.joining                                     with a member list: whom to ask, and what they have answered

    actions = replica.poll()                            after each of these events
        send actions.messages and actions.replies
        queue actions.work for the apply thread
        start actions.sync
        poll again at once if actions.more is set
        poll again at the `next_wake` of `append_scheduler`, `subscriptions` and `outbox`, unless an event comes earlier

If the result of a work item is a `CapturedSnapshot`, the driver first writes it with `snapshots.write`, and passes the
result of that to `on_work_done`. It runs a `BackgroundWork` on another thread, in parallel with later work items.

Ordering rules:

1. Persist before acknowledging (Raft paper, figure 2). `poll` writes the entries, term and vote of a Raft `Ready` to
   the log, where they stay in memory until the next sync. Votes and acknowledgements that depend on them are held back
   until that sync has finished.
2. A leader sends entries before it has written them itself (Raft thesis, section 10.2.1), so followers write in
   parallel. `poll` then returns twice: first with the messages, then with the sync.
3. Only one sync runs at a time. Entries that arrive meanwhile form the next batch, with one sync and one message for
   all of them.
4. Committed entries go to the apply thread in log order. A membership change takes effect in the Raft core when its
   entry is dispatched to that thread, not when it has been applied.
5. A snapshot counts only once its manifest is synced. The log is trimmed after that, never before.

An exception from `poll`, `on_sync_done` or `tick` is fatal for this node: `LogPoisoned` after a failed sync,
`CorruptLogError` for corruption in the log. Stop the node and report the exception.
"""

import math
import random
from collections.abc import Iterator
from itertools import count
from typing import Final

from octopii.config import Config
from octopii.errors import OctopiiError, RefusedError, RemovedNode, ShuttingDown, VersionNotActive
from octopii.raft import Message, MessageType, RawNode, Ready, SoftState
from octopii.replica.apply.work import (
    ApplyResult,
    BackgroundResult,
    DigestResult,
    FailureCause,
    LocalFailure,
    ObserveResult,
    QueryResult,
    RestoreResult,
    SnapshotFailed,
    SnapshotManifest,
    SnapshotWritten,
    WakeupResult,
    WatchResult,
    WorkResult,
)
from octopii.replica.calls.conditions import ConditionalProposals
from octopii.replica.calls.leases import LeaseTimers
from octopii.replica.calls.proposals import EntryProposer, ProposalQueue
from octopii.replica.calls.reads import QueryQueue
from octopii.replica.calls.subscriptions import Subscriptions
from octopii.replica.calls.upgrades import ClusterUpgrades, UpgradeCoordinator
from octopii.replica.cluster.admin import Admin, LeaderRequests
from octopii.replica.cluster.admission import AdmissionControl
from octopii.replica.cluster.bootstrap import ClusterBootstrap
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.cluster.divergence import DivergenceDetector, Resync
from octopii.replica.cluster.joining import Joining
from octopii.replica.cluster.leadership import ElectionLogger, LeadershipTransfer
from octopii.replica.cluster.maintenance import LeaderMaintenance
from octopii.replica.cluster.measurements import PeerMeasurementTable
from octopii.replica.cluster.message_handler import RaftMessageHandler
from octopii.replica.cluster.peers import Peers
from octopii.replica.cluster.quarantine import Quarantine
from octopii.replica.cluster.relay import RelayableRequest, RequestRelay
from octopii.replica.cluster.replay import ReplayCheck
from octopii.replica.core.actions import ActionQueue, Actions, Origin, PeerOrigin
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.availability import Availability, Leadership
from octopii.replica.core.deferred_appends import AppendScheduler
from octopii.replica.core.local_node import Connections, LocalClock, LocalNode, raft_config
from octopii.replica.core.node_logger import NodeLogger
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.replica.core.replicated_clock import ReplicatedClock
from octopii.replica.core.writer import ReadyWriter
from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.disk.state_machine_info import command_guard
from octopii.replica.snapshot.downloads import SnapshotDownloads
from octopii.replica.snapshot.retention import Retention
from octopii.replica.snapshot.snapshot_requests import SnapshotRequests
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver, SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.replica.status.exchange import StatusExchange
from octopii.replica.status.readiness import Readiness
from octopii.replica.status.report import StatusReporter
from octopii.replica.status.warnings import Warnings
from octopii.version import TRANSACTIONS_VERSION
from octopii.walrus import SyncTicket
from octopii.wire import peer_messages, requests
from octopii.wire.access import ClientRole, check_role
from octopii.wire.entries import StoreBatch
from octopii.wire.handshake import INCARNATION_BYTES, Hello
from octopii.wire.peers import NodeMessage
from octopii.wire.requests import KeepAlive
from octopii.wire.subscriptions import SubscriptionRequest

_FROM_MEMBERS = (
    peer_messages.ForwardedProposals,
    peer_messages.ForwardedRequest,
    peer_messages.LostEntriesNotice,
    peer_messages.SnapshotRequest,
)
"""Messages that count only from members: they change the cluster, or what this node may do."""


class Replica:
    """One node; the module's docstring describes how to drive it.

    It creates the parts, and passes each event on to those that it concerns. All times are seconds of a monotonic
    clock, except `wall`, which is UTC in nanoseconds.
    """

    def __init__(
        self,
        config: Config,
        directory: DataDirectory,
        connections: Connections,
        *,
        rng: random.Random,
        now: float,
        wall: int,
    ) -> None:
        """Start from what is in the data directory. Closes the directory if this fails."""
        self.config = config
        self.directory = directory
        self.clock: Final = LocalClock(now, 0, config.tick_interval + config.election_timeout / 4)
        self.clock.set_utc(wall)
        self.outbox: Final = ActionQueue()
        self.identity: Final = directory.identity
        self.membership: Final = directory.membership
        self.store: Final = directory.store
        self.snapshots: Final = directory.snapshots
        self.leadership: Final = Leadership(node_id=config.node_id, has_no_cluster=self.identity.is_empty)
        self.availability: Final = Availability(self.leadership, on_refusal=self._refuse_queued)
        logger = NodeLogger(config.node_id, lambda: self.clock.now)
        try:
            self.pipeline: Final = ApplyPipeline(config, self.outbox, directory, logger)
            self.store.conf_state = self.pipeline.start(self.snapshots.newest)
            directory.sync()
            # Numbers for requests to other nodes. They start at a random value, so that a late reply to an earlier
            # process of this node does not match any request of this one.
            numbers, incarnation = count(rng.getrandbits(62)), rng.randbytes(INCARNATION_BYTES)
            self.raft: Final = RawNode(raft_config(config, rng, applied=self.pipeline.dispatched_index), self.store)
            node = LocalNode(
                config, self.clock, self.outbox, self.leadership, self.availability, self.raft, directory, logger,
                connections,
            )  # fmt: skip
            self._create_parts(node, rng, numbers, incarnation)
        except BaseException:
            directory.log.close()
            raise

    def _create_parts(self, node: LocalNode, rng: random.Random, numbers: Iterator[int], incarnation: bytes) -> None:
        self.node = node
        self.statistics = node.statistics
        self.peers = Peers(node, incarnation=incarnation)

        # Commands and queries
        self.append_scheduler = AppendScheduler(self.raft)
        self.writer = ReadyWriter(node, on_snapshot_durable=self._on_snapshot_durable)
        self.health = PeerHealthTable(node)
        self.replicated_clock = ReplicatedClock(node)
        self.measurements = PeerMeasurementTable(node)
        info = node.directory.state_machine
        guard = command_guard(info, lambda: self.upgrades.active_version)
        self.proposals = ProposalQueue(node, numbers, guard=guard)
        proposals = self.proposals
        self.proposer = EntryProposer(node, proposals, self.writer, self.pipeline, self.replicated_clock)
        self.upgrades = UpgradeCoordinator(node, proposals, info.command_version)
        self.cluster_upgrades = ClusterUpgrades(node, proposals)
        self.conditional = ConditionalProposals(node, self.upgrades, self.cluster_upgrades)
        self.queries = QueryQueue(node, self.pipeline, numbers)
        self.subscriptions = Subscriptions(node, self.health, self.pipeline, numbers)

        # The members
        writer, clock, propose = self.writer, self.replicated_clock, self.proposals.propose_system
        self.elections = ElectionLogger(node.config.node_id, node.logger)
        self.divergence = DivergenceDetector(node, on_diverged=self._halt)
        self.transfer = LeadershipTransfer(node, self.health, writer, self.divergence.diverged)
        self.snapshotter = Snapshotter(
            node, self.pipeline, writer, lambda index, error: self.snapshot_requests.on_snapshot(index, error)
        )
        self.snapshot_requests = SnapshotRequests(node, self.pipeline, self.snapshotter, numbers)
        self.snapshot_sender = SnapshotSender(node, numbers)
        self.retention = Retention(node, self.pipeline, self.snapshot_sender)
        self.relay = RequestRelay(node, numbers)
        self.downloads = SnapshotDownloads(node)
        self.leader_maintenance = LeaderMaintenance(node, self.snapshot_sender, clock, propose)
        self.leases = LeaseTimers(node, propose)
        self.resync = Resync(node, self.divergence, self.pipeline, self.snapshotter, self.snapshot_sender, propose)
        self.snapshot_receiver = SnapshotReceiver(node, self.resync.accepts_snapshot, writer.write_manifest)
        self.bootstrap = ClusterBootstrap(
            node, rng, self.pipeline, writer, self.peers, clock, propose, on_joined=lambda: self.exchange.send()
        )
        self.raft_messages = RaftMessageHandler(node, self.peers, writer, self.bootstrap)
        self.quarantine = Quarantine(node, writer.require_sync)
        sender, health = self.snapshot_sender, self.health
        leader_requests = LeaderRequests(node, self.peers, sender, health, self.transfer, self.proposals)
        self.leader_requests = leader_requests
        self.admin = Admin(node, numbers, leader_requests, self.proposals)
        self.admission = AdmissionControl(node, self.peers, leader_requests, propose)
        self.joining = Joining(node, rng, self.peers, self.bootstrap, self.admission)
        self.catch_up = CatchUp(node, self.pipeline)
        self.replay = ReplayCheck(
            node, self.pipeline, writer, health, self.divergence, self.resync, self.catch_up, numbers, halt=self._halt
        )
        if node.config.accept_replay:  # once it is confirmed, so that the next start needs no flag
            self.snapshotter.request("a replay was accepted")

        # Status
        self.exchange = StatusExchange(
            node, self.peers, clock, writer, self.pipeline, self.quarantine, self.divergence, self.upgrades,
            self.cluster_upgrades, self.measurements,
        )  # fmt: skip
        self.warnings = Warnings(
            node, self.peers, clock, writer, self.pipeline, self.snapshotter, self.bootstrap, self.quarantine,
            self.divergence, self.upgrades, self.cluster_upgrades, self.catch_up, self.measurements, sender,
        )  # fmt: skip
        self.readiness = Readiness(node, health, self.pipeline, writer, self.catch_up)
        self.status = StatusReporter(
            node, clock, writer, self.pipeline, self.quarantine, self.divergence, self.resync, self.upgrades,
            self.cluster_upgrades, self.proposals, self.queries, self.catch_up, self.measurements, sender,
            self.subscriptions, self.exchange, self.warnings.find, self.readiness.missing,
        )  # fmt: skip

    # --- connections --------------------------------------------------------------------------------------------------

    def on_inbound_connected(self, hello: Hello) -> None:
        """Another node has connected to this one; `receive` may follow."""
        forgotten = self.peers.on_hello(hello)
        if forgotten:
            self.health.forget(forgotten)
            self.replicated_clock.forget(forgotten)
            self.measurements.forget(forgotten)
            self.upgrades.on_peer_disconnected(forgotten)
            self.cluster_upgrades.on_peer_disconnected(forgotten)
        self.bootstrap.on_hello(hello)
        if self.leadership.is_leader:
            self.bootstrap.record_peer(hello)

    def on_inbound_disconnected(self, peer: int, incarnation: bytes) -> None:
        """The connection that a peer's process had opened has ended; no more messages of that process follow."""
        self.peers.on_inbound_disconnected(peer, incarnation)

    def on_outbound_connected(self, hello: Hello) -> None:
        """This node has connected to another one, which admitted it."""
        peer = hello.node_id
        reached_majority = self.health.reaches_majority
        self.peers.on_outbound_connected(peer)
        self.measurements.on_connection_change(peer)
        if not reached_majority and self.health.reaches_majority:
            self.raft.report_quorum_connected()
        self.exchange.next_message = self.clock.now  # the peer needs it, for example to create a cluster
        if self.pipeline.applied_index:
            self.exchange.send()  # before the peer gets entries, it has to know which code has applied them
        self.quarantine.on_peer_connected(hello)
        self.on_inbound_connected(hello)
        self.snapshot_sender.on_peer_connected(peer)
        if not hello.cluster_id:
            self.raft_messages.on_empty_peer(peer)

    def on_outbound_disconnected(self, peer: int) -> None:
        """The connection to a node has ended; messages in flight may be lost."""
        self.peers.on_outbound_disconnected(peer)
        self.measurements.on_connection_change(peer)
        self.bootstrap.on_peer_disconnected(peer)
        self.upgrades.on_peer_disconnected(peer)
        self.cluster_upgrades.on_peer_disconnected(peer)
        self.raft.report_unreachable(peer)
        if peer == self.leadership.leader:
            self.proposals.on_leader_disconnected()
            self.admin.fail_forwarded()

    def on_outbound_refused(self, peer: int, error: RefusedError, address: str) -> None:
        """A handshake failed: `peer`, dialed at `address`, refused this node, or this node refused it."""
        self.bootstrap.on_refused(peer, error, address)

    # --- time ---------------------------------------------------------------------------------------------------------

    def tick(self, now: float, wall: int) -> None:
        """Advance the time: elections, heartbeats, retries, schedules, timeouts."""
        if now >= self.exchange.next_message:  # several times a second
            self.directory.check_place()
        self.clock.tick(now, wall)
        availability = self.availability
        if availability.exclusion is None or availability.was_removed:
            self.raft.tick(now, campaigns=not availability.was_removed)
        if availability.exclusion is None:
            self.bootstrap.tick()
        if self.config.members:
            self.joining.tick()
        if self.writer.is_disk_full:
            self.writer.write_pending()
        self.peers.tick()
        self.replicated_clock.tick()
        self.membership.tick()
        self.proposals.tick()
        self.queries.tick()
        if self.subscriptions.by_client:
            self.subscriptions.tick()
        self.snapshot_sender.tick()
        if self.snapshot_requests.waiting:
            self.snapshot_requests.tick()
        self.downloads.tick()
        if self.relay.pending:
            self.relay.tick()
        self.admin.tick()
        self.upgrades.tick()
        if not self.cluster_upgrades.is_idle:
            self.cluster_upgrades.tick()
        self.resync.tick()
        if self.divergence.suspects.unread:
            self.divergence.read_suspects()
        self.leader_requests.tick()
        self.catch_up.tick()
        if self.replay.is_active:
            self.replay.tick()
        if now >= self.exchange.next_message:
            self.exchange.send()
            self.warnings.log_changes()
            if not self.leadership.is_leader:
                self._maybe_forget_leader()
        self.statistics.tick()
        has_become_low = self.directory.disk_space.check()
        if self.directory.disk_space.is_low and self.snapshotter.can_begin:
            self.retention.release()
        if has_become_low:
            self.snapshotter.request("the disk is nearly full")  # so that the log before it can be trimmed
        if self.leadership.is_leader:
            self.transfer.tick()
            self.leases.tick()
            if availability.failure is None:
                self.leader_maintenance.tick()
                if self.config.members:
                    self.admission.tick()
                if self.pipeline.store_usage.wakeup < math.inf:
                    self.leader_maintenance.wake_jobs(self.pipeline.store_usage.wakeup)
                if self.divergence.has_news:
                    self.divergence.maybe_propose(self.proposals.propose_system)
        self.snapshotter.tick()
        if availability.failure is not None:
            availability.check_cluster(all_halted=self.health.all_halted, reaches_majority=self.health.reaches_majority)

    def _maybe_forget_leader(self) -> None:
        """As learner, give up a silent leader when a voter would. Calls are then refused, and the status is true."""
        if not self.raft.is_voter and self.raft.seconds_since_leader > 2 * self.config.election_timeout:
            self.raft.forget_leader()

    # --- messages and requests ----------------------------------------------------------------------------------------

    def receive(self, peer: int, message: NodeMessage) -> None:
        """Handle a message from another node. The handshake has verified the sender.

        Raises `MalformedMessage` for a message that no correct node sends. The sender has to be disconnected.
        """
        self.peers.processes.heard(peer, self.clock.now)
        if isinstance(message, Message):
            self.raft_messages.handle(peer, message)
        elif isinstance(message, peer_messages.MemberStatus):
            self._on_member_status(peer, message)
        elif isinstance(message, _FROM_MEMBERS) and not self._is_member(peer):
            return
        elif isinstance(message, peer_messages.ForwardedProposals):
            self.append_scheduler.on_forwarded_calls(peer, self.clock.now)
            self.proposals.handle_forwarded(peer, message)
        elif isinstance(message, peer_messages.ForwardRefused):
            self.proposals.handle_forward_refused(peer, message)
        elif isinstance(message, peer_messages.ForwardedRequest):
            self.request(PeerOrigin(peer), message.request)
        elif isinstance(message, peer_messages.ForwardedReply):
            self.admin.handle_forwarded_reply(peer, message)
            self.relay.handle_reply(peer, message.reply)
        elif isinstance(message, peer_messages.LostEntriesNotice):
            self.raft_messages.check_terms(peer, message.term, message.log_term)
            self.quarantine.handle_acknowledged(peer, message)
        elif isinstance(message, peer_messages.SnapshotRequest):
            if self.leadership.is_leader and self.availability.failure is None:
                self.resync.handle_request(peer, message)
        elif self.availability.exclusion is not None:
            return  # no snapshots for, or of, a node that takes no part in the cluster
        elif isinstance(message, peer_messages.SnapshotOffer):
            self.raft_messages.check_terms(peer, message.term)
            joins = not self.leadership.has_no_cluster or self.bootstrap.join(peer, MessageType.SNAPSHOT)
            if joins and self.raft.accepts_leader(peer):
                self.snapshot_receiver.handle_offer(peer, message)
        elif isinstance(message, peer_messages.SnapshotChunk):
            self.snapshot_receiver.handle_chunk(peer, message)
        else:
            self.snapshot_sender.handle(peer, message)

    def _is_member(self, peer: int) -> bool:
        """Whether a node belongs to the cluster, as far as this node knows. The leader may have been added just now."""
        return peer in self.raft.peers() or peer in self.membership.members.by_id or peer == self.leadership.leader

    def _on_member_status(self, peer: int, status: peer_messages.MemberStatus) -> None:
        if peer not in self.peers.hellos:
            return  # this peer was forgotten because there were too many unknown ones
        self.health.update(peer, status)
        self.exchange.on_member_status(peer, status)
        self.catch_up.on_member_status(peer, status)
        self.readiness.on_member_status(peer, status)
        if status.program.since or status.program != self.node.programs[self.config.node_id]:
            self.replay.on_member_status(status)
            if self.leadership.is_leader:
                self.leader_maintenance.on_member_status()
        self.replicated_clock.on_member_status(peer, status)
        self.measurements.on_status(peer, status)
        if status.moved:
            self.peers.on_moved(status.moved)
        self.bootstrap.on_cluster_id(peer, status.cluster_id)
        self.quarantine.on_member_status(peer, status)
        self.upgrades.on_peer_version(peer, status.command_version)
        self.cluster_upgrades.on_member_status(peer, status)
        self.divergence.on_peer_digest(peer, status.digest_index, status.digest, status.writes, status.hashes)
        if not status.cluster_id:
            self.raft_messages.on_empty_peer(peer)

    def request(
        self,
        origin: Origin,
        request: requests.Request,
        principal: str = "",
        role: ClientRole = ClientRole.ADMIN,
    ) -> None:
        """Handle a request from a client, from this process, or forwarded by another node.

        `principal` is who the client is, and `role` what it may do. Each principal has its share of `max_sessions`.
        """
        if role is not ClientRole.ADMIN:
            denied = check_role(request, role, principal)
            if denied is not None:
                self.outbox.reply(origin, self.leadership.failure(denied, request.request_id))
                return
        if isinstance(request, requests.Propose):
            self.proposals.propose(origin, request)
        elif isinstance(request, requests.Query):
            self.queries.query(origin, request)
        elif isinstance(request, requests.ProposeMinVersion):
            batch = requests.Propose(request.request_id, request.batch)
            upgrades = self.cluster_upgrades if isinstance(request.batch, StoreBatch) else self.upgrades
            upgrades.propose(origin, batch, min_version=request.min_version)
        elif isinstance(request, requests.ProposeConditional):
            self.conditional.propose(origin, request, principal)
        elif isinstance(request, requests.OpenSessionRequest):
            self.proposals.open_session(origin, request, principal)
        elif isinstance(request, requests.CloseSessionRequest):
            self.proposals.end_session(origin, request, principal)
        elif isinstance(request, requests.ReadIndex):
            self.queries.read_index(origin, request)
        elif isinstance(request, RelayableRequest) and request.member not in (0, self.config.node_id):
            self.relay.relay(origin, request)
        elif isinstance(request, requests.StatusRequest):
            self.status.reply(origin, request)
        elif isinstance(request, requests.ForceSnapshot):
            self.snapshot_requests.handle_request(origin, request)
        elif isinstance(request, requests.FetchSnapshot):
            self.downloads.serve(origin, request)
        elif isinstance(request, SubscriptionRequest):
            self.subscriptions.handle_request(origin, request)
        elif isinstance(request, KeepAlive):
            (self.leases.keep_alive if self.leadership.is_leader else self.admin.forward)(origin, request)
        elif isinstance(request, requests.PauseRequest) and self.cluster_upgrades.active_version < TRANSACTIONS_VERSION:
            text = "commands can only be paused once all members run Octopii 1.1 or newer; upgrade them first"
            error = VersionNotActive(text, needed=TRANSACTIONS_VERSION, active=self.cluster_upgrades.active_version)
            refusal = error if self.catch_up.is_done else self.leadership.no_leader()
            self.outbox.reply(origin, self.leadership.failure(refusal, request.request_id))
        else:
            self.admin.handle_request(origin, request)

    def on_client_disconnected(self, origin: Origin) -> None:
        """The connection of a client has ended. Its calls in progress may still be applied."""
        self.subscriptions.on_client_disconnected(origin)

    # --- the apply thread and the disk --------------------------------------------------------------------------------

    def on_work_done(self, result: WorkResult) -> None:
        """Handle the result of a work item of the apply thread."""
        if isinstance(result, ApplyResult):
            self._on_applied(result)
        elif isinstance(result, QueryResult):
            self.pipeline.log_errors(result.errors)
            self.queries.on_result(result)
        elif isinstance(result, ObserveResult):
            self.pipeline.log_errors(result.errors)
            self.subscriptions.on_result(result)
        elif isinstance(result, WatchResult):
            self.subscriptions.on_history(result)
        elif isinstance(result, WakeupResult):
            self.pipeline.log_errors(result.errors)
            self.leader_maintenance.on_wakeup(result)
        elif isinstance(result, DigestResult):
            self.replay.on_digests(result)
        elif isinstance(result, RestoreResult):
            self._on_restored(result)
        elif isinstance(result, SnapshotWritten):
            self.snapshotter.on_written(result.manifest)
        elif isinstance(result, SnapshotFailed):
            self.snapshotter.on_failed(result)
        elif isinstance(result, BackgroundResult):
            self.pipeline.log_errors(result.errors)
            self.queries.background.on_result(result)

    def _on_applied(self, result: ApplyResult) -> None:
        self.statistics.on_applied(result.index, result.commands, self.clock.now)
        is_first = not self.pipeline.applied_index
        self.pipeline.on_applied(result)
        self.replicated_clock.continue_from(result.time)
        self.proposals.on_applied(result)
        if result.active_version > self.upgrades.active_version:
            self.upgrades.on_activated(result.active_version)
        if not self.cluster_upgrades.is_complete:
            self.cluster_upgrades.on_applied(result)
        self.replay.on_applied(result)
        self.divergence.on_applied(result)
        self.leader_maintenance.on_applied(result)
        if result.lease_changes:
            self.leases.on_applied(result.lease_changes)
        if result.members is not None and self.membership.on_applied(result.index, result.conf_state, result.members):
            self._on_members_change(result.index)
        if result.has_pause_entry:
            self.proposals.is_paused = result.paused_at > 0
            self.admin.on_pause(result.paused_at)
            if result.paused_at:
                self.snapshotter.request("commands are paused")
        self.raft.on_applied(result.index)
        if self.subscriptions.by_client:
            self.subscriptions.on_applied(result)
        if result.failure is not None:
            self._halt(result.failure)
        else:
            self.snapshotter.on_applied(result)
            if is_first:  # from now on the leader may count this member as working
                self.exchange.send()

    def _on_restored(self, result: RestoreResult) -> None:
        manifest = result.manifest
        self.pipeline.on_restored(result)
        if result.failure is not None:
            self._halt(result.failure)
            return
        if self.availability.unconfirmed is None:
            self.directory.remember_state_machine()
        self.replicated_clock.continue_from(manifest.time)
        self.upgrades.on_activated(manifest.active_version)
        self.cluster_upgrades.on_restored(result)
        self.leases.on_restored(result.leases)
        self.replay.on_restored(manifest.index)
        self.proposals.is_paused = result.paused_at > 0
        if self.resync.on_restored(manifest):
            self.availability.resume()
        if result.compared is not None:
            self.divergence.on_compared(result.compared)
        self.raft.on_applied(manifest.index)
        if self.subscriptions.by_client:
            self.subscriptions.on_restored(result)

    def on_sync_done(self, ticket: SyncTicket) -> None:
        """A sync has finished: everything written before it started is on disk. Raises what the sync raised."""
        self.writer.on_sync_done(ticket)

    def _on_snapshot_durable(self, manifest: SnapshotManifest) -> None:
        """A snapshot's manifest is on disk: trim the log and the snapshots before it, except for the history."""
        self.raft.send_deferred(self.raft.deferred_appends)  # or a spare member may need the snapshot
        snapshotter = self.snapshotter
        self.retention.on_durable(manifest, is_own=manifest is snapshotter.written, is_routine=snapshotter.is_routine)
        received = self.snapshot_receiver.on_manifest_durable(manifest)
        if received is not None:
            self.resync.on_snapshot_received(received)
        self.snapshotter.on_durable(manifest)

    # --- actions ------------------------------------------------------------------------------------------------------

    def poll(self) -> Actions:
        """Do everything that can be done now, and return what the driver has to do."""
        proposals, queries, raft, writer, outbox = self.proposals, self.queries, self.raft, self.writer, self.outbox
        if proposals.queue or self.proposer.packed:
            if self.leadership.is_leader:
                if self.cluster_upgrades.is_complete or self.cluster_upgrades.prepare_entry():
                    self.proposer.run()
            elif self.leadership.leader:
                proposals.forward()
        if queries.waiting:
            queries.start_round()
        if self.subscriptions.has_new and self.leadership.leader:
            self.subscriptions.request_read_index()
        ticket, persisted = None, None
        while persisted != writer.persisted_count:  # writes that need no sync count at once, and may commit entries
            if raft.deferred_appends or self.append_scheduler.next_wake is not None:
                self.append_scheduler.send_due(self.clock.now)
            while raft.has_ready():
                self._handle_ready(raft.ready())
            if writer.unwritten and not writer.is_disk_full:
                if outbox.has_messages:
                    return outbox.take(ticket, more=True)  # followers write in parallel with the leader
                writer.write_pending()
            persisted = writer.persisted_count
            if writer.running_sync is None:
                ticket = writer.begin_sync()
        if queries.confirmed:
            queries.on_dispatched(self.pipeline.dispatched_index)
        if self.subscriptions.by_client:
            self.subscriptions.run_due()
        if self.snapshot_requests.waiting:
            self.snapshot_requests.maybe_take_snapshot()
        if self.leases.waiting:
            self.leases.answer_confirmed()
        if outbox.next_wake is not None and (
            outbox.next_wake <= self.clock.now or (outbox.is_group_complete and writer.running_sync is None)
        ):
            outbox.release_entries()
        return outbox.take(ticket)

    def _handle_ready(self, ready: Ready) -> None:
        """Write the part of a Ready that belongs on disk, and pass on the rest."""
        if ready.soft_state is not None:
            self._on_leadership_change(ready.soft_state)
        self.writer.add(ready)
        if ready.snapshot is not None:
            self.writer.write_pending()
            self.proposals.fail_in_flight("a snapshot replaced the log entries while the call was in flight")
            index = ready.snapshot.metadata.index
            self.pipeline.install(self.snapshot_receiver.take_installed(index))
            self.statistics.snapshots.installed += 1
            self.catch_up.restart()
            self._on_members_change(index)
        for message in ready.messages:
            if message.snapshot is None:
                self.outbox.send(message.to, message)
            elif self.divergence.has_diverged:
                self.raft.report_snapshot(message.to, False)  # no other node may receive a state that has diverged
            else:
                self.snapshot_sender.start(message.to, term=message.term)
        if ready.committed_entries:
            now = self.clock.now
            self.statistics.on_committed(ready.committed_entries[-1].index, now)
            is_leader = self.leadership.is_leader
            if is_leader:
                self.append_scheduler.on_committed(now)
            is_awaited = is_leader or self.subscriptions.by_client or any(self.proposals.pending)
            for change in self.pipeline.dispatch(ready.committed_entries, may_defer=not is_awaited, now=now):
                self.raft.apply_membership(change)
        for read in ready.read_states:
            if read.context in self.subscriptions.pending_reads:
                self.subscriptions.on_read_index(read.context, read.index)
            elif read.context == self.replay.context:
                self.replay.on_read_index(read.index)
            elif read.context in self.snapshot_requests.waiting:
                self.snapshot_requests.on_read_index(read.context, read.index)
            else:
                self.queries.on_read_index(read.context, read.index)

    # --- changes of state ---------------------------------------------------------------------------------------------

    def _on_leadership_change(self, state: SoftState) -> None:
        self.statistics.on_soft_state(state)
        self.elections.observe(state, silent_seconds=self.raft.seconds_since_leader, is_voter=self.raft.is_voter)
        leadership, old, term = self.leadership, self.leadership.leader, self.raft.term
        if state.leader == old and term == leadership.term:
            return
        was_leader = leadership.is_leader
        leadership.leader, leadership.term, leadership.since = state.leader, term, self.clock.now
        leadership.leader_address = self.peers.address(state.leader)
        leadership.settings = self.peers.other_settings(state.leader)
        if old:
            self.proposals.fail_in_flight(f"leadership changed while the call was in flight (term {term})")
        if was_leader and not leadership.is_leader:
            self.proposer.on_leadership_lost()
            self.statistics.on_leadership_lost()
            self.snapshot_sender.stop_all()
        self.catch_up.on_leadership_change()
        self.queries.on_leadership_change()
        self.admin.on_leadership_change()
        self.transfer.on_leadership_change()
        self.upgrades.on_leadership_change()
        self.cluster_upgrades.on_leadership_change()
        self.divergence.on_leadership_change()
        self.leader_maintenance.on_leadership_change()
        self.leases.on_leadership_change()
        self.bootstrap.on_leadership_change()
        self.admission.on_leadership_change()

    def _on_members_change(self, index: int) -> None:
        """The members or addresses as of entry `index` have taken effect on this node."""
        self.leadership.leader_address = self.peers.address(self.leadership.leader)
        self.peers.on_members_change()
        self.admin.on_members_change(index)
        self.quarantine.on_members_change()
        self.divergence.on_members_change()
        if self.config.node_id in self.membership.members.removed:
            text = f"node {self.config.node_id} was removed from the cluster by entry {index} or earlier"
            self.availability.exclude(RemovedNode(text))

    def _halt(self, failure: LocalFailure) -> None:
        """Stop applying because of an error that is local to this replica. It keeps its log and its vote."""
        if self.availability.failure is not None:
            return
        self.availability.halt(failure)
        self.proposals.fail_in_flight(self.availability.halt_text)
        self.exchange.send()  # before the transfer, or the others might transfer leadership back
        self.transfer.transfer("it has stopped applying")
        is_new = self.replay.has_never_served
        if failure.cause is FailureCause.DIVERGENCE or (failure.cause is FailureCause.COMMAND and is_new):
            self.replay.on_diverged(failure)
            self.resync.start(failure, has_never_served=is_new)

    def _refuse_queued(self, error: OctopiiError) -> None:
        """Calls are refused from now on, also those that are queued: they are in no log."""
        self.proposals.fail_queued(error)
        self.upgrades.fail_waiting(error)
        self.cluster_upgrades.fail_waiting(error)

    def close(self) -> None:
        """Refuse all calls, and close the data directory. All work items and syncs must have finished."""
        error = ShuttingDown(f"node {self.config.node_id} is shutting down")
        self.availability.shut_down(error)
        self.proposals.fail_in_flight(f"node {self.config.node_id} stopped while the call was in flight")
        self.queries.close(error)
        self.snapshot_sender.stop_all()
        self.snapshot_receiver.close()
        self.downloads.close()
        self.pipeline.close()
        self.directory.log.close()
