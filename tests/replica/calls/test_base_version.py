"""On the data of an earlier release, a leader activates `BASE_VERSION` before it logs any command."""

import pytest

from octopii.store.messages import KeyChange, Write, encode
from octopii.version import BASE_VERSION
from octopii.wire.conditions import Conditions
from octopii.wire.entries import (
    ActivateClusterVersion,
    CommandBatch,
    ResultChecks,
    SetPause,
    SetResultChecks,
    StoreBatch,
)
from octopii.wire.requests import Done, FailureKind, PauseRequest, ProposeConditional, ProposeMinVersion
from tests.releases.programs import Line, Shop
from tests.releases.stored import CLUSTER_VERSIONS, unpack
from tests.replica.calls.activation import restored
from tests.replica.deploys import deploy, halted, result, running, take_snapshots
from tests.replica.old_data import cluster_on, items_after
from tests.support.probe import Probe, call

PLACE = Shop.place.encode("ann", Line("tea", 1))
PUT = encode(Write([KeyChange("key", b"value")]))


@pytest.fixture(params=["1.0", "1.2", "1.7"])
def release(request):
    return request.param


def upgraded(release, directory, *node_ids):
    """Start these members of a killed cluster. Return it, and the last entry that the release has written."""
    unpack(release, "typed", "killed", directory)
    cluster = cluster_on(directory, Shop)
    for node_id in node_ids:
        cluster.nodes[node_id].start()
    return cluster, max(cluster.nodes[each].replica.raft.last_index for each in node_ids)


def version_of(node):
    return node.applier.state.built_in.version


def holding(release, directory):
    """Like `upgraded`, at a moment when the leader has replayed its log and waits for node 3."""
    cluster, end = upgraded(release, directory, 1, 2)
    cluster.world.run_until(lambda: cluster.leader and cluster.leader.applier.state.index > end)
    cluster.world.run_until(lambda: cluster.leader.replica.availability.write_refusal is None)
    assert version_of(cluster.leader) == CLUSTER_VERSIONS[release]
    return cluster, end


def send_commands(cluster):
    """Send a command of the user and one of the store to each node that runs."""
    clients = [cluster.client(at=node.id) for node in cluster.nodes.values() if node.up]
    return [
        client.propose(command, for_store=command is PUT, timeout=30.0)
        for client in clients
        for command in (PLACE, PUT)
    ]


def assert_activation_precedes(cluster, calls, end):
    """Check that the calls succeed, and that the log after `end` has their commands only after the activation."""
    cluster.wait(*calls)
    assert [each.error for each in calls] == [None] * len(calls)
    first, *later = [
        item for item in items_after(cluster.leader, end) if isinstance(item, ActivateClusterVersion | CommandBatch)
    ]
    assert isinstance(first, ActivateClusterVersion)
    assert first.version >= BASE_VERSION
    assert {PLACE, PUT} <= {command for item in later if isinstance(item, CommandBatch) for command in item.commands}
    assert not halted(cluster)


@pytest.mark.slow_variants
@pytest.mark.parametrize("present", [(1, 2), (1, 2, 3)], ids=["one absent", "all present"])
def test_commands_follow_the_activation(tmp_path, release, present):
    """They are sent before there is a leader."""
    cluster, end = upgraded(release, tmp_path, *present)
    assert_activation_precedes(cluster, send_commands(cluster), end)


@pytest.mark.slow_variants
def test_commands_follow_the_activation_of_the_next_leader(tmp_path, release):
    """The first leader gives way while it holds them."""
    cluster, end = holding(release, tmp_path)
    first, (second,) = cluster.leader, cluster.followers
    calls = send_commands(cluster)
    cluster.world.run(first.config.election_timeout)
    first.enter(lambda: first.replica.raft.transfer_leader(second.id))
    cluster.wait_for_leader(among=(second.id,))
    assert version_of(second) < BASE_VERSION
    assert_activation_precedes(cluster, calls, end)


