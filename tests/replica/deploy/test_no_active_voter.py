"""Without a voter that runs the active program, the cluster switches if that contradicts no answer, or else waits."""

import pytest

from octopii.base.advice import IF_EDITED_FOR_RELEASE
from octopii.base.durability import Milliseconds, SyncEach
from octopii.wire.requests import (
    ChangeMembership,
    Consistency,
    Done,
    MemberChange,
    MemberOperation,
    Query,
    QueryReply,
)
from tests.replica.deploy.rollouts import (
    PROGRAMS,
    Shop,
    active,
    kill_all,
    listed,
    order,
    restart,
    start,
    start_all,
    started,
    states,
    stopped_with_an_unanswered_order,
)
from tests.replica.deploys import add_learner, halted, outcome, warnings


@pytest.mark.integration
def test_nodes_that_have_stopped_earlier_get_the_snapshot_of_the_last():
    """After clean stops, all nodes can start with the next program at once."""
    cluster = started()
    cluster.nodes[1].stop()
    order(cluster, 20)
    for node_id in (2, 3):
        cluster.nodes[node_id].stop()
    start_all(cluster, "b")
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", "a20"]] * 3
    assert order(cluster, 1) == "b1"


def test_a_command_that_nobody_has_answered_is_repeated_under_the_next_program():
    """The switch cancels it, and its client sends it again."""
    cluster = started(2)
    _, call = stopped_with_an_unanswered_order(cluster)
    start_all(cluster, "b")
    cluster.wait(call)
    assert Shop.order.decode(call.result[0]) == "b5"
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", "b5"]] * 2


@pytest.mark.integration
def test_an_absent_member_may_have_answered_everything():
    """The last order cannot be cancelled before all members have reported."""
    cluster = started()
    leader, _ = stopped_with_an_unanswered_order(cluster)
    absent, other = cluster.nodes.keys() - {leader.id}
    for node_id in (leader.id, other):
        start(cluster, node_id, "b")
    assert "start one voter with that program" in "".join(warnings(cluster, "deploy") + warnings(cluster, "deploy"))
    start(cluster, absent, "b")
    assert order(cluster, 1) == "b1"


@pytest.mark.integration
def test_a_removed_member_may_have_answered_everything_before_its_removal():
    """The others have answered less, so their reports alone would cancel its last order."""
    cluster = started()
    assert restart(cluster, 3, "b")
    assert not restart(cluster, 2, "c")
    order(cluster, 20)
    cluster.nodes[1].kill()
    remove = ChangeMembership(1, [MemberChange(operation=MemberOperation.REMOVE, node_id=1)])
    cluster.world.run(2.0)
    assert isinstance(cluster.reply(cluster.wait_for_leader(), remove), Done)
    assert not restart(cluster, 2, "b")
    assert (active(cluster), states(cluster)) == ("a", ["waiting"] * 2)
    assert restart(cluster, 2, "a")
    assert listed(cluster, 3) == ["a50", "a20"]


@pytest.mark.integration
@pytest.mark.parametrize("returning", [1, 2, 3])
def test_after_a_kill_of_all_the_cluster_waits_for_one_node_with_the_old_program(returning):
    """Any one node can bring the state back, and the deploy then completes by itself."""
    cluster = started()
    kill_all(cluster)
    start_all(cluster, "b")
    assert states(cluster) == ["waiting"] * 3
    assert listed(cluster, 1) is None
    (warning,) = warnings(cluster, "deploy")
    assert "active program a" in warning
    start(cluster, returning, "a")
    cluster.world.run(3.0)
    assert (order(cluster, 1), listed(cluster, 1)) == ("b1", ["a50", "b1"])
    assert warnings(cluster, "") == warnings(cluster, "standby")


def test_operators_are_told_to_try_the_old_program_before_a_replay():
    """That program may start only with the previous release."""
    cluster = started()
    kill_all(cluster)
    start_all(cluster, "b")
    (text,) = warnings(cluster, "deploy")
    assert text.index(IF_EDITED_FOR_RELEASE) < text.index("one voter once with --accept-replay")


def test_callers_are_sent_to_the_status():
    cluster = started()
    kill_all(cluster)
    start_all(cluster, "b")
    for each in cluster.nodes:
        assert "`octopii status` names the ways out" in str(outcome(cluster, Shop.listed.encode(), at=each).error)


