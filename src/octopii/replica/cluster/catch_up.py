"""When a node has caught up with its cluster after a start or a snapshot."""

import math

from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.wire.peer_messages import MemberStatus


class CatchUp:
    """Compares what this node has applied with the end of the leader's log at the time of their first contact.

    The commit index that a follower knows does not suffice: it never exceeds the end of the follower's own log.
    """

    def __init__(self, node: LocalNode, pipeline: ApplyPipeline) -> None:
        self._node = node
        self._pipeline = pipeline
        self._began = node.clock.now
        self._first = pipeline.dispatched_index + 1  # the state begins with the newest snapshot
        self._own_end = node.directory.store.last_index()
        self._leader_end: int | None = None
        self.is_done: bool = False
        self.first_current_index: float = math.inf
        """The applied entry when this process had first caught up and reached the current term; infinite until then."""

    def restart(self) -> None:
        """A snapshot replaces log and state, because this node was far behind."""
        self.is_done, self._leader_end = False, None
        self._began = self._node.clock.now
        self._own_end = 0

    def on_leadership_change(self) -> None:
        """The end of the former leader's log may not count any more."""
        self._leader_end = None

    def on_member_status(self, peer: int, status: MemberStatus) -> None:
        """Note where the leader's log ends. It is 0 if a crash of the leader may lose entries."""
        if not self.is_done and self._leader_end is None and peer == self._node.leadership.leader:
            self._leader_end = status.log_index or self._node.raft.status().committed

    def tick(self) -> None:
        """Note and log what has been reached."""
        if not self.is_done:
            self._compare_with_leader()
        if self.is_done and self.first_current_index == math.inf:
            # A leader that may lose entries does not say where its log ends, so `is_done` can come too early.
            raft, applied = self._node.raft, self._pipeline.applied_index
            if raft.term_at(applied) == raft.term:
                self.first_current_index = applied

    def _compare_with_leader(self) -> None:
        applied, logger = self._pipeline.applied_index, self._node.logger
        took = self._node.clock.now - self._began
        if self._leader_end is None and self._node.leadership.is_leader:
            self._leader_end = self._node.directory.store.last_index()
        if self._first <= self._own_end <= applied:
            text = "has replayed its log, entries %d to %d, in %.1f s"
            logger.info(text, self._first, self._own_end, took)
            self._own_end = 0
        if self._leader_end is not None and applied >= self._leader_end and not self._pipeline.is_restoring:
            self.is_done = True
            logger.info("has caught up with the cluster at entry %d, after %.1f s", applied, took)
