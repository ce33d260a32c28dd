"""The warnings and errors if no node is reachable."""

import asyncio
import logging

import pytest

from octopii import Client, ClientLimits, ConnectionSettings, NoLeader
from tests.node.certificates import Certificates
from tests.node.cluster import free_addresses


def test_nobody_listens(caplog: pytest.LogCaptureFixture) -> None:
    """There is one warning at once, and an error at the end of each call. Both have every address with its reason."""
    addresses = free_addresses(2)

    async def play() -> None:
        async with Client(addresses) as client:
            for _ in range(2):
                with pytest.raises(NoLeader) as caught:
                    await client.propose("SET a 1", timeout=0.5)
                assert all(f"{address}: Connection refused" in str(caught.value) for address in addresses)

    with caplog.at_level(logging.WARNING, "octopii.client"):
        asyncio.run(play())
    [warning] = caplog.messages  # not one for each call
    assert all(f"{address}: Connection refused" in warning for address in addresses)


def test_the_warning_comes_at_once() -> None:
    """A call may wait for a minute, but the warning does not."""

    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            warned.set()

    async def play() -> None:
        async with Client(free_addresses(2)) as client:
            call = asyncio.create_task(client.propose("SET a 1", timeout=60.0))
            await asyncio.wait_for(warned.wait(), 30.0)
            assert not call.done()

    warned, listener, logger = asyncio.Event(), Listener(), logging.getLogger("octopii.client")
    logger.addHandler(listener)
    try:
        asyncio.run(play())
    finally:
        logger.removeHandler(listener)


@pytest.mark.integration
def test_a_longer_connect_timeout_takes_effect(tmp_path) -> None:
    """The server is slow with its TLS handshake. The client keeps waiting for it after the default timeout."""
    limits = ClientLimits(connection=ConnectionSettings(connect_timeout=60.0))
    tls, accepted = Certificates(tmp_path / "certs").client(), []

    async def play() -> None:
        async with await asyncio.start_server(lambda _, writer: accepted.append(writer), "127.0.0.1") as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with Client(address, limits=limits, **tls) as client:
                with pytest.raises(NoLeader):
                    await client.propose("SET a 1", timeout=ConnectionSettings().connect_timeout + 1.5)
            for writer in accepted:
                writer.close()

    asyncio.run(play())
    assert len(accepted) == 1
