"""After a deploy has added a field, all members undo the command of a caller that would reset it."""

import pytest

from octopii.machines import CompositeStateMachine
from octopii.typed.call_marks import ENCODED_REFUSAL
from octopii.version import CLUSTER_VERSION, LACKING_FIELDS_VERSION
from octopii.wire.entries import DeclaredErrorResult
from tests.replica.calls.idempotent_calls import once
from tests.replica.deploy.precopies import Rollout, program, prolong_catching_up, typed
from tests.replica.deploy.rollouts import kill_all, roll, start_all, states
from tests.replica.deploys import deploy, halted, result, running, warnings
from tests.typed.profiles import NEW, OLD, saving, user

BLOCKED = user(NEW, "eve", "first", True)


def deployed():
    """Return a cluster that has switched to the new class, and then has blocked a user."""
    cluster = running(OLD, OLD, OLD, code="a", rolling_deploys=True)
    cluster.world.run_until(lambda: set(states(cluster)) == {"active"})
    result(cluster, saving(OLD, "eve", "first"))
    assert not roll(cluster, "b", NEW)
    result(cluster, saving(NEW, "eve", "first", True))
    return cluster


def stored(cluster):
    """Return the users on which all members agree."""
    cluster.settle()
    assert not warnings(cluster, "divergence")
    assert not halted(cluster)
    first, *others = [list(node.applier.state_machine.users.values()) for node in cluster.nodes.values()]
    assert others == [first] * len(others)
    return first


def test_members_undo_a_write_back_and_apply_the_rest_of_its_batch():
    cluster = deployed()
    refused = result(cluster, saving(OLD, "ann", "first"), saving(OLD, "ann", "second"), saving(OLD, "eve", "second"))
    assert refused == DeclaredErrorResult(refused.text, *ENCODED_REFUSAL)
    assert "save was undone, because it would reset User.is_blocked" in refused.text
    assert stored(cluster) == [BLOCKED, user(NEW, "ann", "second")]


@pytest.mark.slow
def test_replay_undoes_the_same_command():
    cluster = deployed()
    result(cluster, saving(OLD, "eve", "second"))
    kill_all(cluster)
    start_all(cluster, "b", machine=NEW)
    assert stored(cluster) == [BLOCKED]


@pytest.mark.slow
def test_updated_caller_can_use_the_idempotency_key_of_an_undone_command():
    cluster = deployed()
    assert "was undone" in str(once(cluster, "edit", saving(OLD, "eve", "second")))
    assert once(cluster, "edit", saving(NEW, "eve", "second", True)) == b"\xc0"
    assert stored(cluster) == [user(NEW, "eve", "second", True)]


@pytest.mark.slow
def test_repeated_call_gets_its_first_result_although_it_would_now_reset_a_field():
    cluster = deployed()
    assert once(cluster, "add", saving(OLD, "ann", "first")) == b"\xc0"
    result(cluster, saving(NEW, "ann", "first", True))
    assert once(cluster, "add", saving(OLD, "ann", "first")) == b"\xc0"
    assert stored(cluster) == [BLOCKED, user(NEW, "ann", "first", True)]


@pytest.mark.slow
def test_reset_under_an_earlier_cluster_version_replays_as_it_ran():
    cluster = running(NEW, cluster_version=LACKING_FIELDS_VERSION - 1)
    result(cluster, saving(NEW, "eve", "first", True), saving(OLD, "eve", "second"))
    cluster.nodes[1].stop_without_snapshot()
    deploy(cluster, 1, NEW)
    assert cluster.leader.applier.state.built_in.version == CLUSTER_VERSION
    assert stored(cluster) == [user(NEW, "eve", "second", False)]


@pytest.mark.integration
def test_precopy_leaves_the_idempotency_key_of_an_undone_command_unused(monkeypatch):
    """A standby does not run the command, and takes its result from the leader."""

    def with_users(code):
        return lambda: CompositeStateMachine(program(typed(code))()._factories | {"users": NEW})

    prolong_catching_up(monkeypatch)
    rollout = Rollout(a=with_users("a"), b=with_users("b"))
    cluster = rollout.cluster
    result(cluster, saving(NEW, "eve", "first", True, prefix=b"users:"))
    rollout.begin()
    assert rollout.run(5.0, lambda standing: standing.is_following)
    assert "was undone" in str(once(cluster, "edit", saving(OLD, "eve", "second", prefix=b"users:")))
    rollout.switch()
    assert rollout.has_copied
    assert NEW.get.decode(cluster.leader.applier.state_machine.query(b"users:" + NEW.get.encode("eve"))) == BLOCKED
    assert once(cluster, "edit", saving(NEW, "eve", "second", True, prefix=b"users:")) == b"\xc0"
