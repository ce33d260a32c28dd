"""The timer of a client, and how it ends connections that are being opened or closed."""

import asyncio
import time
from unittest.mock import Mock

import pytest

import octopii.client.driver
from octopii import Client, ClientLimits, ConnectionSettings, NoLeader
from octopii.client.core.protocol import Disconnect
from tests.node.cluster import TIMEOUT


@pytest.fixture
def dialling(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """An event that is set when a client dials. No connection is ever opened."""
    began = asyncio.Event()

    async def dial(*_arguments: object, **_options: object) -> None:
        began.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(octopii.client.driver, "dial", dial)
    return began


def test_closing_does_not_wait_for_a_dial(dialling: asyncio.Event, monkeypatch: pytest.MonkeyPatch) -> None:
    """A short program that calls a follower often ends while its client dials the leader."""
    monkeypatch.setattr(octopii.client.driver, "CLOSE_SECONDS", 2 * TIMEOUT)

    async def main() -> None:
        client = Client("127.0.0.1:1")
        call = asyncio.ensure_future(client.query(b"GET key"))
        await dialling.wait()
        await asyncio.wait_for(client.close(), TIMEOUT)
        await asyncio.gather(call, return_exceptions=True)

    asyncio.run(main())


def test_the_timer_is_set_again_after_the_host_has_slept(
    dialling: asyncio.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock of the event loop has stood still. The next event has to end the calls and leases that are overdue."""
    slept = 0.0
    monkeypatch.setattr(octopii.client.driver, "boot_time", lambda: time.monotonic() + slept)

    async def main() -> None:
        nonlocal slept
        async with Client("127.0.0.1:1") as client:
            call = asyncio.ensure_future(client.query(b"GET key"))
            await dialling.wait()
            slept, driver = 3600.0, client._started()
            driver._run_pass()
            assert driver._timer is not None
            assert driver._timer.when() < driver.loop.time() + 0.01
            with pytest.raises(NoLeader):
                await call

    asyncio.run(main())


def test_closing_ends_a_connection_that_the_client_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a switch to the leader, the follower may not have confirmed the end of its TLS connection yet."""
    transport, opened = Mock(asyncio.Transport), asyncio.Event()
    transport.get_extra_info.return_value = None

    async def dial(_address: str, connection: asyncio.Protocol, **_options: object) -> None:
        connection.connection_made(transport)
        opened.set()

    async def main() -> None:
        async with Client("127.0.0.1:1") as client:
            call = asyncio.ensure_future(client.query(b"GET key"))
            await opened.wait()
            client._started()._execute(Disconnect("127.0.0.1:1"))
        await asyncio.gather(call, return_exceptions=True)

    monkeypatch.setattr(octopii.client.driver, "dial", dial)
    monkeypatch.setattr(octopii.client.driver, "CLOSE_SECONDS", 0.0)
    asyncio.run(main())
    transport.abort.assert_called_once()


def test_a_dial_ends_when_the_client_gives_up_its_address(dialling: asyncio.Event) -> None:
    """Otherwise it could open a connection that nobody uses, until the end of a long `connect_timeout`."""
    limits = ClientLimits(connection=ConnectionSettings(connect_timeout=2 * TIMEOUT))

    async def main() -> None:
        async with Client("127.0.0.1:1", limits=limits) as client:
            call = asyncio.ensure_future(client.query(b"GET key"))
            await dialling.wait()
            (dial,) = client._started()._tasks
            client._started()._execute(Disconnect("127.0.0.1:1"))
            await asyncio.sleep(0)
            assert dial.cancelled()
        await asyncio.gather(call, return_exceptions=True)

    asyncio.run(main())


@pytest.mark.parametrize("seconds", [0, -1.0, "0s", None, float("nan")])
def test_a_connect_timeout_that_leaves_no_time_stands_for_the_default(seconds) -> None:
    """Released versions accept such a value, and connect."""
    assert ConnectionSettings(connect_timeout=seconds) == ConnectionSettings()
