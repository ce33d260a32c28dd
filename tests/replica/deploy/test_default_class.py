"""A cluster for keys, jobs and locks alone needs no old program after a change of Python."""

import pytest

from octopii.machines import KvStateMachine
from tests.replica.clusters import Cluster
from tests.replica.deploy.marks import Marks
from tests.replica.deploy.rollouts import active, kill_all, restart, start, states
from tests.replica.deploys import outcome, result

CODE = "0123456789ab"


def with_pythons(machine, *versions):
    cluster = Cluster(1, start=False, rolling_deploys=True)
    for node_id, version in zip(cluster.nodes, versions, strict=True):
        cluster.nodes[node_id].class_name = machine.__name__
        start(cluster, node_id, CODE, machine, runtime=(version,))
    cluster.world.run(4.0)
    assert active(cluster) == f"{CODE}-py3.11"
    return cluster


def killed_and_started_with_another_python(machine, *commands):
    cluster = with_pythons(machine, "py3.11", "py3.11", "py3.11")
    for command in commands:
        result(cluster, command)
    kill_all(cluster)
    for node_id in cluster.nodes:
        start(cluster, node_id, CODE, machine, runtime=("py3.12",))
    cluster.world.run(4.0)
    return cluster


def test_cluster_switches_without_a_snapshot():
    cluster = killed_and_started_with_another_python(KvStateMachine)
    assert (active(cluster), states(cluster)) == (f"{CODE}-py3.12", ["active"] * 3)


@pytest.mark.slow
def test_commands_of_the_default_class_still_need_their_program():
    assert states(killed_and_started_with_another_python(KvStateMachine, b"SET a 1")) == ["waiting"] * 3


@pytest.mark.slow
def test_initial_state_of_another_class_still_needs_its_program():
    assert states(killed_and_started_with_another_python(Marks)) == ["waiting"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("commands", [[], [b"SET a 1"]], ids=["unused", "used"])
def test_standby_of_a_new_cluster_takes_part_in_a_later_switch(commands):
    cluster = with_pythons(KvStateMachine, "py3.11", "py3.11", "py3.12")
    for command in commands:
        result(cluster, command)
    assert restart(cluster, 2, CODE, KvStateMachine, runtime=("py3.12",))
    cluster.world.run(2.0)
    assert active(cluster) == f"{CODE}-py3.12"
    assert (outcome(cluster, b"GET a", at=3).result == [b"1"]) is bool(commands)
