"""Faults that leave a node running, but slow or stuck. They belong to its host, so they outlast a restart.

They end only with the round. `healthy_majority.py` checks what the other nodes achieve until then.
"""

from collections.abc import Callable
from typing import Final

from octopii.sim.nemesis.cluster import Cluster
from octopii.sim.nemesis.network_faults import SKIPPED, EndFault, choose_node, fault_rng, no_end
from octopii.sim.nemesis.plan import Fault
from octopii.sim.world.node import SimulatedNode

Symptom = Callable[[], bool]
"""Whether a fault shows at this moment, on a node that is up."""

LEADER_SHARE = 0.6

STARVED_RUN_SECONDS = 0.04
"""How long a starved process runs between two pauses."""


def _slow_disk(_cluster: Cluster, node: SimulatedNode, amount: float) -> Symptom:
    node.slow_sync = 0.1 * 20**amount
    return lambda: node.replica.core.writer.sync_seconds > node.slow_sync / 2


def _hung_disk(_cluster: Cluster, node: SimulatedNode, _amount: float) -> Symptom:
    node.stall_disk(True)
    return lambda: node.replica.core.writer.sync_seconds > 1


def _starvation(cluster: Cluster, node: SimulatedNode, amount: float) -> Symptom:
    seconds = 0.2 + 0.4 * amount

    def pause() -> None:
        if node in cluster.sick:
            node.pause()
            node.world.at(seconds, node.resume)
            node.world.at(seconds + STARVED_RUN_SECONDS, pause)

    node.world.at(0.0, pause)
    return lambda: node.now - node.replica.clock.now > 0.75 * seconds


def _slow_apply(_cluster: Cluster, node: SimulatedNode, amount: float) -> Symptom:
    node.slow_apply = 0.1 * 15**amount
    return lambda: node.replica.node.statistics.longest_apply_stage > 0.05


def _stuck_apply(_cluster: Cluster, node: SimulatedNode, _amount: float) -> Symptom:
    node.is_apply_stuck = True
    return lambda: bool(node.stuck_work)


def _stuck_snapshot(_cluster: Cluster, node: SimulatedNode, _amount: float) -> Symptom:
    node.is_snapshot_stuck = True
    node.enter(lambda: node.replica.snapshots.snapshotter.request("the simulator asks for it"))
    return lambda: bool(node.stuck_work)


def _loss_by_size(_cluster: Cluster, node: SimulatedNode, _amount: float) -> Symptom:
    lost = node.world.network.large_packets_lost
    lost[node.id] = 0
    return lambda: lost[node.id] > 0


def _slow_links(cluster: Cluster, node: SimulatedNode, amount: float) -> Symptom:
    seconds = 0.15 + 0.35 * amount
    for peer in cluster.nodes:
        node.world.network.slow_down(node.id, peer, seconds)
        node.world.network.slow_down(peer, node.id, seconds)

    def shows() -> bool:
        measured = map(node.replica.cluster.measurements.find, cluster.nodes)
        return any((each.round_trip_seconds or 0.0) > seconds for each in measured)

    return shows


SICKNESSES: Final = {
    "lasting slow disk": _slow_disk,
    "hung disk": _hung_disk,
    "starvation": _starvation,
    "lasting slow apply": _slow_apply,
    "stuck apply": _stuck_apply,
    "stuck snapshot": _stuck_snapshot,
    "loss by size": _loss_by_size,
    "lasting slow links": _slow_links,
}


def sicken(cluster: Cluster, fault: Fault) -> EndFault:
    """Make the leader or a follower sick, if that leaves a healthy majority."""
    healthy = [node for node in cluster.running if node not in cluster.sick]
    hits_leader = fault_rng(cluster, fault).random() < LEADER_SHARE and cluster.leader in healthy
    node = choose_node([each for each in healthy if (each is cluster.leader) == hits_leader], fault)
    if node is None or 2 * (len(cluster.sick) + 1) >= len(cluster.nodes):
        return SKIPPED
    cluster.sick[node] = SICKNESSES[fault.kind](cluster, node, fault.amount)
    node.world.trace.note(node.world.now, node.id, "falls sick", fault.kind)
    return no_end
