"""Clusters for tests: nodes in this process, each with its own threads, sockets and directory."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from octopii import CommandError, Config, OctopiiError, OctopiiNode, StateMachine
from octopii.machines import KvStateMachine
from octopii.testing.cluster import FAST_SETTINGS, LocalCluster, ReservedAddresses
from octopii.version import CLUSTER_VERSION
from tests.support.waiting import until, wait_until

ELECTION_TIMEOUT: float = FAST_SETTINGS["election_timeout"]
TIMEOUT = 20.0

_reserved: list[ReservedAddresses] = []


def free_addresses(count: int) -> list[str]:
    """Return loopback addresses that stay reserved while this process runs."""
    _reserved.append(ReservedAddresses(count))
    return _reserved[-1].addresses


def to_free_ports(example: str) -> Callable[[str], str]:
    """Return what replaces the example's addresses in a text. Other nodes may listen on the ports that it names."""
    address = re.compile(r"\b(?:127|10)\.0\.0\.\d+:[1-9]\d*")
    fixed = set(address.findall(example))
    free = dict(zip(fixed, free_addresses(len(fixed)), strict=True))
    return lambda text: address.sub(lambda match: free[match[0]], text)


def wait_for_cluster_version(cluster: LocalCluster) -> None:
    """Wait until a new cluster has activated its version. Commands wait for that, but queries and `pause` do not."""

    def is_active() -> bool:
        return all(node.status["cluster_version"] == CLUSTER_VERSION for node in cluster.nodes.values())

    wait_until(is_active, "the cluster version is active")


def term_of(node: OctopiiNode) -> int:
    """Return the term of a node."""
    return int(node.status["term"])


class Cluster:
    """Nodes by id, which can be started and stopped one by one."""

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        state_machine: Callable[[], StateMachine] = KvStateMachine,
        **settings: Any,
    ) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(free_addresses(size), 1))
        self.state_machine = state_machine
        self._settings = settings
        self.nodes: dict[int, OctopiiNode] = {}
        self.machines: dict[int, StateMachine] = {}

    def config(self, node_id: int, **changes: Any) -> Config:
        """Return the settings of one node."""
        settings: dict[str, Any] = {
            "node_id": node_id,
            "bind_addr": self.addresses[node_id],
            "peers": {peer: address for peer, address in self.addresses.items() if peer != node_id},
            "data_dir": str(self.directory / f"node-{node_id}"),
            "is_initial_leader": node_id == 1,
        }
        return Config(**{**settings, **FAST_SETTINGS, **self._settings, **changes})

    async def start(self, *node_ids: int, **changes: Any) -> None:
        """Start some nodes, or all."""
        chosen = node_ids or tuple(self.addresses)
        for node_id in chosen:
            self.machines[node_id] = self.state_machine()
            self.nodes[node_id] = OctopiiNode(self.config(node_id, **changes), self.machines[node_id])
        await asyncio.gather(*(self.nodes[node_id].start() for node_id in chosen))

    async def stop(self, *node_ids: int) -> None:
        """Shut down some nodes, or all."""
        for node_id in node_ids or tuple(self.nodes):
            if node_id in self.nodes:
                await self.nodes.pop(node_id).shutdown()

    async def leader(self, among: set[int] | None = None) -> OctopiiNode:
        """Return the leader, once it has committed an entry in its term."""
        found: list[OctopiiNode] = []

        def there() -> bool:
            found[:] = [
                node for node_id, node in self.nodes.items() if (among is None or node_id in among) and node.is_leader
            ]
            return bool(found)

        await until(there, "a leader")
        return found[0]

    def add_address(self, node_id: int) -> str:
        """Choose an address for a new node."""
        self.addresses[node_id] = free_addresses(1)[0]
        return self.addresses[node_id]

    async def agree(self) -> None:
        """Wait until all running nodes have applied what the leader has committed."""
        leader = await self.leader()
        index = await leader.read_index(timeout=TIMEOUT)

        def everywhere() -> bool:
            return all(node.status["applied_index"] >= index for node in self.nodes.values())

        await until(everywhere, f"every node applies entry {index}")


@contextlib.asynccontextmanager
async def running(directory: Path, size: int = 3, **settings: Any) -> AsyncIterator[Cluster]:
    """Run a cluster, and shut it down at the end."""
    cluster = Cluster(directory, size, **settings)
    try:
        await cluster.start()
        leader = await cluster.leader()
        with contextlib.suppress(CommandError):  # other machines refuse it: what counts is that it was applied
            await leader.propose(b"SET ready yes", timeout=TIMEOUT)
        await cluster.agree()  # until a member has joined, the others may not be able to do without the founder
        yield cluster
    finally:
        with contextlib.suppress(OctopiiError):
            await cluster.stop()
