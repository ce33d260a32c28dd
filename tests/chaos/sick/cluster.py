"""A cluster with default timeouts, and the ways in which one of its nodes can be sick."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from octopii import Client, NotApplied, OutcomeUnknown
from tests.chaos.cluster import FREQUENT_SNAPSHOTS, ChaosCluster
from tests.chaos.sick import processes, syncs
from tests.chaos.sick.delays import Delay
from tests.chaos.sick.machine import COMMAND, DIRECTORY_VARIABLE
from tests.chaos.sick.network import NamedNetwork

SLOW_COMMAND_SECONDS = 0.2

Injection = contextlib.AbstractContextManager[None]
"""A fault that lasts for a block, and then raises `NoEffect` unless it has taken effect."""


class SickCluster(ChaosCluster):
    """Nodes whose syncs and commands can be delayed."""

    network: NamedNetwork
    election_seconds = 1.0  # the default

    def __init__(self, directory: Path, network: NamedNetwork, size: int) -> None:
        super().__init__(directory, network, size)
        self._state_machine = "tests.chaos.sick.machine:DelayedStateMachine"
        self._settings = FREQUENT_SNAPSHOTS
        self._mounts = False  # a node on a tmpfs would be faster than the others

    async def found(self) -> None:
        await self.network.serve_names(self.directory)
        await super().found()

    def command(self, node_id: int) -> list[str]:
        variable = f"{DIRECTORY_VARIABLE}={self.directory}"
        return ["env", variable, *syncs.prefix(self.directory), *super().command(node_id)]

    def delayed(self, node_id: int, kind: str, seconds: float = math.inf) -> Injection:
        """Delay one kind of work of a node."""
        return Delay(self.directory, self.processes[node_id].pid, kind).on(seconds)


def _dead(cluster: SickCluster, node_id: int) -> Injection:
    cluster.kill(node_id)
    return contextlib.nullcontext()


def _dead_with_hanging_name(cluster: SickCluster, node_id: int) -> Injection:
    cluster.kill(node_id)
    return cluster.network.hanging_lookups(node_id)


@contextlib.contextmanager
def _hanging_snapshot(cluster: SickCluster, node_id: int) -> Iterator[None]:
    async def ask_for_snapshot() -> None:
        async with Client(cluster.all_addresses) as client:
            with contextlib.suppress(NotApplied, OutcomeUnknown):
                await client.force_snapshot(node_id=node_id)

    with cluster.delayed(node_id, syncs.SNAPSHOT):
        asking = asyncio.ensure_future(ask_for_snapshot())
        try:
            yield
        finally:
            asking.cancel()


class Sickness(NamedTuple):
    """A fault of one node."""

    inject: Callable[[SickCluster, int], Injection]
    is_of_leader: bool = True


SICKNESSES = {
    "dead leader": Sickness(_dead),
    "slow syncs": Sickness(lambda cluster, node: processes.slow_syncs(cluster.directory, cluster.processes[node])),
    "hanging disk": Sickness(lambda cluster, node: cluster.delayed(node, syncs.SYNC)),
    "hanging disk of a follower": Sickness(lambda cluster, node: cluster.delayed(node, syncs.SYNC), is_of_leader=False),
    "starved process": Sickness(lambda cluster, node: processes.starved(cluster.processes[node])),
    "slow commands": Sickness(lambda cluster, node: cluster.delayed(node, COMMAND, SLOW_COMMAND_SECONDS)),
    "stuck command": Sickness(lambda cluster, node: cluster.delayed(node, COMMAND)),
    "hanging snapshot": Sickness(_hanging_snapshot),
    "dead, and lookups hang": Sickness(_dead_with_hanging_name),
    "large packets are dropped": Sickness(lambda cluster, node: cluster.network.dropping_large_packets(node)),
}
"""By their names in the report. The first one is there for comparison."""
