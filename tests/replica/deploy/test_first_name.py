"""A new cluster names its program before its first command, and warns if it should have a name and has none."""

import pytest

from octopii.replica.apply.items import items_of
from octopii.replica.deploy.naming import AWAITED_ELECTIONS, UNNAMED_ELECTIONS
from octopii.wire.entries import CommandBatch, NameProgram
from tests.replica.clusters import Cluster
from tests.replica.deploy.rollouts import Shop, active, is_ready, listed, order, remove, restart, start, states
from tests.replica.deploys import halted, running, warnings


def founded(codes="aaa", seed=1, **settings):
    cluster = Cluster(seed, members=len(codes), start=False, **{"rolling_deploys": True} | settings)
    for node_id, code in zip(cluster.nodes, codes, strict=True):
        start(cluster, node_id, code)
    return cluster


def is_named_first(cluster):
    entries = cluster.wait_for_leader().replica.store.entries_from(1)
    kinds = [type(item) for entry in entries for item in items_of(entry)]
    return kinds.index(NameProgram) < kinds.index(CommandBatch)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("codes", ["a", "aaa"])
def test_the_name_precedes_commands_that_wait_for_the_cluster(codes, seed):
    """No caller is refused for it."""
    cluster = founded(codes, seed)
    calls = [cluster.client(at=each).propose(Shop.order.encode(1), timeout=30.0) for each in cluster.nodes]
    cluster.wait(*calls)
    assert not any(each.error for each in calls)
    assert is_named_first(cluster)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(5))
def test_no_node_is_ready_before_the_name(seed):
    """A rollout may begin as soon as one is."""
    cluster = founded(seed=seed)
    cluster.world.run_until(lambda: any(is_ready(cluster, each) for each in cluster.nodes))
    assert "active" in states(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("others_restart", [False, True])
@pytest.mark.parametrize("lost", [1, 3])
def test_a_member_that_stops_before_the_name_does_not_prevent_it(lost, others_restart):
    """The next release stands by, also if the others have forgotten what that member has reported."""
    cluster = founded()
    for node in cluster.nodes.values():
        node.replica.deploy.switch.step = lambda *_, **__: None
    cluster.world.run_until(
        lambda: all(len(each.replica.raft.conf_state.voters) == 3 for each in cluster.nodes.values())
    )
    cluster.world.run(0.2)
    cluster.nodes[lost].kill()
    for node_id in cluster.nodes.keys() - {lost}:
        del cluster.nodes[node_id].replica.deploy.switch.step
        if others_restart:
            cluster.nodes[node_id].kill()
            start(cluster, node_id, "a")
    assert order(cluster, 50) == "a50"
    assert is_named_first(cluster)
    restart(cluster, 2, "b", kills=True)
    assert (order(cluster, 20), halted(cluster), listed(cluster, 2)) == ("a20", {}, ["a50", "a20"])


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_cluster_with_a_member_that_asks_for_no_name_serves_without_one(is_lost):
    """The others warn, also once that member is gone."""
    cluster = Cluster(1, start=False)
    for node_id in cluster.nodes:
        start(cluster, node_id, "a", rolling_deploys=node_id != 3)
    cluster.world.run_until(lambda: all(is_ready(cluster, each) for each in cluster.nodes))
    if is_lost:
        cluster.nodes[3].kill()
    cluster.world.run(UNNAMED_ELECTIONS * 0.4)
    assert (order(cluster, 50), active(cluster)) == ("a50", None)
    assert ("node 3 is absent" if is_lost else "node 3 has no rolling_deploys") in warnings(cluster, "program")[0]


@pytest.mark.slow
def test_a_cluster_without_a_majority_for_any_program_serves_without_a_name():
    """It does not wait for one."""
    cluster = founded("abc")
    began = cluster.world.now
    cluster.world.run_until(lambda: all(is_ready(cluster, each) for each in cluster.nodes))
    assert cluster.world.now - began < AWAITED_ELECTIONS * 0.4
    assert active(cluster) is None


@pytest.mark.slow_variants
@pytest.mark.parametrize("settings", [{}, {"program": "shop"}], ids=["derived", "chosen"])
def test_removing_a_lost_member_as_the_warning_says_brings_the_name(settings):
    """A cluster that has run commands needs all its members for that."""
    cluster = running(Shop, Shop, Shop, code="a")
    order(cluster, 50)
    cluster.nodes[3].kill()
    for node_id in (1, 2):
        assert restart(cluster, node_id, "a", rolling_deploys=True, **settings)
    cluster.world.run(UNNAMED_ELECTIONS * 0.4)
    assert all("octopii member remove 3" in each for each in warnings(cluster, "program") or [""])
    remove(cluster, 3)
    assert not warnings(cluster, "program")
    assert active(cluster) == settings.get("program", "a")
