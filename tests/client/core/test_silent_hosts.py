"""A host without power does not refuse a connection: it stays silent. All times here are simulated."""

import random

import pytest

from octopii.client.core.endpoints import Connect, Disconnect, EndpointSelector, address_from_name
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.sim.world.client import SimulatedClient
from tests.replica.clusters import Cluster

SETTINGS = ConnectionSettings(connect_timeout=30.0)


class ClientOfSilentHosts(SimulatedClient):
    """Its dials of stopped nodes get no answer."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster.world, name, limits=ClientLimits(connection=SETTINGS))
        cluster.clients.append(self)

    def _connect(self, address: str) -> None:
        if self._find_node(address_from_name(address)).up:
            super()._connect(address)


def dialling(addresses: str, settings: ConnectionSettings = SETTINGS) -> EndpointSelector:
    """Return a selector that has dialled "a" at time 0. Each letter is an address."""
    endpoints = EndpointSelector(list(addresses), rng=random.Random(1), settings=settings)
    endpoints.maybe_connect(0.0)
    assert endpoints.actions.pop() == Connect("a")
    return endpoints


def connected(addresses: str, settings: ConnectionSettings = SETTINGS, now: float = 0.0) -> EndpointSelector:
    """Return a selector that uses "a"."""
    endpoints = dialling(addresses, settings)
    endpoints.on_connected("a", 1, now)
    return endpoints


def wait(endpoints: EndpointSelector, now: float, until: float) -> None:
    """Let a call wait, and wake the selector only when it asks for that."""
    for _ in range(100):
        now = max(now, endpoints.next_wake(now, wanted=True))
        if now > until:
            return
        endpoints.tick(now)
        endpoints.maybe_connect(now)
    pytest.fail("the selector never rests")


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_new_clients_are_served_while_a_host_is_silent(role: str) -> None:
    """Some of them begin at that host, and the others may get a hint to it."""
    cluster = Cluster(1)
    leader = cluster.wait_for_leader()
    (leader if role == "leader" else cluster.followers[0]).stop()
    calls = [ClientOfSilentHosts(cluster, f"new-{number}").propose(cluster.name(), timeout=3.0) for number in range(12)]
    cluster.world.run(3.0)
    assert all(call.result is not None for call in calls)


@pytest.mark.parametrize(("seconds", "dialled"), [(0.2, "a"), (0.3, "ab"), (0.6, "abc"), (29.0, "abc")])
def test_silent_addresses_are_dialled_in_turn(seconds: float, dialled: str) -> None:
    """Each has one dial, which continues beside the later ones."""
    endpoints = dialling("abc")
    wait(endpoints, 0.0, seconds)
    assert endpoints.dialled == list(dialled)


@pytest.mark.parametrize(("seconds", "dialled"), [(1.9, "a"), (2.4, "ab")])
def test_a_host_that_was_reached_has_longer_for_its_handshake(seconds: float, dialled: str) -> None:
    """A busy node gets `silence_timeout`. After that, it may be frozen."""
    endpoints = dialling("ab")
    endpoints.on_reached("a", 0.1)
    wait(endpoints, 0.1, seconds)
    assert endpoints.dialled == list(dialled)


@pytest.mark.parametrize(("first", "second"), ["ab", "ba"])
def test_the_first_handshake_ends_the_other_dials(first: str, second: str) -> None:
    """It does not matter which dial began first."""
    endpoints = dialling("ab")
    wait(endpoints, 0.0, 0.3)
    endpoints.on_connected(first, 1, 0.3)
    endpoints.on_connected(second, 2, 0.3)
    assert endpoints.current == first
    assert endpoints.actions == [Connect("b"), Disconnect(second)]


def test_slow_dials_fail_at_the_connect_timeout() -> None:
    """Then the client knows that no node is reachable."""
    endpoints = dialling("ab")
    wait(endpoints, 0.0, 29.9)
    assert not endpoints.unreachable
    wait(endpoints, 29.9, 30.3)
    assert endpoints.tried_all


def test_a_restarting_node_is_dialled_again_beside_a_silent_host() -> None:
    """The silent host does not get a turn while its dial continues."""
    endpoints = dialling("ab")
    wait(endpoints, 0.0, 0.3)
    endpoints.on_disconnected("b", 0.3)
    wait(endpoints, 0.3, 0.4)
    assert endpoints.actions == [Connect("b"), Connect("b")]


def test_a_hint_to_a_dead_leader_does_not_hide_the_next_leader() -> None:
    """The client stays with its node until the second hint, and follows that."""
    endpoints = connected("abc")
    endpoints.on_leader_hint(2, "b", 0.0)
    wait(endpoints, 0.0, 1.0)
    endpoints.on_leader_hint(4, "d", 1.0)
    assert endpoints.actions == [Connect("b"), Connect("d")]


def test_a_search_passes_a_silent_host() -> None:
    """The node in use has not replied to a request."""
    endpoints = connected("abc")
    endpoints.try_other_nodes(0.0)
    wait(endpoints, 0.0, 0.3)
    assert endpoints.dialled == ["b", "c"]


def test_a_search_waits_longer_with_high_latency() -> None:
    """The connection in use shows how long a dial takes."""
    endpoints = connected("abc", now=1.0)
    endpoints.try_other_nodes(1.0)
    wait(endpoints, 1.0, 2.0)
    assert endpoints.dialled == ["b"]


def test_a_search_ends_if_all_other_hosts_are_silent() -> None:
    """Otherwise its request would never be sent again."""
    endpoints = connected("ab")
    endpoints.on_leader_hint(2, "b", 0.0)
    wait(endpoints, 0.0, 1.0)
    endpoints.try_other_nodes(1.0)
    endpoints.on_disconnected("a #2", 1.0)
    assert not endpoints.is_trying_others


@pytest.mark.parametrize(("follow_leader", "dialled"), [(True, "ab"), (False, "a")])
def test_the_members_are_dialled_if_the_only_address_is_silent(follow_leader: bool, dialled: str) -> None:
    """A client that is meant for one node keeps waiting for that node."""
    endpoints = connected("a", ConnectionSettings(follow_leader=follow_leader))
    endpoints.members = ["a", "b"]
    endpoints.abandon("a", 0.0)
    wait(endpoints, 0.0, 1.0)
    assert endpoints.dialled == list(dialled)
