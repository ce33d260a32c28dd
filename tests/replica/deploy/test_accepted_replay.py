"""A process that keeps running with `accept_replay` gives up nothing that was acknowledged after it had caught up."""

from functools import partial

import pytest

from octopii.machines import IncrementalStateMachine
from octopii.replica.integrity.recovery import Event, RecoveryFacts, Step, decide
from tests.replica.deploy.marks import Marks
from tests.replica.deploy.rollouts import listed, order, restart, start, started, states
from tests.replica.deploys import outcome, result, running, take_snapshots
from tests.replica.integrity import prices


def kill_and_start(cluster, node_ids, code, machine=None, **settings):
    for node_id in node_ids:
        cluster.nodes[node_id].kill()
    for node_id in node_ids:
        start(cluster, node_id, code, machine, **settings)
    cluster.world.run(6.0)


def lost_after_a_later_order():
    """Node 3 accepts a replay with "b", which rejects the next order of "a". The others then come back with "b"."""
    cluster = started()
    assert restart(cluster, 3, "b", accept_replay=True)
    cluster.world.run(1.0)
    assert order(cluster, 20) == "a20"
    cluster.world.run(1.0)
    kill_and_start(cluster, (1, 2), "b")
    return cluster


def test_standby_does_not_vouch_for_a_later_command():
    cluster = lost_after_a_later_order()
    assert (listed(cluster, 3), states(cluster)) == (None, ["waiting"] * 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "accepts", "orders"), [("a", False, ["a50", "a20"]), ("b", True, ["a50"])], ids=["program", "option"]
)
def test_remedy_works_after_a_later_command(code, accepts, orders):
    cluster = lost_after_a_later_order()
    start(cluster, 3, code, accept_replay=accepts)
    cluster.world.run(6.0)
    assert listed(cluster, 3) == orders


def leave_behind(cluster, node_id, command):
    """Cut a node off, and let the others take a snapshot that it needs."""
    cluster.world.network.isolate(node_id)
    cluster.world.run(2.0)
    for _ in range(8):
        result(cluster, command)
        take_snapshots(cluster, cluster.leader.id)
    cluster.leader.enter(cluster.leader.replica.snapshots.retention.release)
    assert cluster.leader.replica.store.first_index() > cluster.nodes[node_id].applier.state.index + 2


class SilentMarks(Marks):
    """Its results do not show the mark, so the replay of a snapshot's commands cannot notice another one."""

    def apply(self, command):
        super().apply(command)
        return b""


@pytest.mark.slow
def test_standby_does_not_vouch_for_later_commands_inside_a_snapshot():
    """An incremental snapshot has commands in place of their effect."""
    old = partial(IncrementalStateMachine, SilentMarks)
    new = partial(IncrementalStateMachine, partial(SilentMarks, b"b"))
    settings = {"rolling_deploys": True, "log_keep_entries": 0}
    cluster = running(old, old, old, code="a", **settings)
    result(cluster, b"0" * 10_000)  # a base that is larger than the later commands is kept
    take_snapshots(cluster)
    start(cluster, 3, "b", new, accept_replay=True)
    cluster.world.run(3.0)
    leave_behind(cluster, 3, b"1")
    cluster.world.network.restore_all_links()
    cluster.world.run(3.0)
    kill_and_start(cluster, (1, 2), "b", new)
    assert outcome(cluster, b"", at=3).error


def differs_after_a_later_snapshot():
    """Node 3 accepts a replay, and falls behind. It catches up with a sale for 100, of which it makes 90."""
    cluster = prices.started(100, 100, 100, log_keep_entries=0)
    prices.start(cluster, 3, 90, accept_replay=True)
    cluster.world.run(3.0)
    leave_behind(cluster, 3, prices.VISIT)
    assert prices.buy(cluster) == 100
    cluster.world.run(0.5)
    leader = cluster.leader
    other = next(node for node in cluster.nodes.values() if node.id not in (3, leader.id))
    other.kill()
    cluster.nodes[3].slow_apply = 1.0
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: cluster.nodes[3].replica.raft.committed == leader.replica.raft.committed)
    leader.kill()
    prices.start(cluster, other.id, 90)
    cluster.world.run(10.0)
    cluster.nodes[3].slow_apply = 0.0
    return cluster


@pytest.mark.slow
def test_node_gives_up_no_later_receipt_when_it_catches_up_again():
    assert prices.served(differs_after_a_later_snapshot()) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("price", "accepts"), [(100, False), (90, True)], ids=["undo", "option"])
def test_remedy_works_after_a_later_receipt(price, accepts):
    cluster = differs_after_a_later_snapshot()
    prices.start(cluster, 3, price, accept_replay=accepts)
    assert prices.served(cluster) == {3: [price]}


def test_later_verdict_halts_a_node_that_reaches_no_working_member():
    facts = dict.fromkeys(RecoveryFacts.__struct_fields__, False) | {"accepts_replay": True, "is_after_catch_up": True}
    assert decide(Event.DIFFERS_FROM_VERDICT, RecoveryFacts(**facts)) is Step.HALT
