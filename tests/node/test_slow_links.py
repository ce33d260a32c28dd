"""Slow connections are used, and dead ones are replaced."""

import asyncio
import contextlib
import socket
from pathlib import Path
from unittest import mock

import pytest

from octopii import Client
from octopii.client.core.limits import ClientLimits
from octopii.net.connection import Connection, Frames, dial
from octopii.wire.handshake import Hello, client_handshake
from tests.node.cluster import ELECTION_TIMEOUT, TIMEOUT, Cluster, running
from tests.node.slow_link import SlowLink, behind_links
from tests.support.linux import require_linux
from tests.support.waiting import eventually, until, wait_until

pytestmark = pytest.mark.integration

REQUEST_TIMEOUT = 1.0


def test_a_client_on_a_slow_connection_sends_and_reads_a_large_value_once(tmp_path: Path) -> None:
    """Both transfers take twice the time after which a request without a reply counts as lost."""

    async def main() -> tuple[bytes, SlowLink]:
        async with running(tmp_path, size=1) as cluster, SlowLink(cluster.addresses[1]).running() as link:
            limits = ClientLimits(request_timeout=REQUEST_TIMEOUT)
            async with Client([link.address], timeout=20.0, limits=limits) as client:
                await client.propose(b"SET small 1")
                value = b"x" * 200_000
                link.bytes_per_second = len(value) / (2 * REQUEST_TIMEOUT)
                await client.propose(b"SET large " + value)
                return await client.query(b"GET large"), link

    found, link = asyncio.run(main())
    assert len(found) == 200_000
    assert link.accepted == 1
    assert max(link.there.carried_bytes, link.back.carried_bytes) < 1.3 * len(found)


def test_a_connection_that_stays_open_and_carries_nothing_is_dialled_again(tmp_path: Path) -> None:
    """A proxy or NAT device may forget a connection without closing it, and acknowledge all data itself."""

    async def main() -> None:
        cluster = Cluster(tmp_path, 2, handshake_timeout=1.0)
        async with SlowLink(cluster.addresses[2]).running() as link:
            try:
                await asyncio.gather(
                    cluster.start(1, peers={2: link.address}), cluster.start(2, advertise_addr=link.address)
                )
                await (await cluster.leader()).propose(b"SET a 1")
                link.stall()
                before = link.accepted
                await until(lambda: link.accepted > before, "node 1 dials node 2 again", 10 * ELECTION_TIMEOUT)
                link.resume()
                await (await cluster.leader()).propose(b"SET a 2")
            finally:
                await cluster.stop()

    asyncio.run(main())


def test_a_leader_that_no_longer_gets_full_packets_steps_down(tmp_path: Path) -> None:
    """Its connections exist already, and small writes are enough to find the fault."""

    async def main() -> None:
        async with behind_links(tmp_path) as cluster:
            leader = await cluster.leader()
            for node_id, link in cluster.links.items():
                (link.there if node_id == leader.id else link.back).max_packet_bytes = 1400
            await leader.propose(b"SET a 1", timeout=TIMEOUT)
            await until(lambda: leader.status["role"] != "leader", "the leader steps down")

    asyncio.run(main())


def test_a_leader_whose_limits_were_raised_first_stops_nobody(tmp_path: Path) -> None:
    """The others accept its large entry, although a client could not send it to them."""
    small = {
        "max_command_bytes": 64 << 10,
        "max_batch_bytes": 64 << 10,
        "max_append_bytes": 64 << 10,
        "snapshot_chunk_bytes": 64 << 10,
        "max_frame_bytes": 128 << 10,
    }

    async def main() -> dict[str, str]:
        cluster = Cluster(tmp_path, 3)
        try:
            await asyncio.gather(cluster.start(1), cluster.start(2, 3, **small))
            leader = await cluster.leader()
            await leader.transfer_leader(1)
            leader = await cluster.leader(among={1})
            await leader.propose(b"SET large " + b"x" * 900_000, timeout=TIMEOUT)
            await leader.propose(b"SET small 1", timeout=TIMEOUT)
            await cluster.agree()
            warnings: dict[str, str] = leader.status["warnings"]
            return warnings
        finally:
            await cluster.stop()

    warnings = asyncio.run(main())
    assert "max_command_bytes = 65536 instead of 1048576" in warnings["settings-2"]


