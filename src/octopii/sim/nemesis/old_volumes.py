"""Volumes that are put back from disk snapshots, and the member that has the writes which they lack.

The lost writes happen in a world of their own, on copies of the disks, and one member gets its disk from there. For the
others, that is the same as a return to a snapshot, but the history that the run checks has no gap.
"""

import random
from typing import cast

from octopii.replica.apply.work import RestoreWork, Work
from octopii.replica.cluster.histories import SAVE_SECONDS
from octopii.sim.checks.invariants import Checker, Violation
from octopii.sim.filesystem import MemoryFileSystem
from octopii.sim.nemesis.cluster import MAX_VOTERS, REQUEST_TIMEOUT, Cluster, OperatorTask
from octopii.sim.nemesis.lost_archive import RULE, LostArchive
from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import Observer, SimulatedNode, World
from octopii.wire.handshake import CommitPoint
from octopii.wire.requests import CompactRequest, Failure, OpenSessionRequest, ReadIndex, Reply, TransferLeader

NOTICE_TIMEOUT = 10.0
"""Seconds of the quiet phase after which the member must have stopped: enough for a few elections."""

_TRIMMED_ENTRIES = 20
"""Entries by which the cluster overtakes the lost ones. With most settings, a snapshot then covers their indexes."""

_LOOK_SECONDS = 0.05
_PROBE = "reader of another history"


