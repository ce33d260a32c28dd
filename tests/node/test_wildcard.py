"""A node that listens on all interfaces, and does not know its own address."""

import asyncio
import contextlib
import errno
import socket
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from octopii import BlockingClient, BlockingNode, Config
from octopii.base.network import is_loopback
from octopii.http import HttpServer
from octopii.net.connection import format_peer_address, open_listeners
from octopii.own_entry import find_entry
from octopii.testing.cluster import FAST_SETTINGS, TIMEOUT
from tests.http.requests import request
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_until


def test_a_new_member_finds_a_leader_that_announces_a_wildcard(tmp_path: Path) -> None:
    """It dials the host that the leader has dialled from. The test stays on loopback, and only changes the hello."""
    addresses = dict(enumerate(free_addresses(2), 1))
    one, two = (
        BlockingNode(
            Config(node_id=i, bind_addr=at, data_dir=tmp_path / str(i), is_initial_leader=i == 1, **FAST_SETTINGS)
        )
        for i, at in addresses.items()
    )
    with one, two:
        one.kv.put("key", "value", timeout=TIMEOUT)
        one._thread.driver.transport.address = addresses[1].replace("127.0.0.1", "0.0.0.0")
        one.add_learner(2, addresses[2], timeout=TIMEOUT)
        wait_until(lambda: two.status["caught_up"], "the new member has replied to the leader")
        assert two.status["leader_address"] == addresses[1]


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_the_wildcard_of_ipv6_serves_every_family_of_the_host(tmp_path: Path, monkeypatch, has_ipv6: bool) -> None:
    """That applies to the node and its HTTP server. So the Helm chart has one address for all kinds of networks."""
    if has_ipv6 and not _has_ipv6_loopback():
        pytest.skip("this host has no IPv6")

    class Ipv4Socket(socket.socket):
        def __init__(self, family: int = -1, *arguments, **named) -> None:
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *arguments, **named)

    if not has_ipv6:
        monkeypatch.setattr(socket, "socket", Ipv4Socket)
    (address,) = free_addresses(1)
    port = address.rpartition(":")[2]
    settings = {"bind_addr": f"[::]:{port}", "advertise_addr": address, "insecure": True, **FAST_SETTINGS}
    with (
        BlockingNode(Config(data_dir=tmp_path, is_initial_leader=True, **settings)) as node,
        HttpServer(node, "::") as server,
    ):
        for host in ("127.0.0.1", "[::1]") if has_ipv6 else ("127.0.0.1",):
            with BlockingClient(f"{host}:{port}") as client:
                client.kv.put("host", host, timeout=TIMEOUT)
            assert request(f"http://{host}:{urlsplit(server.url).port}", "/v1/kv/host").json["value"] == host


@pytest.mark.parametrize("listener", ["node", "http"])
def test_a_star_stands_for_all_interfaces_except_in_http(tmp_path: Path, monkeypatch, listener: str) -> None:
    """HTTP must not become reachable through an upgrade. The sockets of this test only note what they are asked for."""
    asked = []

    class LoopbackSocket(socket.socket):
        def bind(self, address) -> None:
            asked.append(address[0])
            super().bind(("::ffff:127.0.0.1" if address[0] == "::" else "127.0.0.1", 0))

    async def listen() -> None:
        for each in await open_listeners("*", 0, queue=1):
            each.close()

    monkeypatch.setattr(socket, "socket", LoopbackSocket)
    with contextlib.suppress(OSError):  # what was asked for says more than the error
        if listener == "node":
            asyncio.run(listen())
        else:
            with HttpServer(BlockingNode(Config(data_dir=tmp_path)), "*", tls=False):
                pass
    if listener == "node":
        assert asked == ["::" if socket.has_dualstack_ipv6() else "0.0.0.0"]
    else:
        assert all(map(is_loopback, asked))  # only glibc resolves the name at all


def test_a_star_finds_the_entry_with_its_port_on_loopback() -> None:
    """It does so like 0.0.0.0."""
    config = Config(bind_addr="*:5002", members=["127.0.0.1:5001", "127.0.0.1:5002"], insecure=True)
    assert find_entry(config, "host") == "127.0.0.1:5002"


def _has_ipv6_loopback() -> bool:
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


def test_a_peer_has_one_address_whatever_it_has_connected_to() -> None:
    """A socket for both families reports an address of IPv4 as one of IPv6, which a host without IPv6 cannot dial."""
    assert format_peer_address(("::ffff:10.0.0.1", 7, 0, 0)) == format_peer_address(("10.0.0.1", 7)) == "10.0.0.1:7"