def test_two_of_three_members_move_at_once(tmp_path: Path) -> None:
    """The third one tells each of them where the other is."""

    async def main() -> None:
        async with running(tmp_path) as cluster:
            await cluster.stop(1, 3)
            settings = {"peers": {2: cluster.addresses[2]}}
            for node_id in (3, 1):
                cluster.add_address(node_id)
                await cluster.start(node_id, **settings)

                async def node_3_leads() -> bool:
                    """Not node 2, which learns both addresses."""
                    await (await cluster.leader()).transfer_leader(3)
                    return True

                await eventually(node_3_leads, "node 3 leads")
            await (await cluster.leader()).propose(b"SET a 1", timeout=TIMEOUT)
            await cluster.agree()

    asyncio.run(main())


def test_a_name_with_a_dead_address_is_reached_at_the_other_one(tmp_path: Path) -> None:
    """The first address drops all packets, and the second one is tried while the first is still open."""
    require_linux("further loopback addresses")

    async def main() -> None:
        loop = asyncio.get_running_loop()
        async with running(tmp_path, size=1) as cluster:
            port = int(cluster.addresses[1].rpartition(":")[2])
            with contextlib.ExitStack() as stack:
                full = stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
                for _ in range(2):  # the kernel drops requests when the queue of a listening socket is full
                    waiting = stack.enter_context(socket.socket())
                    waiting.setblocking(False)
                    waiting.connect_ex(full.getsockname())
                found = [
                    (socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.2", "127.0.0.1")
                ]

                async def resolve(*_arguments: object, **_options: object) -> list[object]:
                    return list(found)

                stack.enter_context(mock.patch("octopii.net.connection._resolve", resolve))
                hello = asyncio.Event()
                connection = Connection(
                    Notifier(hello), lambda _name: client_handshake(b"", uses_tls=False, certificate=None)
                )
                with mock.patch.object(loop, "time", return_value=loop.time()) as clock:
                    dialling = asyncio.create_task(dial(f"node.example:{port}", connection, tls=None, timeout=10.0))
                    for _ in range(40):  # the clock of the loop advances by two seconds, and then stands still
                        await asyncio.sleep(0)
                        clock.return_value += 0.05
                    await asyncio.to_thread(wait_until, dialling.done, "the second address is reached")
                await dialling
                await asyncio.wait_for(hello.wait(), TIMEOUT)
                connection.close()

    asyncio.run(main())


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this host has no IPv6")
def test_a_node_that_listens_on_all_ipv6_addresses_accepts_ipv4(tmp_path: Path) -> None:
    """`[::]` means all addresses, as in other servers."""

    async def main() -> list[bytes]:
        cluster = Cluster(tmp_path, 1)
        address = cluster.addresses[1]
        listening = {"bind_addr": f"[::]:{address.rpartition(':')[2]}", "advertise_addr": address, "insecure": True}
        try:
            await cluster.start(1, **listening)
            results = []
            for host in ("127.0.0.1", "[::1]"):
                async with Client([f"{host}:{address.rpartition(':')[2]}"], timeout=TIMEOUT) as client:
                    results.append(await client.propose(b"SET a 1"))
            return results
        finally:
            await cluster.stop()

    assert asyncio.run(main()) == [b"OK", b"OK"]


class Notifier:
    """Sets an event when the handshake has finished."""

    def __init__(self, admitted: asyncio.Event) -> None:
        self._admitted = admitted

    def on_opened(self, connection: Connection) -> None:
        """Do nothing."""

    def on_admitted(self, connection: Connection, peer: Hello) -> None:
        """Set the event."""
        self._admitted.set()

    def on_frames(self, connection: Connection, frames: Frames) -> None:
        """Do nothing."""

    def on_partial_frame(self, connection: Connection) -> None:
        """Do nothing."""

    def on_closed(self, connection: Connection, error: BaseException | None) -> None:
        """Do nothing."""
