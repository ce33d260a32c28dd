"""No deploy counts on a sick member, or waits for one that it does not need."""

import math

import pytest

from octopii.replica.deploy.relay import CallRelay
from octopii.sim.world.client import STICKY_LIMITS
from octopii.wire.peer_messages import Diagnosis, Fitness, RelayedReply, Resource
from octopii.wire.requests import Consistency, Query, QueryReply, TransferLeader
from tests.replica.deploy.rollouts import Shop, active, is_ready, order, restart, roll, start, started
from tests.replica.deploys import warnings
from tests.replica.parts import Parts


def fix_diagnosis(node, fitness):
    node.replica.health.next_examination = math.inf
    if fitness is not Fitness.HEALTHY:
        node.replica.availability.set_diagnosis(Diagnosis(fitness, Resource.DISK))


def block(cluster, node_id, fault, says_so):
    """Let a node hang. One that does not say so has missed its own sickness."""
    node = cluster.nodes[node_id]
    if not says_so:
        fix_diagnosis(node, Fitness.HEALTHY)
    node.stall_disk(fault == "disk")
    node.slow_apply = 1e6 if fault == "apply" else 0.0
    for _ in range(7):
        cluster.clients[0].propose(Shop.order.encode(1))
        cluster.world.run(node.config.election_timeout)
    assert node.replica.availability.is_sick == says_so
    assert node.applier.state.index < cluster.leader.replica.raft.committed


def reasons(cluster, node_id):
    return "; ".join(cluster.nodes[node_id].replica.status.readiness.missing())


@pytest.mark.slow_variants
@pytest.mark.parametrize(("fault", "says_so"), [("apply", True), ("apply", False), ("disk", False)])
def test_a_rollout_waits_beside_a_stuck_follower_and_names_it(fault, says_so):
    """The next restart could leave only that node with the active program."""
    cluster = started()
    block(cluster, 2, fault, says_so)
    assert not restart(cluster, 3, "b")
    assert "the deploy needs node 2" in reasons(cluster, 3)
    assert order(cluster, 1) == "a1"


@pytest.mark.integration
@pytest.mark.parametrize(("fault", "seed"), [("disk", 1), ("apply", 1), ("apply", 2)])
def test_two_standbys_switch_without_the_stuck_member(fault, seed):
    """The first one was ready before the fault, so the rollout has stopped the last healthy active member."""
    cluster = started(seed=seed)
    assert restart(cluster, 3, "b")
    block(cluster, 2, fault, True)
    cluster.nodes[1].stop()
    call = cluster.client(at=3, limits=STICKY_LIMITS).propose(Shop.order.encode(2), timeout=30.0)
    cluster.world.run(1.0)
    assert ("no leader" if fault == "disk" else "the deploy needs node 2") in reasons(cluster, 3)
    assert restart(cluster, 1, "b")
    cluster.wait(call)
    assert Shop.order.decode(call.result[0]) == "b2"


@pytest.mark.integration
@pytest.mark.parametrize("says_so", [True, False])
def test_a_standby_moves_its_tunnel_away_from_a_stuck_member(says_so):
    """That member was the leader when the tunnel was opened."""
    cluster = started()
    assert restart(cluster, 3, "b")
    client = cluster.client(at=3, limits=STICKY_LIMITS)
    cluster.wait(client.propose(Shop.order.encode(2)))
    cluster.reply(cluster.nodes[1], TransferLeader(1, 2))
    block(cluster, 1, "apply", says_so)
    call = client.propose(Shop.order.encode(3), timeout=0.5)
    cluster.wait(call)
    assert call.error is None
    assert is_ready(cluster, 3)


@pytest.mark.integration
def test_no_commands_are_held_for_a_sick_standby():
    """The switch waits until it has recovered."""
    cluster = started()
    assert restart(cluster, 3, "b")
    block(cluster, 3, "disk", True)
    assert not restart(cluster, 2, "b")
    assert "the deploy needs node 3" in reasons(cluster, 2)
    assert not cluster.leader.replica.calls.proposals.held_for
    cluster.nodes[3].stall_disk(False)
    cluster.world.run_until(lambda: is_ready(cluster, 2))
    assert order(cluster, 1) == "b1"


@pytest.mark.integration
def test_a_sick_standby_that_leads_gives_way():
    """It applies no entry of its term, so the deploy would never decide to hand over."""
    cluster = started()
    assert restart(cluster, 3, "b")
    standby = cluster.nodes[3]
    standby.slow_apply = 1e6
    fix_diagnosis(standby, Fitness.SICK)
    cluster.leader.enter(lambda: cluster.leader.replica.raft.transfer_leader(3))
    cluster.wait_for_leader(among=(3,))
    assert order(cluster, 1) == "a1"


@pytest.mark.integration
def test_a_sick_member_that_still_applies_serves_if_no_other_can():
    """The standby hands over to it."""
    cluster = started()
    assert restart(cluster, 3, "b")
    fix_diagnosis(cluster.nodes[2], Fitness.SICK)
    cluster.nodes[2].slow_apply = 0.1
    cluster.world.run(0.5)
    cluster.nodes[1].kill()
    assert cluster.wait_for_leader().id == 3
    assert order(cluster, 1) == "a1"


@pytest.mark.integration
def test_a_slow_member_blocks_no_rollout():
    """It keeps up."""
    cluster = started()
    cluster.nodes[1].slow_sync = 0.06
    fix_diagnosis(cluster.nodes[1], Fitness.SLOW)
    assert roll(cluster, "b") == 0
    assert order(cluster, 1) == "b1"


