"""The simulated network: which process receives a message if processes end and start."""

import pytest

from octopii.machines import KvStateMachine
from octopii.sim import SimulatedNode, World
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.peer_messages import MemberStatus, SnapshotRequest
from octopii.wire.peers import NodeMessage


class Listener(SimulatedNode):
    """A node that records the messages that it receives."""

    def __init__(self, world: World, node_id: int) -> None:
        super().__init__(world, node_config(node_id, 3), state_machine=KvStateMachine)
        self.heard: list[tuple[int, int]] = []
        self.start()

    def receive(self, peer: int, message: NodeMessage) -> None:
        """Record the numbers that the tests send. Handle all other messages as usual."""
        if isinstance(message, SnapshotRequest):
            self.heard.append((peer, message.index))
        else:
            super().receive(peer, message)


def _connected() -> tuple[World, Listener, Listener]:
    world = World(1)
    one, other, _ = (Listener(world, node_id) for node_id in (1, 2, 3))
    world.run_until(lambda: _talk(world), what="all talk to each other")
    return world, one, other


def _talk(world: World) -> bool:
    return all(world.network.connection(*pair) is not None for pair in ((1, 2), (2, 1)))


def test_a_message_arrives_after_its_sender_has_ended() -> None:
    """A message arrives although its sender has ended, and the next process of the sender is not admitted before."""
    world, one, other = _connected()
    world.network.stall(1, 2, 0.2)
    world.network.send(1, 2, [SnapshotRequest(7)])
    one.kill()
    one.start()
    world.run_until(lambda: _talk(world), what="the next process is connected")
    assert other.heard == [(1, 7)]


@pytest.mark.slow
def test_no_message_arrives_after_the_next_process_is_admitted() -> None:
    """A connection that is silent for an election timeout is closed, and its messages are lost."""
    world, one, other = _connected()
    world.network.stall(1, 2, 5.0)
    world.network.send(1, 2, [SnapshotRequest(7)])
    one.kill()
    one.start()
    world.run_until(lambda: _talk(world), what="the next process is connected", limit=1.0)
    world.network.send(1, 2, [SnapshotRequest(8)])
    world.run(6.0)
    assert other.heard == [(1, 8)]


def test_messages_to_a_process_are_lost_when_it_ends() -> None:
    """The next process receives only messages from its own connection."""
    world, one, other = _connected()
    world.network.send(1, 2, [SnapshotRequest(7)])
    other.kill()
    other.start()
    world.network.send(1, 2, [SnapshotRequest(8)])  # the sender has not noticed yet
    world.run(0.3)
    assert _talk(world)
    world.network.send(1, 2, [SnapshotRequest(9)])
    world.run(0.3)
    assert other.heard == [(1, 9)]
    assert 2 in one.replica.node.connected


def test_each_direction_has_a_connection_of_its_own() -> None:
    """If one connection breaks, the other one continues."""
    world, one, other = _connected()
    connection = world.network.connection(1, 2)
    assert connection is not None
    world.network.cut_one_way(1, 2)
    connection.close()
    world.run(0.05)
    assert world.network.connection(1, 2) is None
    world.network.send(2, 1, [MemberStatus(wall=1, disk_low=False), SnapshotRequest(7)])
    world.run(0.05)
    assert one.heard == [(2, 7)]
    assert other.heard == []
