"""Reads the status of a node for any number of HTTP clients.

A node computes its status on its own thread, so clients must not be able to ask for it as often as they like. Requests
that come at the same time, or shortly after each other, share one result.
"""

import asyncio
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from octopii import BlockingNode, OctopiiNode, ShuttingDown
from octopii.node.node import status_without_data

MAX_AGE_SECONDS = 0.1
"""Age up to which a status is used for further requests."""

TIMEOUT_SECONDS = 1.0
"""Seconds that a request waits for the status. Probes usually give up after this time."""

HANGING_SECONDS = 30.0
"""Seconds after which a node that does not report its status counts as hanging, so that its process is restarted."""


class StatusReader:
    """Reads the status of one node, on a thread of its own: the node may be slow to reply."""

    def __init__(self, node: OctopiiNode | BlockingNode, *, shows_data: bool = True) -> None:
        self._node = node
        self._shows_data = shows_data
        self._thread = ThreadPoolExecutor(1, thread_name_prefix=f"octopii-{node.id}-status")
        self._lock = threading.Lock()
        self._newest: Future[dict[str, Any]] | None = None
        self._began = 0.0
        self._silent_since: float | None = None

    async def read(self) -> dict[str, Any]:
        """Return the status. Raises `ShuttingDown` if the node does not run, `TimeoutError` if it does not reply."""
        shared = asyncio.wrap_future(self._start())
        shared.add_done_callback(asyncio.Future.exception)  # or asyncio logs a failure that comes after the timeout
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await asyncio.wait([shared])  # unlike a plain await, this never cancels it for the other requests
        return shared.result()

    def _start(self) -> "Future[dict[str, Any]]":
        with self._lock:
            now, newest = time.monotonic(), self._newest
            is_fresh = now - self._began < MAX_AGE_SECONDS
            if newest is None or (newest.done() and (newest.exception() is not None or not is_fresh)):
                self._began = now
                newest = self._newest = self._thread.submit(self._read)
            return newest

    def _read(self) -> dict[str, Any]:
        if self._silent_since is None:
            self._silent_since = time.monotonic()
        try:
            status = self._node.status if self._shows_data else status_without_data(self._node)
        except ShuttingDown:  # it has ended, or has not started yet
            self._silent_since = None
            raise
        self._silent_since = None
        return status

    @property
    def is_hanging(self) -> bool:
        """Whether the node has not reported its status for a long time although it was asked."""
        since = self._silent_since
        return since is not None and time.monotonic() - since > HANGING_SECONDS
