"""Acknowledged state survives any edit of the code, or the node refuses to serve."""

import pytest

from octopii import NotApplied, TypedStateMachine, command, migrates
from octopii.base.advice import IF_EDITED_FOR_RELEASE
from octopii.machines import KvStateMachine
from octopii.replica.integrity.checkpointer import CHECKPOINT_SECONDS
from octopii.sim.world.node import Release
from tests.replica.deploys import (
    add_learner,
    deploy,
    halted,
    outcome,
    result,
    running,
    warnings,
)
from tests.replica.integrity.banks import CALLS, HARMFUL, HARMLESS, OLD, WITHDRAW, balances, bank, started
from tests.support.sampling import representatives


def kill_all(cluster, *, after=0.0):
    cluster.world.run(after)
    for node in cluster.nodes.values():
        node.kill()


@pytest.mark.parametrize("edit", HARMFUL)
def test_after_a_clean_stop_nothing_is_replayed(edit):
    """The snapshot of the stop has all commands."""
    cluster = started(1)
    deploy(cluster, 1, HARMFUL[edit], code="b")
    assert balances(cluster) == [90]


@pytest.mark.slow
@pytest.mark.parametrize("edit", HARMLESS)
def test_a_replay_that_matches_the_checkpoint_needs_no_flag(edit):
    """Harmless edits leave the digests as they are."""
    cluster = started(1)
    kill_all(cluster, after=2 * CHECKPOINT_SECONDS)
    deploy(cluster, 1, HARMLESS[edit], code="b")
    assert balances(cluster) == [90]


@pytest.mark.slow_variants
@pytest.mark.parametrize("code", ["a", "b"])
@pytest.mark.parametrize(("edit", "what"), [("fee", "the field 'account'"), ("check", "outcomes of commands")])
def test_another_replay_is_refused_and_the_earlier_code_still_has_the_state(edit, what, code):
    """Also if the hash misses the edit, as with a new version of a library. A clean stop then saves nothing."""
    cluster = started(1)
    kill_all(cluster, after=2 * CHECKPOINT_SECONDS)
    deploy(cluster, 1, HARMFUL[edit], code=code)
    error = outcome(cluster, OLD.balance.encode(), at=1).error
    assert isinstance(error, NotApplied)
    assert what in str(error)
    assert "--accept-replay" in str(error)
    deploy(cluster, 1, OLD, code="a")
    assert balances(cluster) == [90]


@pytest.mark.slow
def test_no_snapshot_replaces_the_log_before_the_replay_has_reached_its_checkpoint():
    """The state may still turn out to be wrong."""
    cluster = started(1, max_append_bytes=4096)
    for _ in range(10):
        result(cluster, *[WITHDRAW] * 300)
    kill_all(cluster, after=2 * CHECKPOINT_SECONDS)
    node = cluster.nodes[1]
    node.state_machine_factory = HARMFUL["fee"]
    node.start()
    cluster.world.run_until(lambda: node.replica.core.pipeline.applied_index > 0)
    assert not node.replica.snapshots.snapshotter.can_begin


@pytest.mark.slow
def test_a_machine_on_bytes_is_checked_by_its_results():
    """It has no digests of writes."""

    class Shouting(KvStateMachine):
        def apply(self, command):
            return super().apply(command) + b"!"

    cluster = running(KvStateMachine, code="a")
    result(cluster, b"SET a 1")
    kill_all(cluster, after=2 * CHECKPOINT_SECONDS)
    deploy(cluster, 1, Shouting, code="b")
    assert "differs in the outcomes of commands" in halted(cluster)[1]