class LostHistory(Observer):
    """Checks a member with another history: it keeps its committed entries, and confirms no read."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._index = self._term = 0

    def on_start(self, node: SimulatedNode) -> None:
        """Note the entry that the node has to keep."""
        point = node.replica.cluster.histories.point
        self._index, self._term = point.index, point.term

    def on_stop(self, node: SimulatedNode) -> None:
        """Tell the operator."""
        self._cluster.on_stop(node)

    def admits(self, origin: object) -> bool:
        """Keep the workload away. Until the node has met a leader, its stale reads show the lost writes."""
        return origin == _PROBE

    def on_step(self, node: SimulatedNode) -> None:
        """Check the log."""
        if node.replica.raft.term_at(self._index) not in (0, self._term) or node.replica.raft.last_index < self._index:
            raise Violation(RULE, f"node {node.id} has overwritten its committed entry {self._index}", node=node.id)

    def on_job(self, node: SimulatedNode, job: Work) -> None:
        """Check that no snapshot of the cluster replaces the state."""
        if isinstance(job, RestoreWork) and node.replica.statistics.snapshots.installed:
            raise Violation(RULE, f"node {node.id} has replaced its state with a snapshot", node=node.id)

    def on_reply(self, node: SimulatedNode, reply: Reply) -> None:
        """Check that a linearizable read fails."""
        if not isinstance(reply, Failure):
            raise Violation(RULE, f"node {node.id} has confirmed a read", node=node.id)


def put_back_volumes(cluster: Cluster, node: SimulatedNode, rng: random.Random) -> OperatorTask:
    """Let `node` return with lost writes once the others have committed new ones. Then the operator replaces it.

    The archive has the lost writes too, and cannot be reached until then.
    """
    checker = cluster.world.observer
    assert isinstance(checker, Checker)
    others = [each for each in cluster.nodes.values() if each is not node]
    term = max(each.replica.raft.term for each in cluster.nodes.values())
    cluster.held_back = node
    for each in (node, *others):
        each.crash()
    archive = LostArchive()
    lost_writes, lost_end = _disk_with_lost_writes(cluster, node, archive, rng)
    archive.freeze()
    for each in others:
        archive.attach(each)

    def has_moved_on(each: SimulatedNode) -> bool:
        """Whether it knows how its current term began, and that term is a new one."""
        point = each.replica.cluster.histories.point
        return each.up and point.term > term and point.checksum > 0

    while not all(map(has_moved_on, others)):
        if cluster.leader is not None and has_moved_on(cluster.leader) and rng.random() < 0.2:
            cluster.leader.stop()  # for another term
        yield CompactRequest(0)
        yield 0.3
    if len(cluster.nodes) < MAX_VOTERS - 1 and rng.random() < 0.7:
        yield from _overtake(cluster, lost_end)
        yield from _let_new_member_lead(cluster, archive)
    yield rng.choice((0.0, 0.5, 2.0))

    cluster.held_back = None
    archive.is_reachable = True
    node.vfs, node.own_observer = lost_writes, LostHistory(cluster)
    checker.other_histories.add(node.id)
    cluster.restart(node, node.incarnation)
    yield from _wait_for_verdict(cluster, node, rng)


def _overtake(cluster: Cluster, lost_end: CommitPoint) -> OperatorTask:
    """Go on until neither the index nor the term of the cluster gives away that it has lost entries."""
    while True:
        leader = cluster.leader
        if leader is None or leader.stopping or leader.paused:
            yield _LOOK_SECONDS
        elif leader.replica.raft.committed <= lost_end.index + _TRIMMED_ENTRIES:
            yield CompactRequest(0)
        elif leader.replica.raft.term <= lost_end.term:
            leader.stop()
            yield 0.3
        else:
            return


def _let_new_member_lead(cluster: Cluster, archive: LostArchive) -> OperatorTask:
    """Get a leader that has seen no earlier term begin: it has caught up from the log, or from a snapshot."""
    new = cluster.add_node()
    archive.attach(new)
    yield from cluster.add_member(new)
    while new.id in cluster.voters() and cluster.leader is not new:
        yield TransferLeader(0, new.id)
        yield _LOOK_SECONDS


def _wait_for_verdict(cluster: Cluster, node: SimulatedNode, rng: random.Random) -> OperatorTask:
    """Ask the node for linearizable reads until it has stopped for its history."""
    world = cluster.world
    deadline = world.now + NOTICE_TIMEOUT
    while not node.replica.availability.has_other_history:
        if cluster.has_faults:
            deadline = world.now + NOTICE_TIMEOUT
        elif world.now > deadline:
            raise Violation(RULE, f"node {node.id} has not noticed it after {NOTICE_TIMEOUT:g} s", node=node.id)
        node.take_request(_PROBE, ReadIndex(rng.getrandbits(32)))
        yield _LOOK_SECONDS


def _disk_with_lost_writes(
    cluster: Cluster, kept: SimulatedNode, archive: LostArchive, rng: random.Random
) -> tuple[MemoryFileSystem, CommitPoint]:
    """Run copies of the stopped nodes through some terms and writes. Return the disk of one, and its last commit."""
    world = World(rng.getrandbits(32))
    world.run(cluster.world.now - world.now)
    for original in cluster.nodes.values():
        copy = SimulatedNode(world, original.config, state_machine=original.state_machine_factory)
        copy.vfs, copy.release, copy.cluster_version = original.vfs.clone(), original.release, original.cluster_version
        archive.attach(copy)
        copy.start()
    node = world.nodes[kept.id]

    def write(count: int) -> None:
        for _ in range(count):  # no command of the state machine, which would cause a checkpoint
            request = OpenSessionRequest(request_id=0, nonce=rng.randbytes(16), ttl_ns=0)
            call = SimulatedClient(world, f"lost-{world.steps}").request(request, timeout=REQUEST_TIMEOUT)
            world.run_until(lambda call=call: call.done)  # type: ignore[misc]

    terms, first_term = rng.choice((1, 1, 2, 4)), node.replica.raft.term
    while True:
        write(rng.choice((1, 5, 40)))
        world.run(SAVE_SECONDS)
        write(1)
        terms, saved = terms - 1, node.replica.directory.checkpoints.newest
        if terms <= 0 and saved is not None and saved.history.point.term > first_term and saved.history.point.checksum:
            break
        for each in world.nodes.values():
            each.kill()
            each.start()
    end = node.replica.cluster.histories.terms[-1].end
    world.run_until(lambda: any(_archived_index(each) >= end.index for each in world.nodes.values()))
    if rng.random() < 0.5:
        node.stop()
        world.run_until(lambda: not node.up)
    else:
        world.run(0.1)  # for the sync
        node.crash()
    return node.vfs, end


def _archived_index(node: SimulatedNode) -> int:
    report = node.replica.archiver.report()
    assert report is not None
    return cast("int | None", report["index"]) or 0
