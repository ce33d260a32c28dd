"""Nodes on copies of the volumes of a running cluster, with addresses and settings of their own."""

import msgspec
import pytest

from octopii.machines import KvStateMachine
from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import Observer
from octopii.wire.handshake import RefusalKind, check_hello, hash_names
from tests.replica.cluster.member_lists import LONG, STAGING, A, B, C, D, listed_cluster, restart_as
from tests.replica.clusters import Cluster
from tests.replica.deploys import add_learner, result


@pytest.mark.slow
def test_a_copy_with_a_member_list_does_not_replace_a_member_that_is_down():
    """Its write does not arrive, and the member gets its place back."""
    cluster = listed_cluster()
    cluster.world.observer = Observer()
    node = cluster.by_name[C]
    restart_as(node, STAGING[2], members=STAGING)
    cluster.world.run(LONG)
    written = SimulatedClient(cluster.world, "staging", addresses=[node.address]).propose(b"SET a b", timeout=2.0)
    cluster.world.run_until(lambda: written.done)
    assert written.error is not None
    assert cluster.member_names()[3] == C
    restart_as(node, C, members=cluster.names)
    cluster.world.run_until(lambda: not node.replica.status.readiness.missing(), what="the member is back")


def test_a_copy_with_ids_does_not_replace_a_member_that_is_down(caplog):
    """It neither dials the original, nor names it to clients."""
    cluster = Cluster(1)
    node, address = cluster.nodes[3], cluster.nodes[3].address
    restart_as(node, STAGING[2], peers={1: STAGING[0], 2: STAGING[1]})
    cluster.world.run(LONG)
    assert cluster.wait_for_leader().replica.membership.members.by_id[3].address == address
    assert node.replica.cluster.peers.addresses(1) == [STAGING[0]]
    assert "has none of the addresses in its log" in caplog.text


def test_a_member_without_peers_in_its_settings_may_move():
    """Only its log tells where the others are."""
    cluster = Cluster(1)
    restart_as(cluster.nodes[3], STAGING[2], peers={})
    cluster.world.run(LONG)
    assert cluster.wait_for_leader().replica.membership.members.by_id[3].address == STAGING[2]


def test_all_members_with_ids_may_move_at_once():
    """Their settings have only the new addresses."""
    cluster = Cluster(1)
    addresses = dict(enumerate(STAGING, 1))
    for node in cluster.nodes.values():
        restart_as(node, addresses[node.id], peers={at: each for at, each in addresses.items() if at != node.id})
    cluster.recover()
    assert [each.address for each in cluster.leader.replica.membership.members.by_id.values()] == STAGING


@pytest.mark.slow
def test_voters_that_have_moved_together_reach_a_learner_after_another_restart():
    """Only their log has its address, and they do not dial that at their first start."""
    cluster = Cluster(1)
    voters, addresses = [*cluster.nodes.values()], dict(enumerate(STAGING, 1))
    result(cluster, b"SET a b")
    add_learner(cluster, 4, KvStateMachine, "")
    cluster.world.run(LONG)
    for node in voters:
        restart_as(node, addresses[node.id], peers={at: each for at, each in addresses.items() if at != node.id})
    cluster.world.run(2 * LONG)
    learner = cluster.nodes[4].replica.raft
    assert learner.last_index < cluster.wait_for_leader().replica.raft.last_index
    for node in voters:
        node.stop()
        node.start()
        cluster.world.run(LONG)
    assert learner.last_index == cluster.wait_for_leader().replica.raft.last_index


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("name", "names", "own_names", "is_refused"),
    [
        pytest.param(STAGING[2], STAGING, [A, B, C], True, id="a copy"),
        pytest.param(D, [A, B, D], [A, B, C], False, id="one has moved"),
        pytest.param(D, [B, D], [A], False, id="one has moved, and the own list is short"),
        pytest.param(STAGING[2], STAGING, STAGING, False, id="all have moved"),
        pytest.param(C, [C], [A], False, id="short lists"),
        pytest.param(D, [], [A, B, C], False, id="it has no list"),
        pytest.param(STAGING[2], STAGING, [], False, id="this node has no list"),
    ],
)
def test_only_a_renamed_member_with_a_foreign_list_is_refused(name, names, own_names, is_refused):
    """This also holds for a copy that dials the original, as it does after a restart."""
    cluster = listed_cluster()
    hello = cluster.by_name[C].replica.cluster.peers.hello(target=1)
    local = cluster.by_name[A].replica.cluster.peers.local_identity()
    local = msgspec.structs.replace(local, member_incarnations={})  # the member is down
    assert local.listed_names == (A, B, C)
    refusal = check_hello(
        msgspec.structs.replace(hello, address=name, members=hash_names(names)),
        msgspec.structs.replace(local, listed_names=own_names),
    )
    assert (refusal and refusal.kind) == (RefusalKind.WRONG_CLUSTER if is_refused else None)


def test_a_member_that_answers_at_its_address_may_take_a_list_of_new_names():
    """It is the first of a rolling restart that replaces IP addresses by host names."""
    cluster = listed_cluster()
    cluster.world.observer = Observer()
    node, names = cluster.by_name[C], [name.replace("127.0.0.1", "localhost") for name in (A, B, C)]
    node.kill()
    node.config = node.config.replace(members=names, advertise_addr=names[2])
    node.start()
    cluster.world.run_until(lambda: not node.replica.status.readiness.missing(), limit=LONG, what="it is ready")
    cluster.world.run_until(lambda: cluster.member_names()[3] == names[2], limit=LONG, what="it is renamed")
