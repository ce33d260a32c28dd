"""A replay of a data directory is judged by the best evidence that the node has of its code."""

from contextlib import closing, contextmanager

import pytest
from msgspec.structs import replace

from octopii.backup.directory_history import DirectoryHistory
from octopii.errors import ConfigError
from octopii.replica.apply.applier import Applier
from octopii.walrus.inspect import ReadOnlyLog
from tests.replica.deploy import rollouts
from tests.replica.deploy.rollouts import PROGRAMS
from tests.replica.deploys import running, take_snapshots

CODE = "a" * 12
OTHER_CODE = "c" * 12
RUNTIME = ("py3.11",)


@contextmanager
def history_of(node):
    with closing(ReadOnlyLog(f"/node-{node.id}", vfs=node.vfs)) as log:
        yield DirectoryHistory(log, f"/node-{node.id}", vfs=node.vfs)


def check_replay(node, code, machine, until):
    """Kill a node, and return the warning for a replay with this code. Without a `machine`, no trial may run."""
    program = replace(node.replica.directory.program, code=code)
    node.kill()
    with history_of(node) as history:
        return history.check_replay(program, machine and (lambda: Applier(machine(), timer=float)), until)


def order(cluster):
    """Place an order, and return an entry at which the state has it."""
    rollouts.order(cluster, 1)
    cluster.settle()
    return cluster.leader.replica.core.pipeline.applied_index


def with_order(*, is_named):
    """Return a single node that runs `CODE`, its cluster, and an entry after its first order."""
    cluster = running(PROGRAMS["a"], code=CODE, rolling_deploys=False)
    if is_named:
        assert rollouts.restart(cluster, 1, CODE, PROGRAMS["a"], runtime=RUNTIME, rolling_deploys=True)
        cluster.world.run(1.0)
    return cluster.nodes[1], cluster, order(cluster)


def with_later_snapshot(*, is_named):
    """Return such a node and such an entry, with another order and a snapshot after it."""
    node, cluster, until = with_order(is_named=is_named)
    order(cluster)
    take_snapshots(cluster)
    return node, until


def test_name_with_another_hash_is_refused_without_a_trial():
    node, until = with_later_snapshot(is_named=True)
    with pytest.raises(ConfigError, match=f"commands of program {CODE}"):
        check_replay(node, OTHER_CODE, None, until)


def test_checkpoint_speaks_for_the_code_that_has_served_last():
    node, _, until = with_order(is_named=False)
    assert check_replay(node, CODE, None, until) == ""


def test_checkpoint_speaks_against_other_code():
    node, _, until = with_order(is_named=False)
    with pytest.raises(ConfigError, match=f"code {CODE} has applied"):
        check_replay(node, OTHER_CODE, None, until)


@pytest.mark.parametrize("is_named", [False, True])
def test_trial_accepts_the_code_that_has_taken_the_next_snapshot(is_named):
    node, until = with_later_snapshot(is_named=is_named)
    assert check_replay(node, CODE, PROGRAMS["a"], until) == ""


@pytest.mark.parametrize("is_named", [False, True])
def test_trial_refuses_the_same_code_if_it_leads_to_another_state(is_named):
    """It may read a file or a variable that has changed."""
    node, until = with_later_snapshot(is_named=is_named)
    with pytest.raises(ConfigError, match="does not lead to the state"):
        check_replay(node, CODE, PROGRAMS["c"], until)


def test_trial_that_agrees_leaves_a_doubt_about_other_code():
    node, until = with_later_snapshot(is_named=False)
    assert "but may differ before it" in check_replay(node, OTHER_CODE, PROGRAMS["a"], until)


def with_deploy_before_the_next_snapshot(*, is_named):
    """Return a node and an entry after an order of `CODE`. The next snapshot also has an order of `OTHER_CODE`."""
    node, cluster, until = with_order(is_named=is_named)
    assert rollouts.restart(cluster, 1, OTHER_CODE, PROGRAMS["c"], runtime=RUNTIME, rolling_deploys=True)
    order(cluster)
    take_snapshots(cluster)
    for each in node.replica.directory.snapshots.earlier:
        if each.index >= until:
            node.vfs.remove(f"/node-1/{each.file_name}")
    return node, until


def test_named_program_needs_no_trial_that_would_run_the_commands_of_the_next_one():
    node, until = with_deploy_before_the_next_snapshot(is_named=True)
    assert check_replay(node, CODE, None, until) == ""


def test_unnamed_program_needs_a_trial_even_through_the_commands_of_the_next_one():
    """Nothing else tells whether it is the right code."""
    node, until = with_deploy_before_the_next_snapshot(is_named=False)
    with pytest.raises(ConfigError, match="does not lead to the state"):
        check_replay(node, CODE, PROGRAMS["a"], until)


def test_history_does_not_use_a_log_that_ends_before_the_newest_snapshot():
    """A node may crash after it has received a snapshot, and before it deletes its log."""
    node, cluster, until = with_order(is_named=False)
    take_snapshots(cluster)
    directory = node.replica.directory
    received = replace(directory.snapshots.newest, index=until + 10)
    directory.snapshots.record(received)
    directory.sync()
    node.kill()
    with history_of(node) as history:
        assert history.first_index == received.index
