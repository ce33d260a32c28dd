"""The clock of a simulated node ticks once per interval, even if its process is paused."""

import math

import pytest

from octopii.machines import KvStateMachine
from octopii.sim import SimulatedNode, World
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.requests import Consistency
from tests.replica.clusters import Cluster


@pytest.mark.parametrize("pause_ticks", [0.01, 0.5, 3.0])
def test_a_pause_does_not_make_a_node_tick_faster(pause_ticks: float) -> None:
    """After many pauses, shorter or longer than a tick, the node still ticks once per interval."""
    world = World(1)
    node = SimulatedNode(world, node_config(1, 1), state_machine=KvStateMachine)
    node.start()
    interval = node.config.tick_interval
    for _ in range(10):
        node.pause()
        world.run(pause_ticks * interval)
        node.resume()
        world.run(2.3 * interval)
    ticks = 0
    tick = node.replica.tick

    def counted(now: float, wall: int) -> None:
        nonlocal ticks
        ticks += 1
        tick(now, wall)

    node.replica.tick = counted  # type: ignore[method-assign]
    world.run(100 * interval)
    assert 99 <= ticks <= 101


def test_time_passes_before_a_wake_up() -> None:
    """Below a power of two, a node's clock has finer steps than the world's above it. It must not wake for ever."""
    cluster = Cluster(1)
    node, world = cluster.nodes[1], cluster.world
    world.now, node._clock_base = 128.0, (128.0, 127.0)
    assert world.now + node.delay_until(math.nextafter(node.now, math.inf)) > world.now


def test_queries_wait_for_a_client_with_a_full_buffer():
    """With large results, one fills the buffer while the next is computed. The client gets them all."""
    cluster = Cluster(1)
    node = cluster.wait_for_leader()
    client = cluster.client(at=node.id)
    cluster.write(client)
    node.applier.queries.max_bytes = 0
    ask = lambda protocol, deadline: protocol.query([b""] * 20, consistency=Consistency.STALE, deadline=deadline)  # noqa: E731
    call, unread = client.start(ask, cluster.world.now + 10), set()
    while not call.done:
        cluster.world.run(0.0001)
        unread.add(node.unread.total())
    assert (len(call.result), unread) == (20, {0, 1, 2})