@pytest.mark.slow_variants
@pytest.mark.parametrize("program", [HARMFUL["fee"], bank(account=["points"])])
def test_what_cannot_be_checked_needs_the_flag(program):
    """The command follows the checkpoint, or the type of its field has changed."""
    cluster = started(1)
    cluster.world.run(0.3)
    result(cluster, WITHDRAW)
    kill_all(cluster, after=0.0 if program is HARMFUL["fee"] else 2 * CHECKPOINT_SECONDS)
    deploy(cluster, 1, program, code="b")
    assert halted(cluster)
    deploy(cluster, 1, program, code="b", accept_replay=True)
    assert balances(cluster) == [76 if program is HARMFUL["fee"] else 80]
    assert "remove it" in warnings(cluster, "accept-replay")[0]
    kill_all(cluster)
    deploy(cluster, 1, program, code="b", accept_replay=False)
    assert not halted(cluster)


@pytest.mark.slow
def test_a_stop_before_the_replay_does_not_vouch_for_the_tail():
    """The old code is started after a crash, and stopped before it has a leader."""
    cluster = started(3)
    kill_all(cluster)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, OLD, code="a")
        cluster.nodes[node_id].stop()
    for node_id in cluster.nodes:
        deploy(cluster, node_id, HARMFUL["fee"], code="b")
    assert balances(cluster) == [None] * 3


def test_data_without_a_checkpoint_is_accepted_once():
    """Release 1.0 has written none."""
    cluster = started(1)
    cluster.nodes[1].replica.directory.log.delete_topic("group-1/checkpoint")
    kill_all(cluster)
    deploy(cluster, 1, OLD, code="b")
    assert balances(cluster) == [90]
    kill_all(cluster)
    deploy(cluster, 1, HARMFUL["fee"], code="c")
    assert balances(cluster) == [None]


@pytest.mark.slow
@pytest.mark.parametrize("crashes", representatives([False, True], True))
@pytest.mark.parametrize("program", [*HARMLESS.values(), bank(account=["points"])])
def test_harmless_edits_halt_nobody_in_a_rolling_restart(program, crashes):
    """Each node misses commands while it is down, which the others confirm."""
    cluster = started(3)
    for node in cluster.nodes.values():
        (node.kill if crashes else node.stop)()
        result(cluster, *CALLS)
        deploy(cluster, node.id, program, code="b")
        result(cluster, *CALLS)
        assert not warnings(cluster, "divergence", "apply", "unconfirmed")
    assert balances(cluster) == [30] * 3
    assert cluster.leader.replica.integrity.divergence.unchecked_fields == []


@pytest.mark.slow
def test_what_is_applied_does_not_depend_on_the_size_of_errors():
    """With their arguments, the errors would fill the session on one node only."""
    cluster = running(OLD, OLD, HARMLESS["declared error"])
    client = cluster.client()
    result(cluster, WITHDRAW)
    calls = []
    for _ in range(12):
        calls.append(client.propose(*[OLD.withdraw.encode(5000)] * 100, WITHDRAW))
        cluster.world.run(0.0001)
    cluster.wait(*calls)
    cluster.settle()
    assert len({node.applier.state.sessions.cached_bytes for node in cluster.nodes.values()}) == 1
    assert not warnings(cluster, "divergence")


@pytest.mark.slow
def test_results_of_the_same_type_are_compared_and_others_are_unchecked():
    """The status and the report name the command."""
    cluster = running(OLD, OLD, HARMLESS["field of a result"])
    result(cluster, *CALLS)
    assert not warnings(cluster, "divergence")
    assert cluster.leader.replica.status.report()["digest"]["unchecked_fields"] == ["statement()"]

    def lottery(number):
        class Lottery(TypedStateMachine, transactional=False):
            @command
            def draw(self) -> int:
                return number

        return Lottery

    cluster = running(lottery(1), lottery(1), lottery(2))
    result(cluster, lottery(1).draw.encode())
    assert "returned different results from 'draw()'" in warnings(cluster, "divergence-3")[0]


