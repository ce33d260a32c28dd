"""New simulated clusters at the addresses of old ones: their first state, and what old clients get."""

import pytest

from octopii.machines import KvStateMachine
from octopii.replica.apply.work import RestoreWork
from octopii.sim.checks.invariants import Checker
from octopii.sim.nemesis.cluster import Cluster
from octopii.sim.nemesis.plan import create_plan
from octopii.sim.nemesis.rebuilding import complete_nodes, create_backup, rebuild
from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import World


@pytest.mark.parametrize("has_backup", [True, False])
def test_a_new_cluster_begins_with_its_backup_or_with_nothing(has_backup: bool) -> None:
    """It has the old addresses, but another id, and its log is checked separately."""
    checker = Checker((KvStateMachine,))
    world = World(1, observer=checker)
    cluster = Cluster(world, create_plan(1, "calm", members=3), (KvStateMachine,))
    checker.cluster = cluster
    cluster.on_rebuilt = lambda job: _look_on(world, cluster, job)
    cluster.start()
    client = SimulatedClient(world, "client")
    written = client.propose(b"SET key value")
    world.run_until(lambda: written.result is not None and bool(complete_nodes(cluster)), what="a value is written")
    rebuild(cluster, create_backup(complete_nodes(cluster)[0]) if has_backup else None)
    read = SimulatedClient(world, "another client").query(command=b"GET key")
    world.run_until(lambda: read.done, what="the new cluster answers")
    assert read.result == [b"value" if has_backup else b"NOT_FOUND"]
    assert isinstance(world.observer, Checker)
    assert world.observer.cluster_id not in (b"", checker.cluster_id)


def _look_on(world: World, cluster: Cluster, first_state: RestoreWork | None) -> None:
    before, checker = world.observer, Checker((KvStateMachine,))
    assert isinstance(before, Checker)
    if first_state is not None:
        checker.start_from_snapshot(first_state, before)
    checker.cluster = cluster
    world.observer = checker
