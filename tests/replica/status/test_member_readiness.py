"""Every node knows whether the others are ready, because an operator asks any one of them before the next restart."""

from functools import partial

import msgspec
import pytest

from octopii.replica.apply.work import FailureCause, LocalFailure
from octopii.wire.peer_messages import MemberStatus
from tests.replica.calls.loaded_clusters import LoadedCluster
from tests.replica.clusters import Cluster


def reports(cluster, member, field="readiness"):
    """Return the different things that the running nodes say about a member."""
    running = [node for node in cluster.nodes.values() if node.up]
    return {node.replica.status.report()["members"][str(member.id)][field] for node in running}


@pytest.fixture
def cluster():
    cluster = Cluster(1)
    cluster.world.run(2.0)
    assert [reports(cluster, node) for node in cluster.nodes.values()] == [{"ready"}] * 3
    return cluster


@pytest.fixture
def catching_up():
    """A cluster, and a follower that has the whole log again, but needs seconds to apply it."""
    loaded = LoadedCluster(log_keep_entries=10_000)
    cluster = loaded.cluster
    follower = cluster.followers[0]
    follower.kill()
    loaded.offer(partial(loaded.write, cost=0.2), [loaded.client()], 4, 8)
    loaded.world.run(9)
    follower.start()
    loaded.world.run(2)
    assert reports(cluster, follower, "lag") == {0}
    return cluster, follower


def test_a_member_with_a_complete_log_is_catching_up_until_it_has_applied_it(catching_up):
    cluster, follower = catching_up
    assert reports(cluster, follower) == {"catching_up"}
    cluster.world.run_until(lambda: "ready" in reports(cluster, follower))
    assert follower.replica.status.report()["not_ready"] == []


def test_all_see_how_far_a_member_has_applied(catching_up):
    cluster, follower = catching_up
    newest = cluster.leader.replica.status.report()["applied_index"]
    assert max(reports(cluster, follower, "applied_index")) < newest
    cluster.world.run_until(lambda: min(reports(cluster, follower, "applied_index")) >= newest)


def test_a_halted_member_is_not_ready(cluster):
    follower = cluster.followers[0]
    follower.replica.availability.failure = LocalFailure(1, "it is broken", FailureCause.SNAPSHOT)
    cluster.world.run(0.5)
    assert reports(cluster, follower) == {"not_ready"}


def test_a_member_is_silent_although_it_is_connected(cluster):
    leader, follower = cluster.leader, cluster.followers[0]
    cluster.world.network.stall(follower.id, leader.id, 5.0)
    cluster.world.run(2.2 * leader.replica.config.election_timeout)
    member = leader.replica.status.report()["members"][str(follower.id)]
    assert (member["connected"], member["readiness"]) == (True, "silent")


def test_a_member_with_a_longer_election_timeout_is_not_taken_for_silent(cluster):
    """It sends its status less often. Timeouts differ while an operator changes them."""
    leader, follower = cluster.leader, cluster.followers[0]
    follower.stop()
    follower.config = follower.config.replace(election_timeout=10 * follower.config.election_timeout)
    follower.start()
    cluster.world.run(15)
    for _ in range(10):
        cluster.world.run(0.3)
        assert leader.replica.status.report()["members"][str(follower.id)]["readiness"] == "ready"


def test_a_member_that_cannot_reach_the_leader_is_not_catching_up(cluster):
    """It would be in vain to wait for it."""
    cut, other = cluster.followers
    cut.kill()
    cluster.world.network.cut(cut.id, cluster.leader.id)
    cut.start()
    cluster.world.run(5)
    assert other.replica.status.report()["members"][str(cut.id)]["readiness"] == "not_ready"


def test_a_new_process_does_not_inherit_the_readiness_of_the_last(cluster):
    leader, follower = cluster.leader, cluster.followers[0]
    follower.kill()
    cluster.world.run_until(lambda: follower.id not in leader.replica.node.connected)
    follower.start()
    cluster.world.run_until(lambda: follower.id in leader.replica.node.connected)
    assert leader.replica.status.report()["members"][str(follower.id)]["readiness"] != "ready"


def test_a_member_of_1_8_does_not_tell(cluster):
    """Its status ends before the field."""
    leader, follower = cluster.leader, cluster.followers[0]
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(follower.replica.status.exchange.member_status()))
    end = 1 + MemberStatus.__struct_fields__.index("readiness")
    leader.replica.receive(follower.id, msgspec.convert(fields[:end], MemberStatus))
    assert leader.replica.status.report()["members"][str(follower.id)]["readiness"] is None
