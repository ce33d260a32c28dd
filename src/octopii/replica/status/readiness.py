"""Whether a load balancer should send calls to this node.

A node is ready if it would accept a call now, and answer it without waiting for an election or for its own progress.
A node whose commands are paused for a deploy is ready: it serves queries and keys, and a rolling restart waits for it.
So is a node whose cluster refuses writes for lack of room: no other node would do better, and deletes need a way in.
So is a node in a snapshot that all voters take at the same time, until calls would time out.
"""

from octopii.replica.apply.work import SnapshotWork
from octopii.replica.calls.shortage import Shortage
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.availability import describe_slowness
from octopii.replica.core.local_node import LocalNode
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.replica.core.writer import ReadyWriter
from octopii.replica.deploy.group import DeployGroup
from octopii.replica.status.warnings import stall_warning
from octopii.wire.peer_messages import MemberReadiness, MemberStatus, Resource

MAX_LAG_ELECTIONS = 4
"""Election timeouts by which a ready node may apply entries later than its leader. A burst of writes takes less."""


class Readiness:
    """Reads the parts of a replica; changes none of them."""

    def __init__(
        self,
        node: LocalNode,
        health: PeerHealthTable,
        pipeline: ApplyPipeline,
        writer: ReadyWriter,
        catch_up: CatchUp,
        deploy: DeployGroup,
        shortage: Shortage,
    ) -> None:
        self._node = node
        self._health = health
        self._pipeline = pipeline
        self._writer = writer
        self._catch_up = catch_up
        self._deploy = deploy
        self._shortage = shortage
        self._goal = 0  # an entry that the leader had applied
        self._goal_at = node.clock.now
        self._lags = False

    def on_member_status(self, peer: int, status: MemberStatus) -> None:
        """Measure how long this node takes to apply what the leader has applied, for example after a partition."""
        node, applied = self._node, self._pipeline.applied_index
        if peer != node.leadership.leader:
            return
        is_late = node.clock.now - self._goal_at > MAX_LAG_ELECTIONS * node.config.election_timeout
        if applied >= self._goal:
            self._lags = is_late and applied < status.applied_index
            self._goal, self._goal_at = status.applied_index, node.clock.now
        elif is_late:
            self._lags = True

    def missing(self, halt_reason: str = "") -> list[str]:
        """Why the node is not ready; empty if it is. `halt_reason` replaces the reason for a halt."""
        availability, disk = self._node.availability, self._node.directory.disk_space
        failure, missing = availability.failure, []
        shares_snapshot = self._shares_snapshot
        if availability.is_stopping:
            missing.append("it is shutting down")
        if availability.exclusion is not None:
            missing.append(f"the cluster refuses it: {availability.exclusion}")
        if failure is not None:
            missing.append(
                f"it has stopped applying commands at entry {failure.index}: {halt_reason or failure.reason}"
            )
        else:
            missing.append(self._missing_leader() or self._missing_progress(lags=self._lags and not shares_snapshot))
        if availability.stall is not None and not shares_snapshot:
            missing.append(stall_warning(self._node))
        elif availability.is_sick:
            missing.append(describe_slowness(availability.diagnosis))
        takes_deletes = self._shortage.disk_error is not None and not disk.is_critical
        if (disk.is_low and not takes_deletes) or self._writer.is_disk_full:
            missing.append(f"its disk is nearly full: {disk.free_bytes:,} bytes free")
        return [reason for reason in missing if reason]

    @property
    def own(self) -> MemberReadiness:
        """What this node tells the other members."""
        if not self.missing():
            return MemberReadiness.READY
        node = self._node
        is_applying = node.availability.failure is None and node.availability.standby is None
        has_leader = node.leadership.is_leader or node.leadership.leader in node.connected  # or waiting would not help
        if is_applying and has_leader and self._is_behind(lags=self._lags):
            return MemberReadiness.CATCHING_UP
        return MemberReadiness.NOT_READY

    @property
    def _shares_snapshot(self) -> bool:
        """Whether calls wait for a long snapshot, but not too long yet, and would wait at each other voter too."""
        stall = self._node.availability.stall
        if stall is None or not isinstance(self._pipeline.running, SnapshotWork):
            return False
        # Voters begin at different times. An early one may be unready for a while, but the last one stays ready.
        is_shared = self._health.shortest_wait(Resource.STATE_MACHINE) > stall.seconds / 2
        return is_shared and stall.seconds < self._node.config.call_timeout

    @property
    def has_started(self) -> bool:
        """Whether a service manager may go on. Slowness or a low disk may last, and must not block it for ever."""
        availability = self._node.availability
        if availability.failure is not None or availability.exclusion is not None:
            return False
        return not (self._missing_leader() or self._missing_progress(lags=False))

    def _missing_leader(self) -> str:
        node, leader = self._node, self._node.leadership.leader
        if not leader and node.leadership.waits_for:
            return f"it is not a member of a cluster: {node.leadership.waits_for}"
        if not leader:
            return "it does not belong to a cluster yet" if node.leadership.has_no_cluster else "it knows no leader"
        members = node.directory.membership.members
        if members.pending_voters or not members.by_id:
            return "its cluster is being created" if members.by_id else "it is joining its cluster"
        # A rolling restart must not count on a new node while the previous voters need a majority without it.
        conf = node.raft.conf_state
        if node.config.members and node.config.node_id not in (conf.voters_outgoing or conf.voters):
            return "it is not a voter yet"
        if node.leadership.is_leader:
            return "" if self._health.reaches_majority else "it leads, but cannot reach a majority of the voters"
        if leader not in node.connected:
            return f"it cannot reach its leader, node {leader}"
        if node.raft.seconds_since_leader > node.config.election_timeout:  # a learner never forgets its leader
            return f"it gets no messages from its leader, node {leader}"
        return ""

    def _missing_progress(self, *, lags: bool) -> str:
        if self._node.availability.standby is not None:
            return str(self._deploy.progress.missing(self._deploy.reports) or "")
        if self._node.agreement.contradiction is not None:
            return "its state differs from the acknowledged results"
        if self._node.availability.unconfirmed is not None:
            return "its code has changed, and its state is not confirmed yet"
        if self._deploy.naming.is_awaited and self._catch_up.is_done:
            return "its cluster has not named its program yet"
        if self._is_behind(lags=lags):
            return f"it has not caught up with the leader; it has applied entry {self._pipeline.applied_index}"
        return ""

    def _is_behind(self, *, lags: bool) -> bool:
        return not self._catch_up.is_done or (lags and not self._node.leadership.is_leader)