@pytest.mark.slow
def test_a_difference_that_arose_while_a_field_was_unchecked_is_found_without_a_further_write():
    """The new baseline has the hash of the whole field."""
    cluster = started(3, digest_interval=0.5)
    deploy(cluster, 1, bank(fee=2, account=["points"]), code="b")
    result(cluster, WITHDRAW)
    assert not warnings(cluster, "divergence")
    for node_id in (2, 3):
        deploy(cluster, node_id, bank(fee=2, account=["points"]), code="b")
    assert "different values to the field 'account'" in warnings(cluster, "divergence")[0]
    assert len(set(balances(cluster)) - {None}) == 1


@pytest.mark.slow
def test_a_replay_into_a_field_of_another_type_is_replaced_or_compared_as_a_whole():
    """The first node has no peer with that type, and takes a snapshot. The second can compare itself with the first."""
    cluster, program = running(OLD, OLD, OLD, code="a"), bank(fee=2, account=["points"])
    result(cluster, WITHDRAW)
    cluster.world.run(2 * CHECKPOINT_SECONDS)
    first = cluster.leader
    for node in (first, cluster.followers[0]):
        node.kill()
        deploy(cluster, node.id, program, code="b")
        cluster.world.run(2.0)
    assert first.applier.state_machine.account.balance == 90
    assert sorted(balances(cluster), key=str) == [90, 90, None]
    assert list(halted(cluster)) == [node.id]


def test_a_new_member_that_has_to_replay_with_other_code_takes_a_snapshot():
    """The leader has none when it joins."""
    cluster = started(1)
    kill_all(cluster, after=2 * CHECKPOINT_SECONDS)
    deploy(cluster, 1, OLD, code="b")
    add_learner(cluster, 2, HARMFUL["fee"], code="b")
    node = cluster.nodes[2]
    cluster.world.run_until(lambda: node.applier.state.index > 5 and node.replica.availability.refusal is None)
    assert node.replica.statistics.applied_commands > 0
    assert balances(cluster) == [90] * 2


@pytest.mark.slow
def test_nodes_that_stopped_a_few_commands_earlier_take_the_state_of_the_last_one():
    """All are stopped under load, and started with a changed command."""
    cluster = started(3)
    first = cluster.followers[0]
    first.stop()
    result(cluster, WITHDRAW)
    cluster.world.run(0.1)
    for node in cluster.nodes.values():
        if node.up:
            node.stop()
    for node_id in sorted(cluster.nodes, key=lambda node_id: node_id != first.id):
        deploy(cluster, node_id, HARMFUL["fee"], code="b")
    assert balances(cluster) == [80] * 3


@pytest.mark.slow
@pytest.mark.parametrize("have_halted", [False, True])
def test_a_majority_that_returns_with_the_earlier_code_does_not_outvote_what_the_new_one_has_acknowledged(have_halted):
    """If they have halted before, they know that even without hearing from the third."""
    cluster = started(3)
    last, *others = cluster.leader, *cluster.followers
    for node in others if have_halted else ():
        node.stop()
        result(cluster, WITHDRAW)
        deploy(cluster, node.id, HARMFUL["fee"], code="b")
    deploy(cluster, last.id, HARMFUL["fee"], code="b")
    if not have_halted:
        others[0].stop()
        cluster.world.run(1.0)
        others[1].slow_apply = 5.0
    acknowledged = outcome(cluster, OLD.balance.encode(), at=last.id)
    cluster.client(at=last.id).propose(WITHDRAW)
    cluster.world.run_until(
        lambda: last.applier.state_machine.account.balance < OLD.balance.decode(acknowledged.result[0])
    )
    expected = last.applier.state_machine.account.balance
    for node in others:
        if node.up:
            node.kill()
        node.slow_apply = 0.0
    if have_halted:
        last.kill()
    for node in others:
        deploy(cluster, node.id, OLD, code="a")
    if have_halted:
        deploy(cluster, last.id, HARMFUL["fee"], code="b")
    assert sorted(balances(cluster), key=str) == [expected, None, None]


