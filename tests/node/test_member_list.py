"""Embedded nodes with one member list: their own entry, a lost disk, certificates, and a switch from ids and peers."""

import asyncio
import shutil
import socket

import pytest

from octopii import BlockingNode, Config, ConfigError
from octopii.base.network import parse_address
from octopii.net.certificates import create_authority, issue_certificate
from octopii.own_entry import with_own_entry
from octopii.wire.access import CertificateFields, NameMapping
from octopii.wire.handshake import ConnectionKind, Handshake, Hello, LocalIdentity, check_hello
from octopii.wire.peer_messages import MemberStatus
from octopii.wire.peers import encode_peer_frames
from tests.node.certificates import NOW
from tests.node.cluster import TIMEOUT, Cluster, running
from tests.support.waiting import until

PODS = [f"octopii-{ordinal}.octopii.ns.svc:5001" for ordinal in (0, 1, 10)]
LOCAL = ["localhost:7001", "localhost:7002"]


@pytest.fixture
def on_host(monkeypatch, tmp_path):
    """Return a function that completes settings as on a host with some name."""
    monkeypatch.chdir(tmp_path)

    def complete(hostname, *, may_choose_bind=False, **settings):
        monkeypatch.setattr(socket, "gethostname", lambda: hostname)
        return with_own_entry(Config(insecure=True, **settings), may_choose_bind=may_choose_bind)

    return complete


@pytest.mark.parametrize(
    ("hostname", "settings", "position"),
    [
        ("octopii-1", {"members": PODS, "bind_addr": "0.0.0.0:5001"}, 2),
        ("Octopii-10.octopii.ns.svc", {"members": PODS, "bind_addr": "[::]:5001"}, 3),
        ("b.example.com", {"members": "a:1, b:1,", "bind_addr": "0.0.0.0:1"}, 2),
        ("a", {"members": ["a:1", "a:2"], "bind_addr": "0.0.0.0:2"}, 2),
        ("octopii-0", {"members": PODS, "advertise_addr": PODS[2]}, 3),
        ("laptop", {"members": LOCAL, "bind_addr": "127.0.0.1:7002"}, 2),
    ],
)
def test_a_node_finds_its_entry(on_host, hostname, settings, position):
    """The entry is its address for others, and its position names the data directory."""
    config = on_host(hostname, **settings)
    assert (config.advertise_addr, config.data_dir) == (config.members[position - 1], f"octopii-{position}")
    assert with_own_entry(config) == config


def test_the_command_line_listens_on_the_port_of_the_entry(on_host):
    """So a pod needs nothing but the list."""
    assert on_host("b", members=["a:1", "b:2"], may_choose_bind=True).bind_addr == "0.0.0.0:2"
    members = ["[fd00::1]:1", "[fd00::2]:2"]
    assert on_host("b", members=members, bind_addr=members[1], may_choose_bind=True).bind_addr == "[::]:2"


def test_a_list_of_one_loopback_address_needs_no_bind(on_host):
    """The only entry on another host is more likely a member that the node was meant to join."""
    assert on_host("laptop", members=LOCAL[:1], may_choose_bind=True).bind_addr == LOCAL[0]
    with pytest.raises(ConfigError, match="is none of the members"):
        on_host("laptop", members=["a:1"], may_choose_bind=True)


@pytest.mark.parametrize(
    ("hostname", "settings", "words"),
    [
        ("octopii-2", {"members": PODS}, "is none of the members"),
        ("a", {"members": ["a.east:1", "a.west:1"], "bind_addr": "0.0.0.0:1"}, "fits several members"),
        ("octopii-0", {"members": PODS, "advertise_addr": "other:1"}, "other:1 is none of the members"),
        ("octopii-0", {"members": PODS}, "others cannot reach it"),
        ("a", {"members": ["a:1", "A:1"]}, "twice"),
        ("a", {"members": " , "}, "at least one node"),
        ("a", {"members": ["1=a:1"]}, "at which others reach it"),
        ("a", {"members": ["0.0.0.0:1"]}, "at which others reach it"),
        ("a", {"members": [f"a:{port}" for port in range(1, 66)]}, "at most 64"),
        ("a", {"members": ["a:1"], "is_initial_leader": True}, "remove these"),
    ],
)
def test_a_list_without_one_clear_entry_is_refused(on_host, hostname, settings, words):
    """The error names the cause."""
    with pytest.raises(ConfigError, match=words):
        on_host(hostname, **settings)


