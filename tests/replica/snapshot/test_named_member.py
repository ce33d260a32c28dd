"""A client asks for a snapshot on a certain member, which no other node can take in its place."""

import pytest

from octopii.errors import NodeHalted, NodeUnavailable
from octopii.wire.requests import ForceSnapshot
from tests.replica.clusters import Cluster
from tests.replica.deploy.rollouts import order, restart, start, started

TIMEOUT = 60.0

through_each_node = pytest.mark.parametrize("through", [1, 3], ids=["relayed", "direct"])


def ask_node_3(cluster, through):
    """Return the finished call, and the simulated seconds that it has taken."""
    began = cluster.world.now
    call = cluster.client(at=through).request(ForceSnapshot(0, member=3), timeout=TIMEOUT)
    cluster.wait(call)
    return call, cluster.world.now - began


@pytest.mark.slow_variants
@through_each_node
def test_a_standby_refuses_at_once(through):
    cluster = started()
    assert restart(cluster, 3, "b")
    call, seconds = ask_node_3(cluster, through)
    assert isinstance(call.error, NodeUnavailable)
    assert "node 3 is a standby" in str(call.error)
    assert seconds < 1.0


@pytest.mark.slow_variants
@through_each_node
def test_a_halted_node_refuses_at_once(through):
    def exhaust_memory(_command):
        raise MemoryError

    cluster = Cluster(6)
    cluster.nodes[3].state_machine.trouble = exhaust_memory
    cluster.write(cluster.client(at=1))
    cluster.world.run(5.0)
    call, seconds = ask_node_3(cluster, through)
    assert isinstance(call.error, NodeHalted)
    assert seconds < 1.0


@pytest.mark.slow
def test_a_node_that_has_returned_to_the_active_program_is_waited_for():
    """It refuses calls too, but only until it has caught up."""
    cluster = started()
    assert restart(cluster, 3, "b")
    order(cluster, 20)
    acknowledged = cluster.leader.replica.raft.committed
    start(cluster, 3, "a")
    assert cluster.nodes[3].replica.availability.standby is not None
    call, _ = ask_node_3(cluster, through=3)
    assert call.error is None
    assert call.result.index >= acknowledged


@pytest.mark.slow_variants
@through_each_node
def test_a_follower_that_lags_waits_for_all_acknowledged_commands(through, monkeypatch):
    """It gets no entries until a second after the request."""
    cluster = Cluster(7)
    replica = cluster.nodes[3].replica
    step = replica.raft.step
    monkeypatch.setattr(replica.raft, "step", lambda message: None if message.entries else step(message))
    cluster.write(cluster.client(at=1))
    acknowledged = cluster.leader.replica.raft.committed
    call = cluster.client(at=through).request(ForceSnapshot(0, member=3), timeout=TIMEOUT)
    cluster.world.run(1.0)
    assert replica.raft.last_index < acknowledged
    monkeypatch.undo()
    cluster.wait(call)
    assert call.result.index == replica.node.directory.snapshots.newest.index >= acknowledged