@pytest.mark.slow
def test_members_with_different_code_start_again_after_all_have_crashed():
    """Each sees that the others have other code, and none waits for them."""
    cluster = started(3)
    deploy(cluster, 1, OLD, code="b")
    deploy(cluster, 2, OLD, code="c")
    result(cluster, WITHDRAW)
    kill_all(cluster, after=0.5)
    for node in cluster.nodes.values():
        node.start()
    assert balances(cluster) == [80] * 3


@pytest.mark.slow
def test_a_new_member_does_not_skip_a_migration():
    """A replay from entry 1 would."""

    class Cents(OLD):
        snapshot_version = 2

        @migrates(from_version=1)
        def count_cents(self, state: dict) -> dict:
            return {"account": {"balance": state["account"]["balance"] * 100}}

    cluster = started(1)
    deploy(cluster, 1, Cents, code="b")
    add_learner(cluster, 2, Cents, code="b")
    node = cluster.nodes[2]
    cluster.world.run_until(lambda: node.applier.state.index > 5 and node.replica.availability.refusal is None)
    assert balances(cluster) == [9000] * 2


@pytest.mark.slow
def test_a_deploy_is_not_blamed_for_a_divergence_after_the_members_have_agreed():
    """The node remembers that across a restart, and resyncs."""
    cluster = started(3, on_divergence="resync", digest_interval=0.5)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, OLD, code="b")
        result(cluster, WITHDRAW)
    cluster.world.run(2.0)
    node = cluster.followers[0]
    node.stop()
    result(cluster, WITHDRAW)
    deploy(cluster, node.id, HARMFUL["fee"], code="b")  # as with another version of a library
    cluster.world.run(3.0)
    assert balances(cluster) == [50] * 3


@pytest.mark.slow
def test_the_last_snapshot_of_the_earlier_code_outlives_restarts():
    """Going back starts from it."""
    cluster = started(1)
    for code in "abbbccc":
        result(cluster, WITHDRAW)
        deploy(cluster, 1, OLD, code=code)
        if code == "b":
            last = cluster.leader.applier.state.index
    deploy(cluster, 1, OLD, code="c")
    assert max(each.index for each in cluster.leader.replica.directory.snapshots.earlier if each.code == "b") >= last


@pytest.mark.slow
def test_a_node_that_catches_up_with_another_effect_never_serves():
    """It keeps its data although it may resync, and is right again with the earlier code."""
    cluster = started(3, on_divergence="resync")
    cluster.nodes[3].stop()
    result(cluster, WITHDRAW)
    cluster.nodes[3].state_machine_factory, cluster.nodes[3].release = HARMFUL["fee"], Release("b")
    cluster.nodes[3].start()
    assert balances(cluster) == [80, 80, None]
    assert "different code (node 1 ran a, node 2 ran a, node 3 ran b)" in halted(cluster)[3]
    deploy(cluster, 3, OLD, code="a")
    assert balances(cluster) == [80] * 3


@pytest.mark.slow
def test_a_majority_that_replays_with_new_code_does_not_outvote_the_last_right_node():
    """Unconfirmed members have no say."""
    cluster = started(3, on_divergence="resync")
    cluster.world.run(0.3)
    result(cluster, WITHDRAW)
    cluster.nodes[2].kill()
    cluster.nodes[3].kill()
    for node_id in (2, 3):
        deploy(cluster, node_id, HARMFUL["fee"], code="b")
    assert balances(cluster) == [80, None, None]


@pytest.mark.slow
def test_if_all_crash_one_member_with_the_earlier_code_confirms_the_others():
    """Until then they wait, and say why."""
    cluster = started(3)
    kill_all(cluster)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, HARMLESS["error text"], code="b")
    assert balances(cluster) == [None] * 3
    assert ["no other member has confirmed it" in text for text in warnings(cluster, "unconfirmed")] == [True] * 3
    deploy(cluster, 2, OLD, code="a")
    assert balances(cluster) == [90] * 3


