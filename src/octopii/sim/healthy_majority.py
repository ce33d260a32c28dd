"""Checks that a sick minority costs no more than a dead one. These rules hold while it stays sick:

    faults take effect    Each sickness shows on its node.
    calls succeed         No call of a client that knows all nodes fails.
    calls in time         After `GRACE_SECONDS`, the median write and read of old and of new clients takes at most
                          `MAX_SLOWDOWN` times as long as before the fault. A dead node would make neither faster.
                          Calls in a hold for a standby with a slow disk only have to succeed: the switch needs it.
    no needless election  Each sick node, and each restart, is a reason for `ELECTIONS_PER_REASON`.
    ready nodes answer    A node that says that it is ready answers a client that knows no other.
    rollouts go on        A rollout finishes, or says that it waits for a sick node.

`SimulationRun` also demands that locks, jobs and watches get on before the faults end.
"""

from collections import defaultdict
from collections.abc import Callable
from statistics import median

import msgspec

from octopii.replica.deploy.progress import Obstacle
from octopii.sim.checks.invariants import Violation
from octopii.sim.nemesis.cluster import Cluster
from octopii.sim.nemesis.rollouts import is_ready
from octopii.sim.traffic.workload import WorkloadClient
from octopii.sim.world.client import DEFAULT_LIMITS, ClientCall, SimulatedClient, sticky
from octopii.sim.world.network import PACKET_BYTES
from octopii.sim.world.node import SimulatedNode
from octopii.wire.requests import Consistency

GRACE_SECONDS = 10.0
"""Time that the cluster has to get round a sick node. It is also the default timeout of a call."""

MAX_SLOWDOWN = 2.0

ELECTIONS_PER_REASON = 2
"""One, and another if the votes are split."""

PROBE_SECONDS = 0.25
UNTIMED_PROBE_SECONDS = 1.0
"""Time between two calls of each kind while their duration is judged, and while they only have to succeed."""

MIN_PROBES = 20
"""Fewer calls of a kind, as in a shortened run, have no reliable median."""

LOOK_SECONDS = 0.03
"""Time between two looks for the symptoms of faults: less than a tick, which resets some of them."""


class Probe(msgspec.Struct, frozen=True):
    """A call whose duration is judged, and the node that its client has dialled first."""

    call: ClientCall
    address: str


