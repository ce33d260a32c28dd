"""Deploys of edited code, by an operator who follows docs/deploy.md, but often kills a node to stop it.

A harmless edit changes only the hash of the code. A harmful one is deployed in a pause. The reference and the model of
the workload stand for the old code before the pause, and for the new code after it. So the new code is simulated as
one that has another effect on the earlier commands: `Release.differs_until`. A node that has applied one of these must
not serve; `Checker` watches that.
"""

import random
from collections.abc import Generator

from octopii.sim.nemesis.cluster import RETRY_DELAY, Cluster, OperatorStep, OperatorTask
from octopii.sim.nemesis.network_faults import SKIPPED, EndFault, fault_rng, no_end
from octopii.sim.nemesis.plan import Fault
from octopii.sim.world.client import ClientCall
from octopii.sim.world.node import Release, SimulatedNode
from octopii.wire.requests import Done, PauseRequest

SNAPSHOT_DELAY = 0.1
"""Seconds by which the snapshot of a pause is late. Otherwise it is nearly always on disk before the node is killed."""


def harmless_deploy(cluster: Cluster, fault: Fault) -> EndFault:
    """Restart all nodes one after the other with new code, while commands go on."""
    return _begin(cluster, fault, is_harmful=False)


def harmful_deploy(cluster: Cluster, fault: Fault) -> EndFault:
    """Pause commands, and restart all nodes with code that changes them. Nobody waits for the snapshots."""
    return _begin(cluster, fault, is_harmful=True)


def _begin(cluster: Cluster, fault: Fault, *, is_harmful: bool) -> EndFault:
    if cluster.is_deploying:
        return SKIPPED
    cluster.is_deploying = True
    cluster.run_task(_deploy(cluster, f"{fault.number + 1:x}", fault_rng(cluster, fault), is_harmful=is_harmful))
    return no_end


def _deploy(cluster: Cluster, code: str, rng: random.Random, *, is_harmful: bool) -> OperatorTask:
    differs_until = (yield from _pause(cluster)) if is_harmful else cluster.release.differs_until
    cluster.release = Release(code, differs_until)
    for node in list(cluster.nodes.values()):
        earlier = node.release
        yield from _restart(cluster, node, cluster.release, kills=rng.random() < 0.5)
        while _is_refused(node):
            yield from _restart(cluster, node, earlier, kills=False)
            yield from _restart(cluster, node, cluster.release, kills=False)
    while is_harmful:
        call = yield PauseRequest(request_id=0, is_paused=False)
        if call is not None and call.error is None:
            break
        yield RETRY_DELAY
    cluster.is_deploying = False


def _pause(cluster: Cluster) -> Generator[OperatorStep, ClientCall | None, int]:
    """Pause commands, and return the index of the pause. The node that restarts first is slow to take its snapshot."""
    first = next(iter(cluster.nodes.values()))
    while True:
        first.slow_apply = SNAPSHOT_DELAY
        call = yield PauseRequest(request_id=0, is_paused=True)
        first.slow_apply = 0.0
        if call is not None and isinstance(call.result, Done):
            return call.result.index
        yield RETRY_DELAY


def _restart(cluster: Cluster, node: SimulatedNode, release: Release, *, kills: bool) -> OperatorTask:
    """Start a node with this code, and wait until it serves, or says that it cannot."""
    node.release, incarnation = release, node.incarnation
    if node.up and (kills or node.stopping or node.paused):
        node.kill()
    elif node.up:
        node.stop()
    while cluster.nodes.get(node.id) is node:
        yield RETRY_DELAY
        if node.up and node.incarnation != incarnation:
            is_ready = node.replica.cluster.catch_up.is_done and node.replica.availability.refusal is None
            if is_ready or _is_refused(node):
                return


def _is_refused(node: SimulatedNode) -> bool:
    if not node.up:
        return False
    availability = node.replica.availability
    return availability.unconfirmed is not None and bool(availability.failure or availability.waits_for_confirmation)
