"""The fixture `octopii_cluster` gives a test real nodes, and their failures."""

from collections.abc import Callable

import pytest

from octopii import CallTimeout, NotApplied, TooLarge
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster

StartCluster = Callable[..., LocalCluster]


def test_acknowledged_writes_survive_every_failure(octopii_cluster: StartCluster) -> None:
    """A killed leader, a paused one and a restart of all nodes lose nothing, and each time another node leads."""
    cluster = octopii_cluster(KvStateMachine, nodes=3)
    assert cluster.client.propose(b"SET a 1") == b"OK"
    killed = cluster.kill_leader()
    assert killed not in cluster.nodes
    assert cluster.client.query(b"GET a") == b"1"
    cluster.restart()
    assert cluster.nodes.keys() == {1, 2, 3}
    paused = cluster.leader.id
    cluster.pause(paused)
    assert cluster.client.propose(b"SET b 2") == b"OK"
    assert cluster.leader.id != paused
    cluster.resume()
    cluster.restart(1, 2, 3)
    assert cluster.client.query(b"GET a") == b"1"
    assert cluster.client.query(b"GET b") == b"2"


def test_a_paused_majority_answers_nothing(octopii_cluster: StartCluster) -> None:
    """With two of three nodes paused, a write does not end; after they continue, the next one does."""
    cluster = octopii_cluster(KvStateMachine)
    for node_id in (2, 3):
        cluster.pause(node_id)
    with pytest.raises((CallTimeout, NotApplied)):
        cluster.client.propose(b"SET a 1", timeout=0.5)
    cluster.resume()
    assert cluster.client.propose(b"SET a 2") == b"OK"


def test_settings_and_size_can_be_chosen(octopii_cluster: StartCluster) -> None:
    """One node is a cluster, too, and settings of `Config` reach every node; two clusters run side by side."""
    one, other = (octopii_cluster(KvStateMachine, nodes=1, max_command_bytes=size) for size in (100, 200))
    assert [list(cluster.nodes) for cluster in (one, other)] == [[1], [1]]
    assert one.addresses != other.addresses
    for cluster, size in ((one, 100), (other, 200)):
        assert cluster.leader.propose(b"SET b ".ljust(size, b"x")) == b"OK"
        with pytest.raises(TooLarge):
            cluster.leader.propose(b"SET b ".ljust(size + 1, b"x"))
    one.client.propose(b"SET a 1")
    assert other.client.query(b"GET a") != b"1"
