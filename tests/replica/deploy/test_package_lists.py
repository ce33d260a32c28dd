"""Operators learn that a voter stands by, and which packages the active program has."""

import re

import pytest
from msgspec.structs import replace

from octopii.backup.catalog import Catalog
from octopii.program import Program
from tests.replica.archiving.archives import attach, catch_up, downloaded
from tests.replica.deploy.rollouts import Shop, is_ready, listed, order, restart, roll, start, started, with_rules
from tests.replica.deploys import warnings


def cut_power(cluster, *, rules):
    """Crash all nodes, start them with this version of the package, and return what the leader advises."""
    for node in cluster.nodes.values():
        node.crash()
    for node_id in cluster.nodes:
        start(cluster, node_id, "a", rules=rules)
    cluster.wait_for_leader()
    (advice,) = warnings(cluster, "deploy")
    return advice


def test_standby_warning_names_the_packages():
    """This node has never run the active program, so it has the list from the others."""
    (warning,) = warnings(with_rules("1.0", "1.0", "1.1"), "standby")
    assert warning.startswith("node 3 stands by")
    assert "rules==1.0 (here: rules==1.1)" in warning


@pytest.mark.slow
def test_standby_warning_ends_with_the_package_that_it_names():
    """The test follows the advice."""
    cluster = with_rules("1.0", "1.0", "1.1")
    (warning,) = warnings(cluster, "standby")
    assert restart(cluster, 3, "a", rules=re.search(r"rules==(\S+)", warning)[1])
    assert warnings(cluster, "") == []


@pytest.mark.slow
def test_standby_warning_without_an_active_node_agrees_with_the_leader():
    """All nodes have the new program already, so there is no deploy to finish."""
    cluster = with_rules("1.0", "1.0", "1.0")
    cut_power(cluster, rules="1.1")
    assert ["start one voter" in each for each in warnings(cluster, "standby")] == [True] * 3


@pytest.mark.slow
def test_standby_warning_leaves_the_node_ready():
    """A rollout goes by readiness."""
    cluster = started()
    start(cluster, 3, "b")
    assert warnings(cluster, "standby")
    assert is_ready(cluster, 3)


@pytest.mark.slow
def test_standby_warning_lasts_through_snapshots_and_elections():
    """An interruption would restart the five minutes of the alert."""
    cluster = with_rules("1.0", "1.0", "1.1", snapshot_every_entries=10, log_keep_entries=2)
    for count in range(40):
        if count == 20:
            start(cluster, cluster.wait_for_leader().id, "a", rules="1.0")
        order(cluster, count)
        cluster.world.run(0.05)
        assert "standby" in cluster.nodes[3].replica.status.warnings.find()


@pytest.mark.slow
def test_standby_keeps_the_list_of_a_program_that_it_has_never_run():
    """The last node of a rollout has no snapshot of the new program, and the others may be lost."""
    cluster = with_rules("1.0", "1.0", "1.0")
    for node_id in (3, 2):
        assert restart(cluster, node_id, "a", rules="1.1")
    order(cluster, 1)
    cluster.settle()
    for node in cluster.nodes.values():
        node.crash()
    start(cluster, 1, "a", rules="1.0")
    start(cluster, 2, "a", rules="1.2")
    cluster.wait_for_leader()
    assert "rules==1.1 (here: rules==1.0)" in warnings(cluster, "standby")[0]


@pytest.mark.slow
def test_lost_state_returns_with_the_package_that_the_leader_names():
    """No node has a snapshot, and all hosts have got another version."""
    cluster = with_rules("1.0", "1.0", "1.0")
    advice = cut_power(cluster, rules="1.1")
    assert restart(cluster, 1, "a", rules=re.search(r"rules==(\S+)", advice)[1])
    assert listed(cluster, 2) == ["a50"]


@pytest.mark.slow
@pytest.mark.parametrize("lists", [(), ({"rules": "0.9"},)], ids=["missing", "wrong"])
def test_lost_state_without_its_list_points_to_the_log_output(lists, caplog):
    """Release 1.3 has stored no list, and a list counts only if it has the digest in the name."""
    with caplog.at_level("INFO", "octopii"):
        cluster = with_rules("1.0", "1.0", "1.0")
    for node in cluster.nodes.values():
        store = node.replica.directory.identity
        store.identity = replace(store.identity, package_lists=lists)
        store.join_cluster(store.identity.cluster_id)  # saves the record
        node.replica.directory.sync()
    advice = cut_power(cluster, rules="1.1")
    version = re.search(re.search(r'look for "(.*?)"', advice)[1] + r": rules (\S+)", caplog.text)[1]
    assert restart(cluster, 1, "a", rules=version)
    assert listed(cluster, 2) == ["a50"]


@pytest.mark.slow
def test_archive_has_the_list_of_each_program():
    """A replay names the version that has applied the commands, before and after a deploy."""
    code = "a" * 12
    cluster = started(archive_interval=0.2)
    store = attach(cluster)
    ends = {}
    for version in ("1.0", "1.1"):
        assert not roll(cluster, code, Shop, runtime=("py3.11",), rules=version)
        catch_up(cluster)
        order(cluster, 1)
        catch_up(cluster)
        ends[version] = cluster.leader.replica.core.pipeline.applied_index
    newer = Program(code=code, runtime=("py3.11",), packages={"rules": "2.0"})
    for version, index in ends.items():
        with downloaded(store, Catalog(store).find(index)) as history:
            assert f"rules=={version} (here: rules==2.0)" in history.check_replay(newer, None, index)
