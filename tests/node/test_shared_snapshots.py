"""A load balancer keeps a node while all voters are in a long `snapshot()`: no other node would answer sooner."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.machines import KvStateMachine
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

MAY_END = threading.Event()


class Held(KvStateMachine):
    def snapshot(self):
        MAY_END.wait()
        return super().snapshot()


@pytest.fixture
def stall(octopii_cluster):  # so that the snapshots end before the cluster stops
    """Return a function that begins a snapshot on some nodes, and returns when they all warn of it."""

    def begin(*nodes):
        MAY_END.clear()
        for node in nodes:
            pool.submit(node.force_snapshot, timeout=60)
        wait_until(lambda: all("stalled" in node.status["warnings"] for node in nodes))

    with ThreadPoolExecutor(3) as pool:
        yield begin
        MAY_END.set()


@pytest.fixture
def start(octopii_cluster):
    """Return a function that starts a cluster, and returns its ready nodes with the leader last."""

    def start_nodes(call_timeout=600, **settings):
        cluster = octopii_cluster(Held, call_timeout=call_timeout, **settings)
        # A node that has joined may still be catching up, and a snapshot would then keep it unready for that reason.
        wait_until_ready(cluster.nodes.values())
        return sorted(cluster.nodes.values(), key=lambda node: node.is_leader)

    return start_nodes


def is_unready(node):
    return any("taking a snapshot" in reason for reason in node.status["not_ready"])


def wait_until_ready(nodes):
    def reasons():
        return {node.id: node.status["not_ready"] for node in nodes}

    wait_until(lambda: not any(reasons().values()), "the nodes are ready", detail=reasons)


def test_shared_snapshot_leaves_the_nodes_ready(start, stall):
    """Their status still warns of it."""
    nodes = start()
    stall(*nodes)
    wait_until_ready(nodes)


def test_shared_snapshot_leaves_followers_ready_that_are_an_entry_behind(start, stall):
    """Their lag is not their fault."""
    *followers, leader = start()
    stall(*followers)
    leader.propose("SET ahead yes")
    wait_until(lambda: all("not caught up" in str(node.status["not_ready"]) for node in followers))
    stall(leader)
    wait_until_ready(followers)


def test_shared_snapshot_makes_the_nodes_unready_after_the_call_timeout(start, stall):
    """From then on, calls would fail instead of waiting."""
    nodes = start(call_timeout=2)
    stall(*nodes)
    wait_until(lambda: all(map(is_unready, nodes)))


@pytest.mark.parametrize("size", [3, 1])
def test_snapshot_of_one_voter_makes_it_unready(start, stall, size):
    """A load balancer has a better choice then, or none at all."""
    node = start(nodes=size)[0]
    stall(node)
    assert is_unready(node)


def test_snapshot_of_all_voters_but_one_makes_them_unready(start, stall):
    """The free voter would answer sooner."""
    *followers, _ = start()
    stall(*followers)
    # While the free voter pauses for an election timeout, it does not count, and the others are ready.
    wait_until(lambda: all(map(is_unready, followers)), seconds=5)


def test_snapshot_after_those_of_the_others_makes_a_node_unready(start, stall):
    """They are free again."""
    last, *others = start()
    stall(*others)
    MAY_END.set()
    wait_until(lambda: not any("stalled" in node.status["warnings"] for node in others))
    stall(last)
    assert is_unready(last)
