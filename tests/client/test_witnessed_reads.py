"""A blocking client confirms its linearizable reads with a follower, and does without one when it has to."""

import socket
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from octopii import BlockingClient, ClientLimits, ConnectionSettings
from octopii.client import direct, witnesses
from octopii.replica import replica
from octopii.replica.calls.reads import QueryQueue
from octopii.testing.cluster import LocalCluster
from octopii.wire.access import ClientRole
from tests.client.spare_connections import Echo, patient  # noqa: F401
from tests.node.certificates import Certificates
from tests.node.cluster import TIMEOUT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def start(tmp_path, monkeypatch):
    """`start()` returns a cluster, and a client that knows only its leader. A busy host dismisses no witness."""
    for name, value in {"MAX_LOST_SECONDS": TIMEOUT, "MIN_RETRY_SECONDS": 0.05}.items():
        monkeypatch.setattr(f"octopii.client.core.witnesses.{name}", value)

    def start(client_options=None, **settings):
        settings = {"election_timeout": 5.0, "heartbeat_interval": 0.1} | settings
        cluster = stack.enter_context(LocalCluster(Echo, directory=tmp_path, **settings))
        cluster.leader.kv.put("key", "old")
        address = cluster.addresses[cluster.leader.id]
        return cluster, stack.enter_context(BlockingClient(address, timeout=TIMEOUT, **client_options or {}))

    with ExitStack() as stack:
        yield start


def seated(client):
    """Read once, and return the ids of the witnesses."""
    assert client.query(b"ECHO a") == b"a"
    return set(client._direct._check.seated or ()) if client._direct else set()


def wait_for_witnesses(client, *, without=None):
    return wait_until(lambda: (found := seated(client)) - {without} and found)


def assert_reads_need_no_round(cluster, client, monkeypatch):
    wait_for_witnesses(client)
    cluster.leader.kv.put("key", "new")
    with monkeypatch.context() as patch:
        patch.setattr(QueryQueue, "start_round", rounds := Mock())
        assert client.kv.get("key").value == b"new"
        assert client.query(b"LARGE") == bytes(1 << 20)
    rounds.assert_not_called()


@pytest.mark.parametrize("nodes", [3, 5])
def test_reads_need_no_round_of_heartbeats(start, monkeypatch, nodes):
    """That holds for keys and for the state machine, with the smallest quorum."""
    cluster, client = start(nodes=nodes)
    assert_reads_need_no_round(cluster, client, monkeypatch)
    assert len(seated(client)) == nodes // 2


def test_witness_accepts_a_certificate_that_may_only_read(start, monkeypatch, tmp_path):
    """Its connection has TLS like the others."""
    certificates, config = Certificates(tmp_path / "certs"), LocalCluster._config
    monkeypatch.setattr(LocalCluster, "_config", lambda self, at: config(self, at).replace(**certificates.node(at)))
    assert_reads_need_no_round(*start(certificates.client(role=ClientRole.READ)), monkeypatch)


def change_addresses(monkeypatch, change):
    real = replica.list_witnesses
    monkeypatch.setattr(replica, "list_witnesses", lambda *given: real(*given[:-1], lambda at: change(given[-1](at))))


def test_witness_may_have_a_host_name(start, monkeypatch):
    """Another thread looks it up."""
    change_addresses(monkeypatch, lambda address: address.replace("127.0.0.1", "localhost"))
    assert_reads_need_no_round(*start(), monkeypatch)


def test_reads_do_not_wait_for_a_witness_that_is_out_of_reach(start, monkeypatch):
    """Its handshake never ends."""
    monkeypatch.setattr(witnesses, "DIAL_SECONDS", 3 * TIMEOUT)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        change_addresses(monkeypatch, lambda _: f"127.0.0.1:{silent.getsockname()[1]}")
        _, client = start()
        wait_until(lambda: not seated(client) and client._direct and client._direct._witnesses)
        assert not seated(client)
        assert client._direct._witnesses.is_searching


def test_client_for_certain_nodes_dials_no_witness(start):
    """Its search ends without one."""
    _, client = start({"limits": ClientLimits(connection=ConnectionSettings(follow_leader=False))})
    wait_until(lambda: not seated(client) and client._direct and client._direct._witnesses)
    wait_until(lambda: not client._direct._witnesses.is_searching)
    assert not seated(client)


def dial_first(monkeypatch, address):
    """Give each search for witnesses the least favourable of its random orders."""
    real = witnesses.Witnesses._addresses
    monkeypatch.setattr(
        witnesses.Witnesses, "_addresses", lambda self: iter(sorted(real(self), key=lambda each: each != address))
    )


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_client_replaces_a_witness_that_fails(start, monkeypatch, fault):
    """Every read succeeds meanwhile."""
    monkeypatch.setattr(direct, "PATIENCE_SECONDS", 0.2)
    monkeypatch.setattr("octopii.client.core.witnesses.MAX_LOST_SECONDS", 0.5)
    cluster, client = start()
    (witness,) = wait_for_witnesses(client)
    dial_first(monkeypatch, cluster.addresses[witness])
    getattr(cluster, fault)(witness)
    assert witness not in wait_for_witnesses(client, without=witness)


def test_result_is_dropped_if_the_witness_follows_another_leader(start, monkeypatch):
    """The query runs again, after a round of heartbeats."""
    _, client = start()
    wait_for_witnesses(client)
    client._direct._check._leader = 9
    start_round = QueryQueue.start_round
    rounds = []
    monkeypatch.setattr(QueryQueue, "start_round", lambda queue: rounds.append(start_round(queue)))
    assert not seated(client)
    assert len(rounds) == 1


def test_witness_connection_gives_way_to_a_client(start, monkeypatch):
    """The follower has room for four. The next search finds it full, and goes on to the other follower."""
    cluster, client = start(max_connections=4)
    (witness,) = wait_for_witnesses(client)
    dial_first(monkeypatch, cluster.addresses[witness])
    limits = ClientLimits(connection=ConnectionSettings(follow_leader=False))
    with ExitStack() as stack:
        for _ in range(4):
            other = stack.enter_context(BlockingClient(cluster.addresses[witness], timeout=TIMEOUT, limits=limits))
            assert other.query(b"ECHO admitted") == b"admitted"
        assert witness not in wait_for_witnesses(client, without=witness)


def test_closing_a_client_closes_its_witness_connection(start):
    """The follower counts it as spare until then."""
    cluster, client = start()
    (witness,) = wait_for_witnesses(client)
    wait_until(lambda: cluster.nodes[witness].status["connections"]["spare"] == 1)
    client.close()
    wait_until(lambda: cluster.nodes[witness].status["connections"]["spare"] == 0)
