"""Deploys with `rolling_deploys`: no pause, whatever the edit does.

A fault only chooses the program that all nodes shall run. One operator works towards the latest choice, so a second
fault aborts a rollout, or brings in a third program. The operator restarts one node at a time and waits until it is
ready, but sometimes kills it or does not wait. When the cluster says that it waits, the operator does what it says.

In a profile that `migrates`, new programs have later versions of the state machine. An earlier version cannot load
their state, so a rollback that comes after the switch keeps the migration, and reverts only the logic.
"""

import random
from functools import partial

import msgspec

from octopii.sim.nemesis.cluster import Cluster, OperatorTask
from octopii.sim.nemesis.network_faults import SKIPPED, EndFault, fault_rng, no_end
from octopii.sim.nemesis.plan import Fault
from octopii.sim.world.node import VERSION_MARK, Release, SimulatedNode, is_same_behavior, version_from_code

POLL_SECONDS = 0.05
PATIENCE_SECONDS = (0.0, 0.5, 4.0, 4.0, 4.0)
"""How long the operator waits for a node to become ready. With a third program, or two voters, it may never be."""

KILL_SHARE = 0.25
HARMLESS_SHARE = 0.2
"""Share of the runs in which no edit changes what commands do. Only in these may the operator accept a replay."""

TWO_VERSIONS_SHARE = 0.3
"""Share of the rollouts that bring two migrations at once."""

STOP_SPREAD_SECONDS = 0.3
"""Time within which all nodes are stopped. The last ones still get commands, which nobody answers."""


def rollout(cluster: Cluster, fault: Fault) -> EndFault:
    """Deploy a new program."""
    return _aim_at(cluster, fault, _new_release(cluster, fault))


def rollback(cluster: Cluster, fault: Fault) -> EndFault:
    """Deploy the previous program, which aborts a rollout in progress."""
    return _aim_at(cluster, fault, cluster.previous_release)


def replace_all(cluster: Cluster, fault: Fault) -> EndFault:
    """Stop all nodes cleanly at about the same time, and start them with a new program."""
    release, rng = _new_release(cluster, fault), fault_rng(cluster, fault)
    if _aim_at(cluster, fault, release, delay=STOP_SPREAD_SECONDS) is SKIPPED:
        return SKIPPED
    for node in cluster.nodes.values():
        node.release = release
        delay = STOP_SPREAD_SECONDS * (fault.amount if node is cluster.leader else rng.random() ** 2)
        node.later(delay, partial(_stop, node))
    return no_end


def _stop(node: SimulatedNode) -> None:
    if node.up and not (node.paused or node.replica.availability.is_stopping):
        node.stop()


def _new_release(cluster: Cluster, fault: Fault) -> Release:
    if cluster.plan.profile.migrates:
        version = version_from_code(cluster.release.code) + (2 if fault.pick < TWO_VERSIONS_SHARE else 1)
        return Release(f"{fault.number + 1}{VERSION_MARK}{min(version, len(cluster.state_machine_factories) - 1)}")
    is_harmless = random.Random(f"edits {cluster.plan.seed}").random() < HARMLESS_SHARE
    return Release(f"0f{fault.number}" if is_harmless else f"{fault.number + 1}")


def _aim_at(cluster: Cluster, fault: Fault, release: Release, *, delay: float = 0.0) -> EndFault:
    if not cluster.programs or release == cluster.release:
        return SKIPPED
    cluster.previous_release, cluster.release = cluster.release, release
    if not cluster.is_deploying:
        cluster.is_deploying = True
        cluster.run_task(_operate(cluster, fault_rng(cluster, fault), delay))
    return no_end


def _operate(cluster: Cluster, rng: random.Random, delay: float) -> OperatorTask:
    yield delay
    if cluster.plan.profile.has_sick_minority:
        yield from _follow_readiness(cluster, rng)
    while not is_deployed(cluster):
        yield POLL_SECONDS
        _keep_migration(cluster)
        outdated = [node for node in cluster.nodes.values() if _is_outdated(node, cluster.release)]
        if waiting := next((node for node in cluster.running if _asks_for_help(node)), None):
            yield from _help(cluster, waiting, rng)
        elif outdated:
            kills, patience = rng.random() < KILL_SHARE, rng.choice(PATIENCE_SECONDS)
            yield from _restart(cluster, rng.choice(outdated), cluster.release, kills=kills, patience=patience)
    cluster.is_deploying = False


def _keep_migration(cluster: Cluster) -> None:
    code, active = cluster.release.code, version_from_code(cluster.programs[-1])
    if version_from_code(code) < active:
        cluster.release = Release(f"{code.partition(VERSION_MARK)[0]}{VERSION_MARK}{active}")


def _follow_readiness(cluster: Cluster, rng: random.Random) -> OperatorTask:
    """Until the faults end, act as a script does: restart each node in any order, and wait until it is ready."""
    for node in rng.sample(list(cluster.nodes.values()), len(cluster.nodes)):
        node.release = cluster.release
        while _is_outdated(node, cluster.release) or not is_ready(node):
            if not cluster.has_faults:
                return
            if _is_outdated(node, cluster.release):
                _stop(node)
            yield POLL_SECONDS
    while cluster.has_faults and not is_deployed(cluster):
        yield POLL_SECONDS


def is_deployed(cluster: Cluster) -> bool:
    """Whether the chosen program is active, and all members answer with it."""
    release, members = cluster.release, cluster.member_nodes()
    if cluster.programs[-1] != release.code or any(_is_outdated(node, release) for node in cluster.nodes.values()):
        return False
    return bool(members) and all(is_ready(node) and _takes_commands(node) for node in members)


def _is_outdated(node: SimulatedNode, release: Release) -> bool:
    return node.release != release or (node.up and node.replica.directory.program.code != release.code)


def _takes_commands(node: SimulatedNode) -> bool:
    return node.replica.availability.refusal is None and not node.replica.calls.proposals.held_for


def is_ready(node: SimulatedNode) -> bool:
    """Whether a node says that it is ready."""
    return node.up and not node.replica.status.readiness.missing()


def _asks_for_help(node: SimulatedNode) -> bool:
    """Whether the node has halted after a replay, or says that no voter has the state."""
    availability = node.replica.availability
    return (availability.standby is not None and bool(node.replica.deploy.switch.problem)) or (
        availability.failure is not None and availability.unconfirmed is not None
    )


def _help(cluster: Cluster, waiting: SimulatedNode, rng: random.Random) -> OperatorTask:
    """Start the node that has halted, or else any voter, with the active program, or let it vouch for a replay."""
    programs, node = cluster.programs, waiting
    if waiting.replica.availability.failure is None:
        voters = waiting.replica.raft.conf_state.voters
        node = rng.choice([each for each in cluster.nodes.values() if each.id in voters])
    accepts = rng.random() < 0.5 and all(is_same_behavior(each, cluster.release.code) for each in programs)
    node.config = msgspec.structs.replace(node.config, accept_replay=accepts)
    release = cluster.release if accepts else Release(programs[-1])
    yield from _restart(cluster, node, release, kills=False, patience=max(PATIENCE_SECONDS))
    node.config = msgspec.structs.replace(node.config, accept_replay=False)


def _restart(cluster: Cluster, node: SimulatedNode, release: Release, *, kills: bool, patience: float) -> OperatorTask:
    node.release, incarnation, deadline = release, node.incarnation, cluster.world.now + patience
    if node.up and (kills or node.paused):
        node.kill()
    _stop(node)
    while cluster.world.now < deadline and not (node.incarnation != incarnation and is_ready(node)):
        yield POLL_SECONDS
