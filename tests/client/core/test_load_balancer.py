"""Clients of a simulated cluster that know one load-balanced address, and cannot reach those of the members."""

import pytest

from octopii.client.core.endpoints import REDIALS, SLOW_DIAL_SECONDS, address_from_name
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.client.core.subscriptions import PendingWatch
from octopii.sim.nemesis.cluster import node_config
from octopii.sim.world.client import ClientCall, SimulatedClient
from octopii.store.messages import FIRST_CLIENT_LEASE, KeyChange, NewLease, WatchedChanges, Write, encode
from octopii.wire.requests import ChangeMembership, MemberChange, MemberOperation
from tests.replica.clusters import Cluster, Node

BALANCER = "balancer:5000"

LIMITS = ClientLimits(request_timeout=2.0, connection=ConnectionSettings(connect_timeout=30.0, avoid_seconds=2.0))


class BalancedClient(SimulatedClient):
    """Its first connection reaches `first`, and the others the ready nodes in turn. A firewall drops other dials."""

    def __init__(self, cluster: Cluster, first: Node) -> None:
        super().__init__(cluster.world, "balanced", addresses=[BALANCER], limits=LIMITS)
        self.reached: list[Node] = []
        self.only: Node | None = first
        cluster.clients.append(self)
        cluster.write(self)
        self.only = None

    def _connect(self, address: str) -> None:
        if address_from_name(address) == BALANCER:
            super()._connect(address)

    def _find_node(self, address: str) -> Node:
        ready = [node for node in self.world.nodes.values() if node.up and not node.replica.status.readiness.missing()]
        self.reached.append(self.only or ready[len(self.reached) % len(ready)])
        return self.reached[-1]


def choose(cluster: Cluster, role: str) -> Node:
    """Return the leader, a follower or a new learner."""
    leader = cluster.wait_for_leader()
    if role != "learner":
        return leader if role == "leader" else cluster.followers[0]
    learner = Node(cluster, node_config(4, 4))
    learner.start()
    change = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=learner.address)
    cluster.reply(leader, ChangeMembership(0, [change]))
    return learner


def connect_to(role: str, seed: int = 1) -> tuple[Cluster, BalancedClient, Node]:
    """Return a cluster, a client, and its node, which the test is going to cut off."""
    cluster = Cluster(seed)
    node = choose(cluster, role)
    return cluster, BalancedClient(cluster, node), node


def put(client: SimulatedClient, write: Write) -> ClientCall:
    """Change the built-in store."""
    return client.propose(encode(write), for_store=True)


ROLES = pytest.mark.parametrize("role", ["leader", "follower", "learner"])


@pytest.mark.slow_variants
@ROLES
@pytest.mark.parametrize("is_query", [False, True])
def test_a_call_reaches_another_node(role: str, is_query: bool) -> None:
    """A command that the first node has got is applied once."""
    cluster, client, node = connect_to(role)
    cluster.world.network.isolate(node.id)
    call = client.query() if is_query else client.propose(cluster.name())
    cluster.wait(call)
    assert call.error is None
    assert client.protocol.connected_to == BALANCER
    cluster.recover()
    cluster.check()


@pytest.mark.slow
@ROLES
def test_rare_calls_that_end_before_their_refusal_move_the_client(role: str) -> None:
    """No reply ever finds a call that waits for it."""
    cluster, client, node = connect_to(role)
    cluster.world.network.isolate(node.id)
    for _ in range(2):
        call = client.propose(cluster.name(), timeout=0.1)
        cluster.world.run(4.0)
    assert call.result is not None


@pytest.mark.slow
@ROLES
def test_a_watch_and_a_lease_go_on(role: str) -> None:
    """Locks and workers consist of these. The client makes no call meanwhile."""
    cluster, client, node = connect_to(role)
    lease, ttl = FIRST_CLIENT_LEASE + 1, 6.0
    held = client.hold_lease(lease, ttl)
    cluster.wait(put(client, Write([KeyChange("held", b"", lease)], leases=[NewLease(lease, ttl)])))
    watch = PendingWatch(key="news", is_prefix=False, after=node.applier.state.built_in.store.revision)

    def next_changes() -> ClientCall:
        return client.start(lambda protocol, end: protocol.next_result(watch, deadline=end), cluster.world.now + 30)

    cluster.wait(next_changes())
    changes = next_changes()
    cluster.world.network.isolate(node.id)
    cluster.wait(put(cluster.client(at=node.id % 3 + 1), Write([KeyChange("news", b"1")])))
    cluster.world.run(1.5 * ttl)
    while isinstance(changes.result, WatchedChanges) and not changes.result.changes:
        cluster.wait(changes := next_changes())
    assert isinstance(changes.result, WatchedChanges)
    assert [change.key for change in changes.result.changes] == ["news"]
    assert not held.done


@pytest.mark.slow
def test_a_lease_alone_moves_the_client() -> None:
    """The holder of a lock sends nothing but keep-alives."""
    cluster, client, node = connect_to("follower")
    lease, ttl = FIRST_CLIENT_LEASE + 1, 4.0
    held = client.hold_lease(lease, ttl)
    cluster.wait(put(client, Write([KeyChange("held", b"", lease)], leases=[NewLease(lease, ttl)])))
    cluster.world.network.isolate(node.id)
    cluster.world.run(2 * ttl)
    assert not held.done


@pytest.mark.slow
def test_an_address_of_one_node_keeps_its_connection() -> None:
    """The further connections are closed, and the first one stays."""
    cluster, client, node = connect_to("follower")
    client.only = node
    cluster.world.network.isolate(node.id)
    cluster.world.run(2.0)
    (origin,) = [origin for _, _, origin in client._connections.values()]
    client.propose(cluster.name(), timeout=12.0)
    cluster.world.run(13.0)
    assert 1 < len(client.reached) <= 1 + 4 * REDIALS
    assert [origin for _, _, origin in client._connections.values()] == [origin]


def test_a_dial_of_the_leader_does_not_hold_up_the_client() -> None:
    """Its node stops while the firewall drops that dial, and later its connection breaks."""
    cluster, client, node = connect_to("follower")
    node.stop()
    (call,) = cluster.write(client)
    assert call.ended_at - call.started_at < SLOW_DIAL_SECONDS + 0.5
    client.break_connections()
    (call,) = cluster.write(client)
    assert call.ended_at - call.started_at < SLOW_DIAL_SECONDS + 0.5


@pytest.mark.slow_variants
@pytest.mark.parametrize(("misses", "searches"), [(REDIALS - 1, 1), (REDIALS, 2), (2 * REDIALS, 3)])
def test_a_balancer_that_chooses_the_same_node_again_does_not_hold_up_the_client(misses: int, searches: int) -> None:
    """It has not noticed yet that the node is cut off. Dials of the members, which are dropped, come in between."""
    cluster, client, node = connect_to("follower")
    cluster.world.network.isolate(node.id)
    client.only, dials = node, len(client.reached) + misses
    call = client.propose(cluster.name(), timeout=100.0)
    cluster.world.run_until(lambda: len(client.reached) >= dials, what="the balancer has chosen badly")
    client.only = None
    cluster.wait(call)
    assert call.ended_at - call.started_at < searches * (LIMITS.request_timeout + 3 * SLOW_DIAL_SECONDS)
