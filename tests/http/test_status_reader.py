"""Probes share the status of a node, which may be slow to report it."""

import asyncio
import gc
import threading

import pytest

from octopii.http import status_reader


def test_late_failure_of_an_abandoned_read_is_not_logged(monkeypatch, caplog):
    """That happens to each probe while a stuck node stops."""
    may_fail = threading.Event()

    class SilentNode:
        id = 1

        @property
        def status(self):
            may_fail.wait(30)
            raise TimeoutError

    async def probe_twice():
        reader = status_reader.StatusReader(SilentNode())
        for seconds in (0.001, 30):  # the second probe waits for the failure
            monkeypatch.setattr(status_reader, "TIMEOUT_SECONDS", seconds)
            with pytest.raises(TimeoutError):
                await reader.read()
            may_fail.set()

    asyncio.run(probe_twice())
    gc.collect()
    assert "TimeoutError" not in caplog.text
