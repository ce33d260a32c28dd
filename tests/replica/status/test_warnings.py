"""Warnings name the true cause, and end with it."""

import msgspec
import pytest

from octopii.replica.cluster.peers import UNREACHABLE_SECONDS
from octopii.replica.core.availability import ApplyStall, Availability, Leadership
from octopii.replica.core.local_node import MAX_STALLS, LocalClock
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.peer_messages import HEALTHY, Diagnosis, Fitness, Resource
from octopii.wire.requests import ChangeMembership, Done, MemberChange, MemberOperation
from tests.replica.clusters import Cluster, Node

SLOW = {"election_timeout": 2.0, "heartbeat_interval": 0.5}
"""Settings with which half a minute has few ticks."""


def warnings_within(cluster: Cluster, seconds: float) -> set[str]:
    """Run the cluster, and return the keys of all warnings that a running node has after any event."""
    seen, end = set[str](), cluster.world.now + seconds

    def look() -> bool:
        for node in cluster.nodes.values():
            if node.up and not node.paused:
                seen.update(node.replica.status.warnings.find())
        return cluster.world.now >= end

    cluster.world.run_until(look)
    return seen


def change(cluster: Cluster, operation: MemberOperation, node_id: int, address: str = "") -> None:
    """Change one member."""
    request = ChangeMembership(0, [MemberChange(operation=operation, node_id=node_id, address=address)])
    assert isinstance(cluster.reply(cluster.wait_for_leader(), request), Done)


def take_address(cluster: Cluster, old: Node) -> Node:
    """Start an empty node 4 at the address of another one, and wait until the leader warns of it."""
    old.kill()
    del cluster.nodes[old.id]
    new = Node(cluster, node_config(4, 0, bind_addr=old.address, **cluster.changes))
    new.start()
    warnings = cluster.wait_for_leader().replica.status.warnings
    cluster.world.run_until(lambda: f"refused-by-{old.id}" in warnings.find())
    return new


def test_no_warning_remains_after_a_replacement_at_the_old_address() -> None:
    """The old node had diverged and ran another Python, and the new one has refused the calls for it."""
    cluster = Cluster(1)
    leader, old = cluster.wait_for_leader(), cluster.followers[0]
    hellos = leader.replica.cluster.peers.hellos
    hellos[old.id] = msgspec.structs.replace(hellos[old.id], python_minor=9)
    leader.replica.integrity.divergence.diverged[old.id] = "it has diverged"
    assert leader.replica.status.warnings.find().keys() == {f"python-{old.id}", f"divergence-{old.id}"}
    new = take_address(cluster, old)
    change(cluster, MemberOperation.ADD_LEARNER, 4, new.address)
    change(cluster, MemberOperation.REMOVE, old.id)
    cluster.world.run(0.5)
    assert not warnings_within(cluster, 0.5)


def test_a_refusal_ends_with_the_process_that_has_refused() -> None:
    """From then on, the member is unreachable, which has another remedy."""
    cluster = Cluster(1, **SLOW)
    old = cluster.followers[0]
    take_address(cluster, old).kill()
    cluster.world.run(UNREACHABLE_SECONDS + 1)
    assert warnings_within(cluster, 0.1) == {f"unreachable-{old.id}"}


@pytest.mark.slow
def test_a_new_member_is_not_unreachable_from_its_first_moment() -> None:
    """The others have run for long, but have not dialled it yet."""
    cluster = Cluster(1, **SLOW)
    cluster.world.run(UNREACHABLE_SECONDS)
    change(cluster, MemberOperation.ADD_LEARNER, 4, "127.0.0.1:5004")
    assert not warnings_within(cluster, 1.0)
    cluster.world.run(UNREACHABLE_SECONDS)
    assert warnings_within(cluster, 0.1) == {"unreachable-4"}


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize("is_cut", [False, True])
def test_nobody_blames_network_disk_or_clock_for_a_stopped_process(leads: bool, is_cut: bool) -> None:
    """It is stopped during a sync. Afterwards it reads old statuses; if peers have closed their connections, few."""
    cluster = Cluster(1)
    world = cluster.world
    node = cluster.wait_for_leader() if leads else cluster.followers[0]
    cluster.client().propose(cluster.name())
    world.run_until(lambda: node.replica.core.writer.running_sync is not None)
    node.pause()
    world.run(0.5)
    others = [other for other in cluster.nodes if other != node.id]
    for other in others if is_cut else ():
        world.network.cut_one_way(other, node.id)
    world.run(7.0)
    world.network.restore_all_links()
    assert not any(key.startswith("latency") for key in warnings_within(cluster, 0.01))
    node.resume()
    assert not node.replica.status.warnings.find()
    assert warnings_within(cluster, 1.5) <= {f"silent-{node.id}"}  # until its first status has arrived
    for each in cluster.nodes.values():
        for peer in cluster.nodes.keys() - {each.id}:
            assert (each.replica.cluster.measurements.find(peer).round_trip_seconds or 1.0) < 0.02


def test_a_wrong_wall_clock_is_reported_again_after_a_stall() -> None:
    """Only the measurements from around the stall are ignored."""
    cluster = Cluster(1)
    node = cluster.followers[0]
    node.wall_offset = 60.0
    node.pause()
    cluster.world.run(2.0)
    node.resume()
    cluster.world.run(2.0)
    assert node.replica.status.warnings.find().keys() == {"clock"}


def test_a_clock_remembers_its_newest_stalls() -> None:
    """A stall counts before the tick that ends it, too."""
    clock = LocalClock(0.0, 0, max_tick_gap=1.0)
    for second in range(0, 2 * MAX_STALLS + 10, 2):
        clock.tick(float(second), 0)
    assert clock.stalled_since(0.0) == 2 * MAX_STALLS
    clock.now += 5.0
    assert clock.running_since(clock.now - 6.0) == 0.0


def test_a_learner_forgets_a_leader_that_it_does_not_hear() -> None:
    """Otherwise its status and its metrics would hide that the cluster has none."""
    cluster = Cluster(1)
    learner = Node(cluster, node_config(4, 4))
    learner.start()
    change(cluster, MemberOperation.ADD_LEARNER, 4, learner.address)
    cluster.world.run_until(lambda: bool(learner.replica.leadership.leader))
    for node_id in (1, 2, 3):
        cluster.nodes[node_id].kill()
    cluster.world.run(2.0)
    assert learner.replica.status.report()["leader"] == 0


@pytest.mark.parametrize(
    ("is_query", "resource", "blames_host"),
    [(True, Resource.STATE_MACHINE, False), (True, Resource.DISK, True), (False, Resource.STATE_MACHINE, True)],
)
def test_host_is_not_blamed_for_the_sickness_after_a_slow_query(is_query, resource, blames_host) -> None:
    """A later sickness has another cause."""
    availability, sick = Availability(Leadership(1), [].append), Diagnosis(Fitness.SICK, resource)
    availability.set_stall(ApplyStall("", "", "", 3.0, is_query=is_query))
    availability.set_diagnosis(sick)
    availability.set_stall(None)
    assert ("its host" in availability.sick_advice) == blames_host
    availability.set_diagnosis(HEALTHY)
    availability.set_stall(None)
    availability.set_diagnosis(sick)
    assert "its host" in availability.sick_advice
