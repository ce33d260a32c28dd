"""Blocking clients in a chaos test. Only they send queries on a spare connection."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from octopii import BlockingClient
from octopii.client import direct
from octopii.client.core.limits import ClientLimits


def dialling_early() -> AbstractContextManager[Any]:
    """Let clients use a spare connection at once, also on a busy host. Few of them live for a hundred queries."""
    limits = {"DIAL_SECONDS": 1.0, "REDIAL_SECONDS": 1.0, "PATIENCE_SECONDS": 0.25}
    return mock.patch.multiple(direct, QUERIES_BEFORE_DIALLING=1, **limits)


class ThreadClient:
    """A `BlockingClient` on a thread, with the methods of `Client` that the workload uses."""

    def __init__(self, addresses: Sequence[str], limits: ClientLimits | None, on_direct: Callable[[], None]) -> None:
        """`on_direct` is called for each result that has arrived without the client's own thread."""
        self._client = BlockingClient(addresses, limits=limits)
        self._thread = ThreadPoolExecutor(1)
        self._on_direct = on_direct

    async def propose(self, request: bytes, *, timeout: float) -> bytes:
        """Return the result of a command."""
        return await asyncio.wrap_future(self._thread.submit(self._client.propose, request, timeout=timeout))

    async def query(self, request: bytes, *, timeout: float) -> bytes:
        """Return the result of a query."""
        before = self._calls_of_protocol()
        result = await asyncio.wrap_future(self._thread.submit(self._client.query, request, timeout=timeout))
        if self._calls_of_protocol() == before:
            self._on_direct()
        return result

    def _calls_of_protocol(self) -> int:
        driver = self._client._driver
        return 0 if driver is None else driver.protocol._calls.next_id

    async def __aenter__(self) -> "ThreadClient":
        return self

    async def __aexit__(self, *_error: object) -> None:
        """Close from another thread, which ends the call of a cancelled task."""
        self._thread.shutdown(wait=False)
        await asyncio.to_thread(self._client.close)
