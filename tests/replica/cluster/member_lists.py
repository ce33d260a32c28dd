"""Simulated clusters whose nodes start with a member list."""

from octopii.machines import KvStateMachine
from octopii.sim.checks.invariants import Checker
from octopii.sim.nemesis.plan import create_plan
from octopii.sim.nemesis.scaling import ListedCluster, member_names
from octopii.sim.world.node import World

A, B, C, D, E = member_names(5)
LONG = 3.0
"""Seconds in which a node would have created a cluster or joined one."""

STAGING = [f"127.0.0.1:{port}" for port in (8001, 8002, 8003)]


def listed_cluster(size: int = 3, *, start: bool = True) -> ListedCluster:
    """Return a cluster with all invariants checked, whose stopped nodes start again by themselves."""
    checker = Checker((KvStateMachine,))
    cluster = ListedCluster(World(1, observer=checker), create_plan(1, "scaling", members=size), (KvStateMachine,))
    checker.cluster = cluster
    if start:
        cluster.start()
        settle(cluster)
    return cluster


def settle(cluster: ListedCluster) -> list[int]:
    """Wait until the listed nodes are the voters, and return their ids."""
    cluster.world.run_until(lambda: cluster.is_settled and not cluster.running_tasks, what="the list is in effect")
    return [cluster.by_name[name].id for name in cluster.names]


def waits_for(node) -> str:
    """Return the warning of a node that is no member."""
    return node.replica.status.warnings.find().get("waiting", "")


def switch_off(cluster: ListedCluster, name: str) -> None:
    """Keep a node down until it is launched."""
    cluster.held_back = cluster.by_name[name]
    cluster.by_name[name].kill()


def restart_as(node, address, **settings):
    """Start a node again on its volume, at another address."""
    node.kill()
    node.address, node.config = address, node.config.replace(bind_addr=address, **settings)
    node.start()
