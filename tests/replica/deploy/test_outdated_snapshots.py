"""A program that cannot load an outdated snapshot gets the present state, and halts only if that fails too."""

import pytest

from octopii import command, migrates
from octopii.replica.apply.work import RestoreWork
from octopii.replica.deploy import fallback
from octopii.replica.snapshot import progress
from octopii.wire.requests import Consistency, Query, QueryReply
from tests.replica.clusters import Node
from tests.replica.deploy.rollouts import PROGRAMS, is_ready, listed, order, restart, roll, start, started, states
from tests.replica.deploys import add_learner, halted, result, running, take_snapshots, warnings


class Cancelling(PROGRAMS["a"]):
    @command
    def cancel(self, order: str) -> None:
        self.orders.remove(order)


def releases():
    """Return three releases. The second has a migration that fails for the order "a13", and the third drops it."""

    class First(Cancelling):
        pass

    class Second(Cancelling):
        snapshot_version = 2

        @migrates(from_version=1)
        def check(self, state):
            if "a13" in state["orders"]:
                raise ValueError("an unlucky order")
            return state

    class Third(Cancelling):
        snapshot_version = 2

    return First, Second, Third


First, Second, Third = releases()


def shop(members=3, **settings):
    cluster = running(*[First] * members, code="a", rolling_deploys=True, **settings)
    order(cluster, 50)
    cluster.settle()
    return cluster


def with_unlucky_order(**settings):
    """Return a cluster whose node 3 is down, and has that order in its snapshot."""
    cluster = shop(**settings)
    order(cluster, 13)
    cluster.settle()
    cluster.nodes[3].stop()
    return cluster


def snapshot_files(node):
    return sorted(name for name in node.vfs.list_directory(node.config.data_dir) if "snapshot" in name)


@pytest.mark.slow
def test_a_rollout_goes_on_once_the_record_that_broke_the_migration_is_gone():
    """Until then, the node halts with the snapshot that it had."""
    cluster = with_unlucky_order()
    order(cluster, 1)
    before = snapshot_files(cluster.nodes[3])
    assert not restart(cluster, 3, "b", Second)
    assert "an unlucky order" in halted(cluster)[3]
    assert "; the present state of the cluster, at entry" in halted(cluster)[3]
    assert snapshot_files(cluster.nodes[3]) == before
    result(cluster, First.cancel.encode("a13"))
    assert not roll(cluster, "b", Second)
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", "a1"]] * 3
    assert (states(cluster), warnings(cluster, "")) == (["active"] * 3, [])


def test_the_earlier_program_can_return_after_a_failed_trial():
    """Its own snapshot and log are as it has left them."""
    cluster = with_unlucky_order()
    assert not restart(cluster, 3, "b", Second)
    assert restart(cluster, 3, "a", First)
    assert (states(cluster), listed(cluster, 3)) == (["active"] * 3, ["a50", "a13"])


def test_a_node_that_lags_gets_past_an_outdated_snapshot_of_the_leader_too():
    """The leader's log no longer reaches back to its own, so it has to take that one first."""
    cluster = with_unlucky_order(log_keep_entries=2)
    for _ in range(5):
        order(cluster, 1)
    take_snapshots(cluster, 1, 2)
    result(cluster, First.cancel.encode("a13"))
    assert restart(cluster, 3, "b", Second)
    assert cluster.nodes[3].replica.statistics.snapshots.installed
    assert restart(cluster, 2, "b", Second)
    assert listed(cluster, 3) == ["a50", *["a1"] * 5]


@pytest.mark.slow
def test_a_long_trial_is_not_taken_for_a_snapshot_that_hangs(monkeypatch):
    """A new script may take minutes, and the leader learns only afterwards that the transfer has ended."""

    def delay(node):
        work = node.replica.core.pipeline.running
        return 10.0 if isinstance(work, RestoreWork) and work.is_trial else 0.0

    monkeypatch.setattr(progress, "HANGING_SECONDS", 2.0)
    cluster = with_unlucky_order()
    result(cluster, First.cancel.encode("a13"))
    monkeypatch.setattr(Node, "slow_apply", property(delay, lambda *_: None), raising=False)
    assert not restart(cluster, 3, "b", Second)
    assert warnings(cluster, "transfer", "deploy") == []
    cluster.world.run_until(lambda: is_ready(cluster, 3))


def has_first_format(node):
    return node.replica.directory.snapshots.newest.snapshot_version == 1