@pytest.mark.integration
@pytest.mark.parametrize("accepting", [1, 2, 3])
def test_one_node_can_vouch_for_its_replay(accepting):
    """The others get its state, which also outlasts the next kill."""
    cluster = started()
    kill_all(cluster)
    start_all(cluster, "c")
    start(cluster, accepting, "c", accept_replay=True)
    assert order(cluster, 1) == "c1"
    kill_all(cluster)
    start_all(cluster, "c")
    assert [listed(cluster, each) for each in cluster.nodes] == [["c50", "c1"]] * 3


@pytest.mark.integration
@pytest.mark.parametrize(("is_killed", "count"), [(True, 1), (False, 0)])
def test_a_switch_warns_only_if_it_accepts_a_replay(is_killed, count, caplog):
    cluster = started(1)
    assert restart(cluster, 1, "c", kills=is_killed, accept_replay=True)
    assert caplog.text.count("gives up what program a has acknowledged") == count


@pytest.mark.integration
def test_a_replay_does_not_count_while_a_voter_has_the_state():
    """A forgotten `accept_replay` rewrites nothing in a rollout."""
    cluster = started()
    for node_id in cluster.nodes:
        assert restart(cluster, node_id, "c", kills=True, accept_replay=True)
    assert listed(cluster, 1) == ["a50"]


@pytest.mark.integration
def test_second_node_vouches_if_the_first_is_killed_right_after_its_switch():
    cluster = started()
    kill_all(cluster)
    for node_id in (1, 2):
        start(cluster, node_id, "c", accept_replay=True)
    standbys = [cluster.nodes[node_id].replica.deploy.standby for node_id in (1, 2)]
    cluster.world.run_until(lambda: any(each.runs_active and each.standing.active.name for each in standbys))
    first = cluster.leader
    first.kill()
    start(cluster, first.id, "c")
    cluster.world.run(10.0)
    assert listed(cluster, 1) == ["c50"]


def deploy_and_fall_back(cluster):
    """Deploy "b" on nodes 2 and 3, and place an order. Then kill them, and start them with "a"."""
    for node_id in (2, 3):
        restart(cluster, node_id, "b")
    cluster.world.run_until(lambda: active(cluster) == "b")
    assert order(cluster, 1) == "b1"
    for node_id in (2, 3):
        cluster.nodes[node_id].kill()
    for node_id in (2, 3):
        start(cluster, node_id, "a")
    cluster.world.run(4.0)


@pytest.mark.integration
@pytest.mark.parametrize("code", ["a", "c"], ids=["active", "standby"])
def test_accepted_replay_does_not_cover_a_later_deploy(code):
    cluster = started()
    assert restart(cluster, 1, code, accept_replay=True)
    deploy_and_fall_back(cluster)
    assert listed(cluster, 1) is None
    assert states(cluster) == ["waiting"] * 3


def missed_two_deploys():
    """Node 1 accepts a replay with "c", and misses the deploys of "b" and "c". The others then go back to "b"."""
    cluster = started()
    assert restart(cluster, 1, "c", accept_replay=True)
    cluster.world.run(1.0)
    cluster.world.network.isolate(1)
    cluster.world.run(1.5)
    for number, code in enumerate("bc", 1):
        for node_id in (2, 3):
            restart(cluster, node_id, code)
        cluster.world.run_until(lambda code=code: cluster.leader is not None and active(cluster) == code)
        assert order(cluster, number) == f"{code}{number}"
    for node_id in (2, 3):
        cluster.nodes[node_id].kill()
    for node_id in (2, 3):
        start(cluster, node_id, "b")
    cluster.world.network.restore_all_links()
    cluster.world.run(6.0)
    return cluster


@pytest.mark.integration
def test_accepted_replay_does_not_cover_a_deploy_before_that_of_its_own_program():
    cluster = missed_two_deploys()
    assert listed(cluster, 1) is None
    assert states(cluster) == ["preparing", "waiting", "waiting"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("node_id", "accepts", "orders"),
    [(2, False, ["a50", "b1", "c2"]), (1, True, ["a50", "c1", "c2"])],
    ids=["program", "flag"],
)
def test_remedy_works_after_two_missed_deploys(node_id, accepts, orders):
    cluster = missed_two_deploys()
    start(cluster, node_id, "c", accept_replay=accepts)
    cluster.world.run(6.0)
    assert listed(cluster, node_id) == orders


