"""The status that members send each other several times a second."""

import msgspec

from octopii.replica.apply.write_digests import Comparison
from octopii.replica.calls.group import CallGroup
from octopii.replica.cluster.group import ClusterGroup
from octopii.replica.core.group import Core
from octopii.replica.core.local_node import LocalNode
from octopii.replica.deploy.group import DeployGroup
from octopii.replica.health.monitor import HealthMonitor
from octopii.replica.integrity.group import IntegrityGroup
from octopii.replica.status.readiness import Readiness
from octopii.wire.entries import ReplicatedTime
from octopii.wire.peer_messages import MemberStatus

STATUSES_PER_ELECTION = 4
"""Status messages that a member sends per election timeout."""


class StatusExchange(msgspec.Struct):
    """Sends the status of this node."""

    node: LocalNode
    core: Core
    calls: CallGroup
    cluster: ClusterGroup
    integrity: IntegrityGroup
    deploy: DeployGroup
    health: HealthMonitor
    readiness: Readiness
    next_message: float = 0.0
    log_ends: dict[int, int] = {}
    """The last log entry of each other member, as it has last reported it."""

    def send(self) -> None:
        """Send this node's status to all connected peers."""
        self.cluster.quarantine.check_own_log()
        self.cluster.measurements.read_queues()
        histories = self.cluster.histories
        histories.refresh()
        self.next_message = self.node.clock.now + self.node.config.election_timeout / STATUSES_PER_ELECTION
        status = self.member_status()
        for peer in sorted(self.node.connected):
            addressed = histories.address_status(peer, status) if peer in histories.apart else status
            self.node.outbox.send(peer, self.cluster.measurements.address_status(peer, addressed))

    def on_member_status(self, peer: int, status: MemberStatus) -> None:
        """Note where the log of a member ends, in case Raft does not know. It is 0 if a crash may lose entries."""
        if status.log_index:
            self.log_ends[peer] = status.log_index

    def member_status(self) -> MemberStatus:
        """The status for the other members."""
        identity, failure = self.node.directory.identity.identity, self.node.availability.failure
        log_term, log_index = self.cluster.quarantine.own_log_end()
        compared = (
            self.integrity.divergence.newest if self.node.availability.unconfirmed is None else Comparison(0, b"")
        )
        # A member that has joined with a snapshot may not see the conflict, and would continue from a foreign time.
        time = ReplicatedTime() if self.node.availability.has_other_history else self.core.replicated_clock.read()
        return MemberStatus(
            self.node.clock.utc,
            is_disk_low := self.node.directory.disk_space.is_low,
            identity.cluster_id,
            term=self.node.raft.term,
            log_term=log_term,
            log_index=log_index,
            lost_term=identity.lost.log_term if identity.lost is not None else 0,
            lost_index=identity.lost.log_index if identity.lost is not None else 0,
            command_version=self.calls.upgrades.own_version,
            digest_index=compared.index,
            digest=compared.digest,
            halted_at=failure.index if failure is not None else 0,
            time=time,
            sync_ns=int(self.core.writer.longest_sync_seconds * 1e9),
            cluster_version=self.calls.cluster_upgrades.own_version,
            moved=self.cluster.peers.moved(),
            applied_index=self.core.pipeline.applied_index,
            transactional=self.calls.cluster_upgrades.declared_hash,
            writes=compared.writes,
            hashes=compared.hashes,
            program=self.node.programs[self.node.config.node_id],
            deploy=self.deploy.report,
            short_of_memory=self.calls.shortage.reported[0],
            short_of_disk=self.calls.shortage.reported[1],
            disk_full=is_disk_low and (self.node.directory.disk_space.is_critical or self.core.writer.is_disk_full),
            hash_seed=self.node.hash_seeds.get(self.node.config.node_id, 0),
            committed=self.cluster.histories.point,
            result_checks=self.calls.result_checks.own,
            awaited_index=self.node.agreement.awaited_index if self.node.availability.refusal is None else 0,
            given_up_index=self.integrity.contradictions.given_up_index if failure is None else 0,
            waits_ms=self.health.reported,
            diagnosis=self.node.availability.diagnosis,
            readiness=self.readiness.own,
            progress_index=self.core.pipeline.progress_index,
        )