@pytest.mark.slow_variants
def test_commands_follow_the_activation_after_a_slow_replay(tmp_path, release):
    """The hold for the absent member ends before the leader has applied its log."""
    cluster, end = upgraded(release, tmp_path, 1, 2)
    for node in cluster.nodes.values():
        node.slow_apply = 4 * node.config.election_timeout
    calls = send_commands(cluster)
    cluster.world.run_until(lambda: cluster.leader and cluster.leader.applier.state.index >= end)
    for node in cluster.nodes.values():
        node.slow_apply = 0.0
    assert_activation_precedes(cluster, calls, end)


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_commands_follow_the_activation_in_a_restored_backup(tmp_path, release, members):
    unpack(release, "typed", "stopped", tmp_path)
    cluster = restored((tmp_path / "backup").read_bytes(), Shop, members)
    end = cluster.nodes[1].replica.directory.snapshots.newest.index
    assert_activation_precedes(cluster, send_commands(cluster), end)


@pytest.mark.slow_variants
@pytest.mark.parametrize("present", [(1, 2), (1, 2, 3)], ids=["one absent", "all present"])
def test_idle_cluster_activates(tmp_path, release, present):
    cluster, _ = upgraded(release, tmp_path, *present)
    cluster.world.run_until(lambda: all(version_of(cluster.nodes[each]) >= BASE_VERSION for each in present), limit=5.0)


@pytest.mark.slow_variants
def test_absent_member_follows_when_it_returns(tmp_path, release):
    """It has missed commands of both versions."""
    cluster, _ = upgraded(release, tmp_path, 1, 2)
    result(cluster, PLACE)
    cluster.nodes[3].start()
    result(cluster, PLACE)
    cluster.world.run(2.0)
    assert not halted(cluster)
    assert len({node.applier.state_machine.show("orders") for node in cluster.nodes.values()}) == 1


NEEDING_THE_VERSION = {
    "version": ProposeMinVersion(1, StoreBatch(session=1, base_sequence=1, acked=1, commands=[PUT]), BASE_VERSION),
    "fence": ProposeConditional(
        1, CommandBatch(session=1, base_sequence=1, acked=1, commands=[PLACE]), 1, Conditions(fence=1)
    ),
}


@pytest.mark.parametrize("kind", NEEDING_THE_VERSION)
def test_caller_that_needs_the_version_is_told_to_try_again_during_the_hold(tmp_path, kind):
    """Such a command waits for less time than the hold takes, and `VersionNotActive` would end the call."""
    cluster, _ = holding("1.2", tmp_path)
    assert cluster.reply(cluster.leader, NEEDING_THE_VERSION[kind]).kind is FailureKind.NO_LEADER


def test_refusal_during_the_hold_blames_no_old_release(tmp_path):
    """All members have the version, so an upgrade would not help."""
    cluster, _ = holding("1.2", tmp_path)
    assert "release" not in cluster.reply(cluster.leader, NEEDING_THE_VERSION["version"]).text


@pytest.mark.slow_variants
def test_pause_follows_the_activation(tmp_path, release):
    """Cluster version 1 has no pause."""
    cluster, end = holding(release, tmp_path)
    assert isinstance(cluster.reply(cluster.leader, PauseRequest(request_id=1, is_paused=True)), Done)
    kinds = [type(item) for item in items_after(cluster.leader, end)]
    assert kinds.index(ActivateClusterVersion) < kinds.index(SetPause)


def test_leader_that_is_still_restoring_keeps_the_result_checks_of_an_absent_voter():
    """Until it has loaded its snapshot, it cannot know that the cluster has the version already."""
    cluster = running(Probe, Probe, Probe, result_checks="majority")
    deploy(cluster, 3, Probe, result_checks="verdicts")
    result(cluster, call("set"))
    cluster.settle()
    take_snapshots(cluster)
    end = cluster.leader.replica.raft.last_index
    for node in cluster.nodes.values():
        node.kill()
    for node in cluster.nodes[1], cluster.nodes[2]:
        node.slow_apply = 10 * node.config.election_timeout
        node.start()
        node.slow_apply = 0.0
    result(cluster, call("set"))
    assert [item for item in items_after(cluster.leader, end) if isinstance(item, SetResultChecks)] == []


@pytest.mark.parametrize("present", [(1, 2), (1, 2, 3)], ids=["one absent", "all present"])
def test_cluster_from_before_receipts_gets_the_result_checks_of_its_voters(tmp_path, present):
    cluster, _ = upgraded("1.2", tmp_path, *present)
    result(cluster, PLACE)
    assert cluster.leader.replica.node.agreement.receipts.checks is ResultChecks.VERDICTS
