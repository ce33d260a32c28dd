"""Each piece of advice for a rollout that has stopped leads out. The tests read it, and do what it says."""

import re

import pytest

from tests.replica.deploy.rollouts import (
    PROGRAMS,
    Shop,
    active,
    is_ready,
    listed,
    order,
    remove,
    restart,
    roll,
    start,
    started,
    states,
)
from tests.replica.deploys import halted, warnings


def remove_as_advised(cluster, advice):
    remove(cluster, int(re.search(r"octopii member remove (\d)", advice)[1]))


def with_dead_host():
    """Return a cluster that has lost node 1, and has restarted node 3 with the next program."""
    cluster = started()
    cluster.nodes[1].kill()
    assert not restart(cluster, 3, "b")
    order(cluster, 20)
    return cluster


def test_a_rollout_with_a_dead_host_goes_on_once_it_is_removed():
    """The first node is not ready before that."""
    cluster = with_dead_host()
    (advice,) = cluster.nodes[3].replica.status.readiness.missing()
    remove_as_advised(cluster, advice)
    cluster.world.run_until(lambda: is_ready(cluster, 3))
    order(cluster, 30)
    assert restart(cluster, 2, "b")
    assert (order(cluster, 1), listed(cluster, 2)) == ("b1", ["a50", "a20", "a30", "b1"])


@pytest.mark.slow
def test_it_also_goes_on_if_the_host_returns():
    """That is the first half of the advice."""
    cluster = with_dead_host()
    assert "start node 1" in cluster.nodes[3].replica.status.readiness.missing()[0]
    assert restart(cluster, 1, "a")
    cluster.world.run_until(lambda: is_ready(cluster, 3))


@pytest.mark.slow
@pytest.mark.parametrize("returning", [2, 3])
def test_if_it_is_too_late_for_that_the_old_program_has_to_return_first(returning):
    """Either node will do."""
    cluster = with_dead_host()
    assert not restart(cluster, 2, "b", kills=True)
    (advice,) = warnings(cluster, "deploy")
    assert advice.index("start one voter with that program") < advice.index("member remove")
    assert restart(cluster, returning, "a")
    assert order(cluster, 30) == "a30"
    remove_as_advised(cluster, advice)
    assert restart(cluster, returning, "b")
    assert (order(cluster, 1), listed(cluster, 2)) == ("b1", ["a50", "a20", "a30", "b1"])


class Failing(PROGRAMS["b"]):
    def apply(self, command):
        if command == Shop.order.encode(7):
            open("/nowhere/prices")  # noqa: SIM115
        return super().apply(command)


def rolled_back_after_a_halt(count):
    """Return a cluster in which a command has halted all nodes, and this many have the earlier program again."""
    cluster = started()
    assert not roll(cluster, "b", Failing)
    order(cluster, 1)
    cluster.client().propose(Shop.order.encode(7), timeout=1.0)
    cluster.world.run(2.0)
    assert len(halted(cluster)) == 3
    for node_id in range(3, 3 - count, -1):
        assert not restart(cluster, node_id, "a")
    return cluster


@pytest.mark.integration
@pytest.mark.parametrize(("count", "on_all"), [(1, False), (2, False), (3, False), (2, True)])
def test_a_rollback_after_a_command_has_halted_all_nodes_needs_one_skip(count, on_all):
    """The bad program has to run once more, because it has acknowledged the commands before that one.

    The halted node itself asks for the option on every node, which works too.
    """
    cluster = rolled_back_after_a_halt(count)
    (advice,) = warnings(cluster, "deploy")
    assert "has served with it. If a command halts that node, restart it with the --skip-entry" in advice
    assert not restart(cluster, 1, "b", Failing)
    entry = re.search(r"--skip-entry (\d+)", cluster.nodes[1].replica.availability.halt_text)[1]
    for node_id in (2, 3) if on_all else ():
        cluster.nodes[node_id].skip_entries = frozenset({int(entry)})
        start(cluster, node_id, "a")
    cluster.nodes[1].skip_entries = frozenset({int(entry)})
    assert restart(cluster, 1, "b", Failing)
    for node_id in (2, 1):
        cluster.nodes[node_id].skip_entries = frozenset()
        assert restart(cluster, node_id, "a")
    assert (active(cluster), states(cluster), order(cluster, 50)) == ("a", ["active"] * 3, "a50")
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", "b1", "a50"]] * 3


@pytest.mark.slow
def test_without_the_bad_program_a_replay_leads_out():
    """The last resort gives its commands the effect of the earlier program."""
    cluster = rolled_back_after_a_halt(3)
    assert "--accept-replay" in warnings(cluster, "deploy")[0]
    start(cluster, 1, "a", accept_replay=True)
    assert (order(cluster, 50), listed(cluster, 2)) == ("a50", ["a50", "a1", "a7", "a50"])