@pytest.mark.slow
def test_killed_nodes_can_start_with_a_release_that_has_dropped_the_migration():
    """A switch leaves them with a snapshot in the earlier format."""
    cluster = shop()
    assert not roll(cluster, "b", Second)
    order(cluster, 1)
    assert any(map(has_first_format, cluster.nodes.values()))
    assert not roll(cluster, "c", Third, kills=True)
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", "a1"]] * 3


@pytest.mark.slow
def test_so_can_a_node_that_was_down_during_both_deploys():
    """It runs the active program, and serves with the state of the leader."""
    cluster = shop(5)
    cluster.nodes[1].stop()
    for code, release in (("b", Second), ("c", Third)):
        assert all(restart(cluster, node_id, code, release) for node_id in (2, 3, 4, 5))
        order(cluster, 1)
    assert restart(cluster, 1, "c", Third)
    assert (states(cluster), listed(cluster, 1)) == (["active"] * 5, ["a50", "a1", "a1"])


@pytest.mark.slow
def test_and_so_can_a_new_member():
    """The first snapshot that it gets has the earlier format."""
    cluster = shop(log_keep_entries=0)
    assert all(restart(cluster, node_id, "b", Second) for node_id in (3, 2))
    order(cluster, 1)
    cluster.leader.replica.snapshots.retention.release()
    assert has_first_format(cluster.leader)
    add_learner(cluster, 4, Third, "c")
    cluster.world.run_until(lambda: is_ready(cluster, 4) or halted(cluster))
    assert cluster.nodes[4].replica.statistics.snapshots.installed
    assert (halted(cluster), listed(cluster, 4)) == ({}, ["a50", "a1"])


@pytest.mark.slow
def test_a_snapshot_from_before_the_first_name_can_be_replaced_too():
    """The node stands by at once, although the log has not named a program at that entry."""
    cluster = running(First, First, First, code="a")
    order(cluster, 13)
    cluster.settle()
    assert not roll(cluster, "a", First, rolling_deploys=True)
    result(cluster, First.cancel.encode("a13"))
    node = cluster.nodes[1]
    node.kill()
    start(cluster, 1, "b", Second)
    standby = node.replica.deploy.standby
    cluster.world.run_until(lambda: node.replica.deploy.fallback.skipped)
    assert (standby.is_on, standby.standing.active.name) == (True, "")
    cluster.world.run_until(lambda: is_ready(cluster, 1))
    assert listed(cluster, 1) == []


@pytest.mark.slow
def test_a_node_without_a_state_answers_nothing_and_gives_up_if_nobody_serves():
    """It can try again when the others are back, as its message says."""
    cluster = with_unlucky_order()
    result(cluster, First.cancel.encode("a13"))
    for node_id in (1, 2):
        cluster.nodes[node_id].stop()
    start(cluster, 3, "b", Second)
    stale = Query(request_id=1, consistency=Consistency.STALE, commands=[First.listed.encode()])
    assert not isinstance(cluster.reply(cluster.nodes[3], stale), QueryReply)
    assert not halted(cluster)
    cluster.world.run(fallback.SOURCE_ELECTIONS * 0.4 + 0.5)
    assert "no other member serves" in halted(cluster)[3]
    start(cluster, 1, "a", First)
    assert not restart(cluster, 3, "b", Second)  # its vote has made a leader, but node 2 is missing
    assert (halted(cluster), listed(cluster, 3)) == ({}, ["a50"])


@pytest.mark.slow
def test_it_gives_up_if_the_leader_sends_no_snapshot(monkeypatch):
    """Otherwise its start would never end."""
    monkeypatch.setattr(fallback, "SNAPSHOT_SECONDS", 3.0)
    cluster = with_unlucky_order()
    for node_id in (1, 2):
        cluster.nodes[node_id].replica.integrity.resync.handle_request = lambda *_: None
    assert not restart(cluster, 3, "b", Second)
    assert "the leader has not sent" in halted(cluster)[3]


@pytest.mark.parametrize("is_alone", [True, False], ids=["alone", "unnamed"])
def test_a_node_that_cannot_stand_by_halts_at_once(is_alone):
    """Either nobody has another state, or the log does not say whose state it is."""
    cluster = started(1) if is_alone else running(First, First, First, code="a")
    order(cluster, 13)
    cluster.settle()
    start(cluster, 1, "b", Second)
    cluster.world.run(0.2)
    assert "an unlucky order" in halted(cluster)[1]
    assert "the present state" not in halted(cluster)[1]
