"""Commands do not wait for a snapshot that hangs, and a deploy still ends with one that is only slow."""

import pytest

from octopii.replica.snapshot import progress
from octopii.sim.world.node import ApplyThread
from tests.replica.deploy.precopies import Rollout
from tests.replica.deploy.rollouts import Shop, active, order, restart, start, started
from tests.replica.deploys import warnings

HANGING_SECONDS = 6.0
FOR_EVER = 1e6


@pytest.fixture(autouse=True)
def early_warnings(monkeypatch):
    monkeypatch.setattr(progress, "HANGING_SECONDS", HANGING_SECONDS)


def delay_snapshots(monkeypatch, node, seconds):
    """Until its restart, a node needs this long to write a snapshot, or half of it for each sync of a received one."""
    replica, write = node.replica, ApplyThread._write

    def write_later(thread, view):
        if thread._node.replica is replica:
            node.later(seconds, lambda: write(thread, view))
        else:
            write(thread, view)

    monkeypatch.setattr(ApplyThread, "_write", write_later)
    run_task = replica.directory.snapshots.run_task
    replica.directory.snapshots.run_task = lambda *task: node.later(seconds / 2, lambda: run_task(*task))


def held(monkeypatch, node_id, seconds, members=3):
    """Return a cluster whose leader, node 1, holds commands for the program "b"."""
    cluster = started(members)
    last, *others = range(members // 2 + 1, members + 1)
    for each in others:
        assert restart(cluster, each, "b")
    order(cluster, 20)
    assert cluster.leader.id == 1
    delay_snapshots(monkeypatch, cluster.nodes[node_id], seconds)
    start(cluster, last, "b")
    cluster.world.run_until(lambda: cluster.leader.replica.calls.proposals.held_for)
    return cluster


def is_served(cluster):
    call = cluster.clients[0].propose(Shop.order.encode(3), timeout=5.0)
    cluster.world.run(5.0)
    return call.result and Shop.order.decode(call.result[0]) == "a3"


@pytest.mark.parametrize(("node_id", "code"), [(1, "a"), (3, "b")], ids=["leader", "standby"])
@pytest.mark.slow
def test_a_snapshot_that_hangs_ends_the_hold_and_its_node_is_named(monkeypatch, node_id, code):
    """The restart that the warning recommends lets the deploy end."""
    cluster = held(monkeypatch, node_id, FOR_EVER)
    assert is_served(cluster)
    assert not cluster.leader.replica.deploy.switch.problem
    cluster.world.run(HANGING_SECONDS)
    assert f"hangs on node {node_id}" in warnings(cluster, "deploy")[0]
    assert "its disk" in warnings(cluster, "snapshot" if node_id == 1 else "transfer")[0]
    restart(cluster, node_id, code, kills=True)
    cluster.world.run_until(lambda: active(cluster) == "b")
    assert order(cluster, 1) == "b1"
    assert not warnings(cluster, "deploy")


@pytest.mark.parametrize("node_id", [1, 3], ids=["leader", "standby"])
@pytest.mark.heavy
def test_a_deploy_ends_although_each_snapshot_has_a_long_step(monkeypatch, node_id):
    """The second attempt knows how long to wait."""
    cluster = held(monkeypatch, node_id, 14.0)
    for _ in range(7):
        is_served(cluster)
    assert active(cluster) == "b"
    assert not warnings(cluster, "deploy") + warnings(cluster, "snapshot")


@pytest.mark.slow
def test_a_long_capture_is_not_repeated(monkeypatch):
    """No command could run beside it anyway."""
    cluster = held(monkeypatch, 1, 0.0)
    leader = cluster.leader
    snapshotter = leader.replica.snapshots.snapshotter
    leader.slow_apply = 8.0
    cluster.world.run_until(lambda: snapshotter.is_running)
    cluster.world.run(7.0)
    assert snapshotter.is_running
    assert not snapshotter.timer.is_overdue


@pytest.mark.heavy
def test_another_active_voter_finishes_the_deploy(monkeypatch):
    """Five voters have one to spare."""
    cluster = held(monkeypatch, 1, FOR_EVER, members=5)
    assert is_served(cluster)
    cluster.world.run(HANGING_SECONDS)
    assert order(cluster, 1) == "b1"


@pytest.mark.heavy
def test_a_pre_copy_with_a_hanging_snapshot_ends_without_a_hold(monkeypatch):
    """The leader no longer logs effects that nobody can use."""
    rollout = Rollout()
    leader = rollout.cluster.leader
    delay_snapshots(monkeypatch, leader, FOR_EVER)
    rollout.begin()
    assert rollout.run(3.0, lambda each: each.precopy.program)
    rollout.run(0.1)
    standby = leader.replica.deploy.standby
    rollout.world.run_until(lambda: standby.standing.active.held_at or not standby.standing.precopy.program)
    assert not standby.standing.active.held_at
    assert "hangs on node 1" in warnings(rollout.cluster, "deploy")[0]