def test_a_tunnel_stays_with_a_sick_member_while_its_query_runs():
    """The query would begin again at the next member."""
    parts = Parts()
    relay = CallRelay(parts.node, iter([7]))
    relay.use({2, 3})
    relay.pass_on("client", Query(request_id=1, consistency=Consistency.STALE, commands=[b""]), "")
    relay.handle_reply(2, RelayedReply(7, QueryReply(1, [], more=True)))
    relay.use({2, 3}, sick={2})
    relay.tick()
    assert relay.has_tunnel(7)
    parts.clock.now += 2 * parts.node.config.election_timeout
    relay.tick()
    assert not relay.has_tunnel(7)


def keep_ordering(cluster, seconds):
    for _ in range(2 * seconds):
        cluster.clients[0].propose(Shop.order.encode(1))
        cluster.world.run(0.5)


@pytest.mark.integration
@pytest.mark.parametrize("program", ["a", "b"], ids=["another voter", "giving up"])
def test_accepted_replay_does_not_replace_the_state_of_a_stuck_member(program):
    """The deploy names that member, and both of its remedies work."""
    cluster = started()
    assert restart(cluster, 3, "b")
    block(cluster, 2, "apply", True)
    cluster.nodes[1].kill()
    start(cluster, 3, "b", accept_replay=True)
    cluster.world.run(10.0)
    assert active(cluster) == "a"
    assert "node 2 has the state" in warnings(cluster, "deploy")[0]
    if program == "b":
        cluster.nodes[2].kill()
    start(cluster, 1, program)
    assert order(cluster, 2) == f"{program}2"


def beside_a_slow_disk():
    """Return a cluster in which node 2 is sick, and node 3 stands by."""
    cluster = started(election_timeout=1.0)
    cluster.nodes[2].slow_sync = 0.3
    keep_ordering(cluster, 6)
    start(cluster, 3, "b")
    keep_ordering(cluster, 4)
    assert cluster.nodes[2].replica.availability.is_sick
    return cluster


@pytest.mark.integration
def test_slow_disk_that_keeps_up_blocks_no_rollout():
    """The standby also stays ready while that node is the last active one."""
    cluster = beside_a_slow_disk()
    assert is_ready(cluster, 3)
    cluster.nodes[1].stop()
    keep_ordering(cluster, 2)
    assert cluster.nodes[2].replica.availability.is_sick
    assert is_ready(cluster, 3)


@pytest.mark.integration
def test_standby_with_a_slow_disk_delays_the_switch_but_does_not_prevent_it():
    """The switch needs that standby. If its waits made it sick, the deploy would wait until the disk is repaired."""
    cluster = started(election_timeout=1.0)
    assert restart(cluster, 3, "b")
    cluster.nodes[2].slow_sync = 1.0
    start(cluster, 2, "b")
    keep_ordering(cluster, 15)
    assert active(cluster) == "b"
    assert [call.error for call in cluster.clients[0].calls if call.error] == []


@pytest.mark.integration
def test_sick_successor_does_not_hand_back_to_a_stopping_leader():
    """One election is enough."""
    cluster = beside_a_slow_disk()
    term = cluster.leader.replica.raft.term
    cluster.nodes[1].stop()
    keep_ordering(cluster, 3)
    assert cluster.nodes[2].replica.raft.term == term + 1


@pytest.mark.integration
def test_command_that_is_slow_on_all_active_members_leaves_a_standby_ready():
    """That holds until the calls behind it time out."""
    cluster = started()
    assert restart(cluster, 3, "b")
    cluster.nodes[1].slow_apply = cluster.nodes[2].slow_apply = 60.0
    keep_ordering(cluster, 4)
    assert is_ready(cluster, 3)
    keep_ordering(cluster, 3)
    assert not is_ready(cluster, 3)


def with_a_stuck_standby():
    cluster = started()
    assert restart(cluster, 3, "b")
    cluster.nodes[3].slow_apply = 1e6
    cluster.nodes[2].stop()
    start(cluster, 2, "b")
    calls = []
    for _ in range(12):
        calls.append(cluster.clients[0].propose(Shop.order.encode(1), timeout=7.0))
        cluster.world.run(1.0)
    return cluster, calls


@pytest.mark.integration
def test_a_standby_that_falls_behind_fails_no_call_and_is_named():
    """It was ready before, so the leader has begun to hold commands for it."""
    cluster, calls = with_a_stuck_standby()
    assert all(call.result is not None for call in calls)
    assert "waits for node 3 to catch up" in cluster.leader.replica.deploy.switch.problem


@pytest.mark.integration
def test_a_deploy_continues_after_a_restart_of_the_standby_that_was_behind():
    """The manual names this remedy."""
    cluster, _ = with_a_stuck_standby()
    cluster.nodes[3].kill()
    cluster.nodes[3].slow_apply = 0.0
    start(cluster, 3, "b")
    cluster.world.run(5.0)
    assert order(cluster, 1) == "b1"


@pytest.mark.integration
def test_a_standby_that_is_behind_is_not_blamed_before_a_switch_is_due():
    """The deploy waits for the next restart then."""
    cluster = started()
    assert restart(cluster, 3, "b")
    cluster.nodes[3].slow_apply = 1e6
    order(cluster, 1)
    cluster.world.run(6.0)
    switch = cluster.leader.replica.deploy.switch
    assert (switch.behind, switch.problem) == ({3}, "")
