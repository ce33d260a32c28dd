"""A deploy neither hides what the checks of `integrity/` have found, nor is it blocked by a member that has halted."""

from functools import partial

import pytest

from tests.replica.deploy.marks import Marks
from tests.replica.deploy.rollouts import PROGRAMS, active, order, restart, start, started, states
from tests.replica.deploys import add_learner, halted, outcome, result, running, take_snapshots

FIXED = partial(Marks, b"b")


def marking(*machines, **settings):
    cluster = running(*machines, code="a", rolling_deploys=True, **settings)
    cluster.world.run_until(lambda: set(states(cluster)) == {"active"})
    return cluster


@pytest.mark.slow
def test_the_snapshot_of_a_member_that_has_diverged_is_not_inherited():
    """It was taken before the comparison, and no command follows it."""
    cluster = marking(Marks, Marks, partial(Marks, b"X"), digest_interval=3.0, result_checks="majority")
    assert result(cluster, b"1") == b"a1"
    take_snapshots(cluster, 3)
    cluster.world.run_until(lambda: 3 in halted(cluster))
    assert restart(cluster, 3, "b", FIXED)
    assert restart(cluster, 2, "b", FIXED)
    cluster.world.run(1.0)
    assert [outcome(cluster, b"", at=each).result for each in cluster.nodes] == [[b"a1"]] * 3


@pytest.mark.slow
def test_a_leader_that_has_halted_hands_over_to_a_standby():
    """A command has halted all members, and the operator starts the correction on the followers."""
    cluster = marking(Marks, Marks, Marks)
    cluster.client().propose(b"poison", timeout=1.0)
    cluster.world.run_until(lambda: len(halted(cluster)) == 3)
    cluster.world.run(2.0)
    for node in cluster.followers:
        start(cluster, node.id, "b", FIXED, accept_replay=True)
    cluster.world.run(6.0)
    assert active(cluster) == "b"
    assert result(cluster, b"1") == b"bpoisonb1"


def test_a_new_member_with_the_same_name_and_other_code_needs_a_confirmation():
    """The name does not show that it gives the commands after its snapshot another effect."""
    cluster = started(program="shop", log_keep_entries=0)
    cluster.world.run(1.0)  # for a comparison
    take_snapshots(cluster)
    order(cluster, 5)
    add_learner(cluster, 4, PROGRAMS["c"], "c")
    learner = cluster.nodes[4]
    availability = learner.replica.availability
    cluster.world.run_until(lambda: "c5" in learner.applier.state_machine.orders)
    cluster.world.run_until(lambda: availability.failure or availability.refusal is None)
    assert availability.failure is not None
