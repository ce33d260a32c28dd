"""A load balancer keeps a node while all voters are in a long `snapshot()`: no other node would answer sooner."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.machines import KvStateMachine
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def hold_snapshots(octopii_cluster):
    """Return a function that starts a cluster, and returns those of its nodes that are stalled in a snapshot."""
    may_end = threading.Event()

    class Held(KvStateMachine):
        def snapshot(self):
            may_end.wait()
            return super().snapshot()

    def hold(count, **settings):
        cluster = octopii_cluster(Held, **settings)
        held = sorted(cluster.nodes.values(), key=lambda node: node.is_leader)[:count]
        for node in held:
            pool.submit(node.force_snapshot, timeout=60)
        wait_until(lambda: all("stalled" in node.status["warnings"] for node in held))
        return held

    with ThreadPoolExecutor(3) as pool:
        try:
            yield hold
        finally:
            may_end.set()


def is_unready(node):
    return any("taking a snapshot" in reason for reason in node.status["not_ready"])


def test_shared_snapshot_leaves_the_nodes_ready(hold_snapshots):
    """Their status still warns of it."""
    nodes = hold_snapshots(3, call_timeout=600)
    wait_until(lambda: not any(node.status["not_ready"] for node in nodes))


def test_shared_snapshot_makes_the_nodes_unready_after_the_call_timeout(hold_snapshots):
    """From then on, calls would fail instead of waiting."""
    nodes = hold_snapshots(3, call_timeout=2)
    wait_until(lambda: all(map(is_unready, nodes)))


@pytest.mark.parametrize(("held", "nodes"), [(1, 3), (2, 3), (1, 1)])
def test_snapshot_that_not_all_of_several_voters_share_makes_a_node_unready(hold_snapshots, held, nodes):
    """A load balancer has a better choice then, or none at all."""
    assert all(map(is_unready, hold_snapshots(held, nodes=nodes, call_timeout=600)))