def test_data_under_another_number_is_not_overlooked(on_host, tmp_path):
    """After a change of the order, all nodes would otherwise start empty, and create a new cluster."""
    (tmp_path / "octopii-3").mkdir()
    with pytest.raises(ConfigError, match="octopii-3 exists"):
        on_host("octopii-0", members=PODS, bind_addr="0.0.0.0:5001")


@pytest.mark.parametrize(
    ("common_name", "host", "may_ask"),
    [("node-9", "*.ns", True), ("node-3", "other.ns", False), ("client-ops", "c.ns", False)],
)
def test_only_the_certificate_of_a_node_with_that_host_may_ask_under_a_name(common_name, host, may_ask):
    """The id in the question does not help, although "node-<id>" passes in other handshakes."""
    certificate = NameMapping().identify(CertificateFields(common_name=common_name, dns_names=[host]))
    question = Hello(kind=ConnectionKind.JOIN, node_id=3, address="c.ns:1")
    refusal = check_hello(question, LocalIdentity(node_id=1, uses_tls=True), certificate=certificate)
    assert (refusal is None) == may_ask


def test_a_question_opens_no_way_for_messages(tmp_path):
    """Its id was not checked. The node answers, closes the connection, and ignores what was sent after the question."""
    cluster = Cluster(tmp_path, 2)
    question = Hello(kind=ConnectionKind.JOIN, node_id=2, storage_id=b"s" * 16, incarnation=b"i" * 8)
    handshake = Handshake(question, lambda _answer: None, dialer=True)
    status = b"".join(encode_peer_frames([MemberStatus(0, False)]))
    with BlockingNode(cluster.config(1, **listed(cluster))) as node:
        received = []
        node._thread.driver.transport.on_peer_messages = lambda *arguments: received.append(arguments)
        with socket.create_connection(parse_address(node.address), TIMEOUT) as connection:
            connection.sendall(handshake.start() + status)
            handshake.receive(connection.makefile("rb").read())
        assert handshake.peer.admission.is_free
        assert node.status["connections"]["nodes"] == 0
        assert received == []


def listed(cluster: Cluster) -> dict:
    """Return the settings that start a node of this cluster with the list."""
    return {"members": list(cluster.addresses.values()), "peers": {}, "is_initial_leader": False}


@pytest.mark.integration
def test_a_cluster_switches_to_the_list_and_then_replaces_a_lost_disk(tmp_path):
    """The ids stay at the switch. A call that waits while the successor gets its id succeeds."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            for node_id in (3, 2, 1):
                await cluster.stop(node_id)
                await cluster.start(node_id, **listed(cluster))
                await cluster.nodes[node_id].propose(b"SET key value", timeout=TIMEOUT)
            assert [cluster.nodes[node_id].id for node_id in (1, 2, 3)] == [1, 2, 3]
            await cluster.stop(1)
            shutil.rmtree(tmp_path / "node-1")
            await cluster.start(1, **listed(cluster))
            node = cluster.nodes[1]
            calls = node.propose(b"SET other value", timeout=TIMEOUT), node.query(b"GET key", timeout=TIMEOUT)
            assert await asyncio.gather(*calls) == [b"OK", b"value"]
            await until(lambda: sorted(node.conf_state.voters) == [2, 3, 4], "the successor votes")
            assert node.id == 4

    asyncio.run(play())


@pytest.mark.integration
def test_a_certificate_for_the_name_serves_the_successor_too(tmp_path):
    """The number in its common name means nothing."""
    authority, authority_key = create_authority(name="test-ca", now=NOW)
    (tmp_path / "ca.pem").write_bytes(authority)

    def tls(name: str, *hosts: str) -> dict:
        pair = issue_certificate(name, authority=authority, authority_key=authority_key, now=NOW, hosts=hosts)
        files = tmp_path / f"{name}.pem", tmp_path / f"{name}.key"
        for file, content in zip(files, pair, strict=True):
            file.touch(0o600)
            file.write_bytes(content)
        return {"tls_ca_file": tmp_path / "ca.pem", "tls_certificate_file": files[0], "tls_key_file": files[1]}

    async def play() -> None:
        cluster, shared = Cluster(tmp_path), tls("node-1", "127.0.0.1")
        try:
            await cluster.start(**listed(cluster), **shared)
            await until(lambda: not any(node.status["not_ready"] for node in cluster.nodes.values()), "all are ready")
            await cluster.stop(3)
            shutil.rmtree(tmp_path / "node-3")
            await cluster.start(3, **listed(cluster), **shared)
            await until(lambda: sorted(cluster.nodes[3].conf_state.voters) == [1, 2, 4], "the successor votes")
        finally:
            await cluster.stop()

    asyncio.run(play())
