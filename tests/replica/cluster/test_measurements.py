"""What a node measures of its peers, and what `status` says about slow or missing ones."""

import pytest

from octopii.replica.cluster.measurements import PeerMeasurementTable
from octopii.sim.world.links import LinkConditions
from octopii.wire.peer_messages import MemberStatus
from tests.replica.clusters import Cluster, Node
from tests.replica.parts import Parts
from tests.replica.slow_clusters import MBIT, slow_cluster, write_large


def member_fields(node: Node, member: int) -> dict[str, object]:
    """Return what a node says about a member."""
    members = node.replica.status.report()["members"]
    assert isinstance(members, dict)
    fields = members[str(member)]
    assert isinstance(fields, dict)
    return fields


def warning_kinds(node: Node) -> set[str]:
    """Return the keys of a node's warnings."""
    return set(node.replica.status.warnings.find())


def test_a_round_trip_is_measured_without_the_time_at_the_peer() -> None:
    """The peer answers 0.2 s after it has received the time, and its clock is another one."""
    one, other = Parts(), Parts()
    one.clock.now, other.clock.now = 10.0, 5000.0
    here, there = PeerMeasurementTable(one.node), PeerMeasurementTable(other.node)
    here.on_connection_change(2)
    there.on_connection_change(1)
    status = MemberStatus(wall=1, disk_low=False)
    there.on_status(1, here.address_status(2, status))
    other.clock.now += 0.2
    reply = there.address_status(1, status)
    one.clock.now += 0.25
    here.on_status(2, reply)
    assert here.find(2).round_trip_seconds == pytest.approx(0.05)
    here.on_connection_change(2)
    assert here.find(2).round_trip_seconds is None


@pytest.mark.slow
def test_a_node_knows_the_round_trip_time_of_each_peer() -> None:
    """Leader and followers measure it, and warn if elections may fail because of it."""
    cluster = slow_cluster(round_trip=0.3)
    cluster.world.run(10.0)
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    for node, peer in ((leader, follower), (follower, leader)):
        assert member_fields(node, peer.id)["round_trip_seconds"] == pytest.approx(0.315, abs=0.02)
        assert not warning_kinds(node)
    cluster.world.conditions.link = LinkConditions(delay=(0.4, 0.4), bandwidth=1000 * MBIT)
    cluster.world.run(20.0)
    assert warning_kinds(leader) == {f"latency-{node.id}" for node in cluster.followers}


@pytest.mark.slow
def test_a_slow_disk_is_reported_until_it_is_fast_again() -> None:
    """All members know how long its syncs take."""
    cluster = slow_cluster()
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    follower.slow_sync = 0.8
    client = cluster.client(at=leader.id)
    cluster.write(client)
    cluster.world.run(2.0)
    assert warning_kinds(follower) == {"slow-disk"}
    assert member_fields(leader, follower.id)["sync_seconds"] == pytest.approx(0.8, abs=0.05)
    follower.slow_sync = 0.0
    cluster.world.run(20.0)
    assert not warning_kinds(follower)


@pytest.mark.slow
def test_a_member_that_can_be_reached_but_sends_nothing_is_reported() -> None:
    """Its messages are lost. Often, it has a wrong address of this node."""
    cluster = Cluster(1)
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    cluster.world.network.cut_one_way(follower.id, leader.id)
    cluster.world.run(6.0)
    assert f"silent-{follower.id}" in warning_kinds(leader)


def test_data_that_waits_for_long_is_reported() -> None:
    """A burst is not worth a warning."""
    cluster = Cluster(1)
    leader, follower = cluster.wait_for_leader(), cluster.followers[0]
    connections = leader.replica.node.connections
    connections.unsent_bytes = lambda: {follower.id: 1000}
    cluster.world.run(3.0)
    assert not warning_kinds(leader)
    cluster.world.run(3.0)
    assert warning_kinds(leader) == {f"bandwidth-{follower.id}"}
    connections.unsent_bytes = lambda: {follower.id: 0}
    cluster.world.run(0.5)
    assert not warning_kinds(leader)


@pytest.mark.slow
def test_the_progress_of_a_snapshot_is_reported() -> None:
    """It says how many bytes the member has confirmed, and warns if there are no more."""
    cluster = slow_cluster(snapshot_window_bytes=64 << 10, log_keep_entries=0, snapshot_every_entries=5)
    leader = cluster.wait_for_leader()
    follower = cluster.followers[0]
    follower.kill()
    cluster.wait(*write_large(cluster, leader, 10, 50_000, timeout=10.0))
    cluster.write(cluster.clients[0], 10)
    cluster.world.run(1.0)
    cluster.world.conditions.link = LinkConditions(delay=(0.01, 0.011), bandwidth=0.25 * MBIT)
    follower.start()

    def transfer() -> dict[str, int]:
        found = member_fields(leader, follower.id)["snapshot_transfer"]
        return found if isinstance(found, dict) else {}

    cluster.world.run_until(lambda: transfer().get("confirmed_bytes", 0) > 100_000, what="a part has arrived")
    assert transfer()["total_bytes"] > 400_000
    cluster.world.network.cut_one_way(follower.id, leader.id)
    cluster.world.run(12.0)
    assert f"transfer-{follower.id}" in warning_kinds(leader)