@pytest.mark.integration
def test_accepted_replay_of_the_only_member_does_not_cover_a_deploy_after_the_cluster_has_grown():
    cluster = started(1)
    assert restart(cluster, 1, "a", accept_replay=True)
    for node_id in (2, 3):
        add_learner(cluster, node_id, Shop, "a")
        cluster.world.run(2.0)
        promotion = MemberChange(operation=MemberOperation.PROMOTE, node_id=node_id)
        assert isinstance(cluster.reply(cluster.leader, ChangeMembership(1, [promotion])), Done)
    deploy_and_fall_back(cluster)
    assert listed(cluster, 1) is None
    assert states(cluster) == ["waiting"] * 3


@pytest.mark.integration
@pytest.mark.parametrize(
    ("node_id", "code", "accepts", "second"), [(2, "b", False, "b1"), (1, "a", True, "a1")], ids=["program", "flag"]
)
def test_remedy_works_beside_an_earlier_accepted_replay(node_id, code, accepts, second):
    cluster = started()
    assert restart(cluster, 1, "a", accept_replay=True)
    deploy_and_fall_back(cluster)
    start(cluster, node_id, code, accept_replay=accepts)
    cluster.world.run(4.0)
    assert [listed(cluster, each) for each in cluster.nodes] == [["a50", second]] * 3


@pytest.mark.integration
@pytest.mark.parametrize("fsync_schedule", [SyncEach(), Milliseconds(20)], ids=repr)
def test_node_that_has_missed_the_switch_can_vouch_for_its_replay(fsync_schedule):
    """It starts as an active member. Without `SyncEach`, the leader does not even tell it where the log ends."""
    cluster = started(5, fsync_schedule=fsync_schedule)
    cluster.nodes[1].stop()
    for node_id in (2, 3, 4):
        start(cluster, node_id, "b")
    cluster.world.run_until(lambda: cluster.leader is not None and active(cluster) == "b")
    assert order(cluster, 1) == "b1"
    kill_all(cluster)
    for node_id in (2, 3, 4, 5):
        start(cluster, node_id, "a")
        cluster.world.network.slow_down(node_id, 1, 0.1)
    cluster.world.run(3.0)
    start(cluster, 1, "a", accept_replay=True)
    cluster.world.run(6.0)
    assert listed(cluster, 1) == ["a50", "a1"]


def test_the_only_member_goes_on_if_its_checkpoint_confirms_the_replay():
    """A harmless edit needs no operator after a kill, and a harmful one is refused."""
    cluster = started(1)
    kill_all(cluster)
    assert restart(cluster, 1, "b", Shop)
    assert (active(cluster), order(cluster, 1)) == ("b", "a1")
    kill_all(cluster)
    assert not restart(cluster, 1, "c")
    assert "--accept-replay" in cluster.nodes[1].replica.availability.halt_text
    assert restart(cluster, 1, "b", Shop)
    assert listed(cluster, 1) == ["a50", "a1"]


def test_the_only_member_does_not_vouch_for_commands_after_its_checkpoint():
    """It may have answered them, and nothing shows their effect."""
    cluster = started(1)
    cluster.world.run(0.3)
    order(cluster, 20)
    assert not restart(cluster, 1, "c", PROGRAMS["a"], kills=True)
    assert "cannot check" in halted(cluster)[1]


@pytest.mark.integration
def test_a_former_standby_answers_nothing_before_it_has_an_active_leader():
    """The leader may have used its promise to cancel the last commands."""
    cluster = started()
    assert restart(cluster, 3, "b")
    kill_all(cluster)
    for node_id, answers in ((1, True), (3, False)):
        start(cluster, node_id, "a")
        stale = Query(request_id=1, consistency=Consistency.STALE, commands=[Shop.listed.encode()])
        assert isinstance(cluster.reply(cluster.nodes[node_id], stale), QueryReply) == answers
        cluster.nodes[node_id].kill()
