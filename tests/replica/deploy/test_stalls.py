"""A deploy goes on where it can, and says so where it cannot."""

import pytest

from octopii.machines import IncrementalStateMachine, KvStateMachine
from octopii.replica.deploy.switch import HOLD_SECONDS
from octopii.wire.requests import ChangeMembership, Done, MemberChange, MemberOperation
from tests.replica.deploy.rollouts import (
    Shop,
    active,
    kill_all,
    listed,
    order,
    restart,
    start,
    start_all,
    started,
    stopped_with_an_unanswered_order,
)
from tests.replica.deploys import outcome, result, running, take_snapshots, warnings


def incremental():
    return IncrementalStateMachine(KvStateMachine)


@pytest.mark.slow
def test_a_standby_does_not_load_the_same_snapshot_again():
    """Its own has commands in place of their effect, so only that of the other standby helps."""
    cluster = running(incremental, incremental, code="a", rolling_deploys=True)
    cluster.world.run(2.0)
    for command in (b"SET a x", b"SET a y"):
        result(cluster, command)
        take_snapshots(cluster)
    result(cluster, b"SET a z")
    cluster.nodes[2].stop_without_snapshot()
    cluster.nodes[1].stop()
    for node_id in cluster.nodes:
        start(cluster, node_id, "b", incremental)
    cluster.world.run(3.0)
    assert (active(cluster), outcome(cluster, b"GET a", at=2).result) == ("b", [b"z"])


def test_a_standby_that_leads_warns_if_the_others_do_not_get_its_state():
    """No voter is active, so nothing else tells the operator what to do."""
    cluster = started(2)
    cluster.nodes[2].stop_without_snapshot()
    cluster.nodes[1].stop()
    for node_id in cluster.nodes:
        start(cluster, node_id, "b")
    fetcher = cluster.nodes[2].replica.deploy.fetcher
    fetcher.step = lambda leader: None
    cluster.world.run(HOLD_SECONDS / 2)
    assert not warnings(cluster, "deploy")
    cluster.world.run(HOLD_SECONDS / 2)
    assert "in time" in warnings(cluster, "deploy")[0]
    del fetcher.step
    assert order(cluster, 1) == "b1"
    assert not warnings(cluster, "deploy")


def test_a_leader_ignores_a_comparison_from_before_the_program_was_named():
    """Its snapshot contains that comparison if none has followed."""
    cluster = running(Shop, code="a")
    order(cluster, 50)
    cluster.world.run(1.0)
    assert restart(cluster, 1, "a", rolling_deploys=True, digest_interval=60.0)
    assert active(cluster) == "a"
    assert restart(cluster, 1, "a")
    assert order(cluster, 1) == "a1"


@pytest.mark.slow
def test_a_replay_does_not_meet_the_commands_that_a_switch_has_cancelled():
    """The last member would run them, halt at its checkpoint, and never start again."""
    cluster = started(2)
    _, call = stopped_with_an_unanswered_order(cluster)
    start_all(cluster, "b")
    cluster.wait(call)
    (other,) = cluster.followers
    remove = MemberChange(operation=MemberOperation.REMOVE, node_id=other.id)
    leader, since = cluster.leader, other.replica.deploy.report.since
    assert isinstance(cluster.reply(leader, ChangeMembership(1, [remove])), Done)
    kill_all(cluster)
    assert restart(cluster, leader.id, "b")
    assert listed(cluster, leader.id) == ["a50", "b5"]
    assert leader.replica.deploy.report.since == since