@pytest.mark.parametrize(("members", "warning"), [(1, "apply"), (3, "unconfirmed")])
def test_advice_after_a_crash_says_that_the_earlier_code_may_need_the_previous_release(members, warning):
    cluster = started(members)
    kill_all(cluster)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, HARMLESS["error text"], code="b")
    assert balances(cluster) == [None] * members
    text = warnings(cluster, warning)[0]
    assert text.index(IF_EDITED_FOR_RELEASE) < text.index("--accept-replay")


def test_if_all_crash_one_member_with_the_flag_confirms_the_others():
    """All have the state that the new code makes of the log."""
    cluster = started(3)
    kill_all(cluster)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, HARMFUL["fee"], code="b", accept_replay=node_id == 3)
    assert balances(cluster) == [88] * 3


@pytest.mark.slow
def test_commands_in_flight_at_a_clean_stop_of_all_nodes_need_no_flag():
    """They are in the logs, and nobody has applied them."""
    cluster = started(3)
    cluster.settle()
    leader = cluster.leader
    for node in cluster.followers:
        node.stop()
    last = leader.replica.store.last_index()
    cluster.clients[0].propose(WITHDRAW, timeout=0.2)
    cluster.world.run(0.25)
    assert leader.replica.store.last_index() > last
    leader.stop()
    for node in sorted(cluster.nodes.values(), key=lambda node: node is not leader):
        deploy(cluster, node.id, HARMFUL["fee"], code="b")
    assert balances(cluster) == [78] * 3


@pytest.mark.slow
def test_members_with_different_code_that_disagree_say_so_and_discard_nothing():
    """The leader's state counts, also against a majority. The operator can then give up the state of that majority."""
    cluster = started(3, on_divergence="resync")
    for node_id in (2, 3):
        deploy(cluster, node_id, HARMFUL["fee"], code="b")
    result(cluster, WITHDRAW)
    cluster.world.run(3.0)
    assert "they ran different code (node 1 ran a, node 2 ran b)" in halted(cluster)[2]
    assert [node.applier.state_machine.account.balance for node in cluster.nodes.values()] == [80, 78, 78]
    members = cluster.leader.replica.status.report()["members"]
    assert [member["code"] for member in members.values()] == ["a", "b", "b"]
    deploy(cluster, 1, HARMFUL["fee"], code="b")
    for node_id in (2, 3):
        deploy(cluster, node_id, HARMFUL["fee"], code="b", accept_replay=True)
    assert balances(cluster) == [80] * 3


class WithoutStatement(OLD):
    removed_commands = ("statement",)
    statement = None


@pytest.mark.slow
@pytest.mark.parametrize("program", [HARMFUL["fee"], WithoutStatement])
def test_a_new_member_does_not_replay_commands_of_earlier_code(program):
    """The log begins at entry 1, but it gets a snapshot."""
    cluster = started(3)
    for node_id in (1, 2, 3):
        deploy(cluster, node_id, program, code="b")
    add_learner(cluster, 4, program, code="b")
    node = cluster.nodes[4]
    cluster.world.run_until(lambda: node.applier.state.index > 5 and node.replica.availability.refusal is None)
    assert node.applier.state_machine.account.balance == 90
    assert node.replica.statistics.applied_commands == 0
    assert balances(cluster) == [90] * 4


def test_new_code_is_on_disk_before_it_serves():
    """Otherwise the earlier code would replay its commands unchecked after a power loss."""
    cluster = started(3)
    node = cluster.followers[0]
    node.stop()
    node.state_machine_factory, node.release = HARMFUL["fee"], Release("b")
    node.start()
    cluster.world.run_until(lambda: node.replica.directory.checkpoints.newest.code == "b")
    node.stall_disk(True)
    cluster.world.run(2.0)
    assert node.replica.availability.refusal is not None
    node.stall_disk(False)
    assert balances(cluster) == [90] * 3