class HealthyMajorityCheck:
    """Watches one round of `seconds`. `add_client` makes the calls of a client a part of the checked history."""

    def __init__(
        self, cluster: Cluster, seconds: float, add_client: Callable[[SimulatedClient], WorkloadClient]
    ) -> None:
        self._cluster = cluster
        self._world = world = cluster.world
        self._add_client = add_client
        self._first_term = cluster.term
        self._ends_at = world.now + seconds
        onsets = [world.now + fault.at for fault in cluster.plan.faults if fault.kind != "rollout"] or [world.now]
        self._healthy_until = min(onsets)
        self._judged_from = max(onsets) + GRACE_SECONDS
        self._affected: set[SimulatedNode] = set()
        self._probes: dict[str, list[Probe]] = defaultdict(list)  # by kind
        self._old_client = self._new_client("old")
        self._probe()
        self._look()

    def _new_client(self, name: str) -> WorkloadClient:
        return self._add_client(SimulatedClient(self._world, f"{name}-{self._world.steps}", limits=DEFAULT_LIMITS))

    def _look(self) -> None:
        self._affected.update(node for node, shows in self._cluster.sick.items() if node.up and shows())
        if self._world.now < self._ends_at:
            self._world.at(LOOK_SECONDS, self._look)

    def _probe(self) -> None:
        world = self._world
        if world.now >= self._ends_at:
            return
        is_timed = not self._healthy_until < world.now < self._judged_from - UNTIMED_PROBE_SECONDS
        world.at(PROBE_SECONDS if is_timed else UNTIMED_PROBE_SECONDS, self._probe)
        if not is_timed:  # so that a loss by size begins to hurt at once
            self._old_client.client.propose(b"SET large " + b"." * PACKET_BYTES)
        for kind in ("write", "read"):
            for age, user in (("old", self._old_client), ("new", self._new_client(kind))):
                call = _call(user, writes=kind == "write")
                if not self._is_held_for_slow_disk():
                    self._probes[f"{kind} of {age} clients"].append(Probe(call, user.client.first_address))
        node = world.rng.choice(list(world.nodes.values()))
        if is_ready(node):
            self._ask_ready_node(node)

    def _is_held_for_slow_disk(self) -> bool:
        leader = self._cluster.leader
        if leader is None or not (held_for := leader.replica.deploy.standby.standing.active.held_for):
            return False
        slow = (node for node in self._cluster.sick if node.up and node.slow_sync)
        return any(node.replica.directory.local_program.name == held_for for node in slow)

    def _ask_ready_node(self, node: SimulatedNode) -> None:
        world = self._world
        client = SimulatedClient(world, f"local-{world.steps}", addresses=[node.address], limits=sticky(DEFAULT_LIMITS))
        call = _call(self._add_client(client), writes=world.rng.random() < 0.5)
        # Otherwise the node may have had no time to notice its sickness, or that the others restart.
        should_know = world.now > self._judged_from and not self._cluster.is_deploying

        def check() -> None:
            if call.result is None and self._cluster.sick and (should_know or is_ready(node)):
                detail = f"it was ready at {call.started_at:.2f} s, and has not answered a call: {call.error!r}"
                raise Violation("ready nodes answer", detail, node=node.id)

        node.later(GRACE_SECONDS, check)

    def finish(self, users: list[WorkloadClient]) -> None:
        """Wait for the open calls, and check the round."""
        self._world.run_until(lambda: all(user.is_idle for user in users), what="calls end")
        cluster = self._cluster
        for call in (call for user in users if user.client.uses_all_nodes for call in user.client.calls):
            if call.error is not None:
                raise Violation("calls succeed", f"a call from {call.started_at:.2f} s failed: {call.error!r}")
        for kind, probes in self._probes.items():
            self._check_median(kind, probes)

        elections = cluster.term - self._first_term
        restarts = sum(node.release != cluster.previous_release for node in cluster.nodes.values())
        if elections > ELECTIONS_PER_REASON * (len(cluster.sick) + restarts):
            detail = f"there were {elections} elections for {len(cluster.sick)} sick nodes and {restarts} restarts"
            raise Violation("no needless election", detail)
        for node in cluster.sick:
            if node not in self._affected and self._ends_at > self._judged_from:
                raise Violation("faults take effect", "its sickness has never shown", node=node.id)

    def _check_median(self, kind: str, probes: list[Probe]) -> None:
        judged = [each for each in probes if each.call.started_at > self._judged_from]
        if len(judged) < MIN_PROBES or not self._cluster.sick:
            return
        before = _median_seconds([each for each in probes if each.call.ended_at < self._healthy_until])
        after = _median_seconds(judged)
        if after > MAX_SLOWDOWN * before:
            raise Violation("calls in time", f"the median {kind} takes {after:.4f} s instead of {before:.4f} s")

    def is_rollout_settled(self) -> bool:
        """Whether a rollout has finished, or waits for a sick node and says so."""
        cluster = self._cluster
        if cluster.leader:  # these nodes stay ready, so the leader has to speak up
            switch = cluster.leader.replica.deploy.switch
            if switch.problem and any(node.is_snapshot_stuck or node.id in switch.behind for node in cluster.sick):
                return True
        restarted = [node for node in cluster.running if node.replica.directory.program.code == cluster.release.code]
        return not cluster.is_deploying or any(map(self._has_reason_to_wait, restarted))

    def _has_reason_to_wait(self, node: SimulatedNode) -> bool:
        if node in self._cluster.sick:
            return not is_ready(node)
        deploy = node.replica.deploy
        missing = deploy.progress.missing(deploy.reports)
        sick = {each.id for each in self._cluster.sick if not is_ready(each)}  # one that is only slow is no reason
        if missing is not None and missing.obstacle is Obstacle.LAST_ACTIVE_VOTER:
            return bool(missing.absent_voters & sick)
        return missing is not None and missing.obstacle is Obstacle.SICK_MEMBER and missing.sick_member in sick


def _call(user: WorkloadClient, *, writes: bool) -> ClientCall:
    if writes:
        return user.propose(timeout=GRACE_SECONDS)
    return user.query(b"GET key-0", Consistency.LINEARIZABLE, timeout=GRACE_SECONDS)


def _median_seconds(probes: list[Probe]) -> float:
    """Each first address counts the same, because by chance most of a few clients may begin at the minority."""
    seconds = defaultdict(list)
    for probe in probes:
        seconds[probe.address].append(probe.call.ended_at - probe.call.started_at)
    return median(map(median, seconds.values()))
