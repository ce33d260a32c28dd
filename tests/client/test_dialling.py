"""Dials on real sockets: silent hosts, slow handshakes, and dials that lose against another."""

import asyncio
import math
import socket
import sys
from unittest.mock import Mock

import pytest

from octopii import Client, ClientLimits, ConnectionSettings
from octopii.client.api.threads import new_event_loop
from octopii.client.core import endpoints
from octopii.errors import ConfigError
from octopii.net.connection import dial
from tests.client.model_cluster import NODE_SETTINGS
from tests.node.certificates import Certificates
from tests.node.cluster import TIMEOUT
from tests.support.descriptors import descriptor_targets
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the listen queue and /proc of Linux")

PATIENT = ClientLimits(connection=ConnectionSettings(connect_timeout=10 * TIMEOUT, silence_timeout=math.inf))


@pytest.fixture
def silent_host():
    """An address that drops connection attempts: a listener whose queue is full."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def frozen_port():
    """A port that takes connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.integration
def test_a_silent_host_fails_no_first_call(octopii_cluster, silent_host) -> None:
    """Clients begin at a random address, so many of them try."""
    addresses = [silent_host, octopii_cluster(nodes=1).addresses[1]]

    async def put() -> None:
        async with Client(addresses, limits=PATIENT) as client:
            await client.kv.put("colour", "green", timeout=TIMEOUT)

    async def main() -> None:
        await asyncio.gather(*(put() for _ in range(16)))

    asyncio.run(main())


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
@pytest.mark.parametrize("uses_tls", [False, True])
def test_a_reached_host_is_reported_before_any_handshake(tmp_path, monkeypatch, frozen_port, host, uses_tls) -> None:
    """Otherwise a busy node would look like a silent host."""
    monkeypatch.setattr(endpoints.EndpointSelector, "on_reached", on_reached := Mock())
    tls = Certificates(tmp_path / "certs").client() if uses_tls else {}

    async def main() -> None:
        async with Client(f"{host}:{frozen_port}", limits=PATIENT, **tls) as client:
            call = asyncio.ensure_future(client.query(b"GET key"))
            await until(lambda: on_reached.called)
        await asyncio.gather(call, return_exceptions=True)

    asyncio.run(main())


def test_a_dial_that_has_lost_is_dropped_at_once(frozen_port, silent_host) -> None:
    """If its handshake still counted in this loop iteration, it could pass for a new dial that follows a hint."""

    async def main() -> None:
        async with Client([silent_host, f"127.0.0.1:{frozen_port}"], limits=limits) as client:
            call = asyncio.ensure_future(client.query(b"GET key"))
            driver = client._started()
            await until(lambda: len(driver._nodes) == 2 and driver.opened)
            (winner,) = driver.opened
            driver.connected(winner, Mock(cluster_id=b"", node_id=1, settings=NODE_SETTINGS))
            assert list(driver._nodes.values()) == [winner]
        await asyncio.gather(call, return_exceptions=True)

    limits = ClientLimits(connection=ConnectionSettings(connect_timeout=TIMEOUT, silence_timeout=0.1))
    asyncio.run(main())


@pytest.mark.slow_variants
@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("turns", range(4))
def test_a_cancelled_dial_closes_its_socket_once(tmp_path, frozen_port, loop_factory, turns) -> None:
    """A second close raises, or hits a file that another thread has just opened."""
    address = f"127.0.0.1:{frozen_port}"
    tls = Client(address, **Certificates(tmp_path / "certs").client())._settings.tls

    def sockets() -> set[str]:
        return {file for file in descriptor_targets() if "socket:" in file}

    async def main() -> None:
        def cancel(left: int = turns) -> None:
            if left:
                asyncio.get_running_loop().call_soon(cancel, left - 1)
            else:
                task.cancel()

        before = sockets()
        task = asyncio.create_task(dial(address, asyncio.Protocol(), tls=tls, timeout=TIMEOUT, on_reached=cancel))
        with pytest.raises(asyncio.CancelledError):
            await task
        await until(lambda: sockets() <= before)

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(main())


@pytest.mark.parametrize("settings", [{"tls_ca_file": "ca.pem"}, {"tls_node_names": "*.example.com"}])
def test_a_client_with_incomplete_tls_settings_is_refused(settings) -> None:
    with pytest.raises(ConfigError, match=r"TLS needs all three files: CA, certificate and key$"):
        Client("127.0.0.1:1", **settings)
