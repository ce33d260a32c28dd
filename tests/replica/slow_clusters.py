"""Simulated clusters with the default timeouts, for tests of slow links and disks."""

from octopii.sim import ClientCall
from octopii.sim.world.client import patient_limits
from octopii.sim.world.links import LinkConditions
from tests.replica.clusters import Cluster, Node

MBIT = 1_000_000 / 8
"""Bytes per second of 1 Mbit/s."""

LIMITS = patient_limits(60.0)
"""These clients wait for their node."""


def slow_cluster(
    *, round_trip: float = 0.001, bandwidth: float = 1000 * MBIT, seed: int = 1, **changes: object
) -> Cluster:
    """A cluster with the default timeouts, whose links become slow when it is complete."""
    settings: dict[str, object] = {
        "election_timeout": 1.0,
        "max_append_bytes": 1 << 20,
        "entry_cache_bytes": 64 << 20,
        "snapshot_every_entries": 1 << 30,
        "snapshot_every_bytes": 1 << 40,
    }
    cluster = Cluster(seed, **(settings | changes))  # type: ignore[arg-type]
    cluster.world.run(1.0)
    delay = round_trip / 2
    cluster.world.conditions.link = LinkConditions(delay=(delay, delay * 1.1), bandwidth=bandwidth)
    return cluster


def write_large(cluster: Cluster, node: Node, count: int, size: int, *, timeout: float) -> list[ClientCall]:
    """Begin `count` writes of `size` bytes through a node, all at once."""
    client = cluster.client(at=node.id, limits=LIMITS)
    return [client.propose(cluster.name().ljust(size, b"."), timeout=timeout) for _ in range(count)]
