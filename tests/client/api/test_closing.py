"""Closing a client whose leader does not stop."""

import asyncio
import threading
import time

import pytest

from octopii import BlockingClient
from octopii.client import client as client_module
from octopii.client.api import closing
from tests.support.short_leases import FAST
from tests.support.waiting import until


@pytest.mark.parametrize("has_returned", [False, True])
def test_closing_warns_of_a_function_that_still_runs(octopii_cluster, monkeypatch, caplog, has_returned):
    """The lifespan of a web application cancels `run` and closes its client, but the job never calls `check`."""
    cluster = octopii_cluster(None, nodes=1, **FAST)
    began, may_return = threading.Event(), threading.Event()
    if has_returned:
        may_return.set()
    else:
        monkeypatch.setattr(closing, "LEAVE_SECONDS", 0.05)

    def job():
        began.set()
        may_return.wait(20.0)

    async def main():
        async with cluster.async_client() as client:
            task = asyncio.create_task(client.election("invoices").run(job))
            await until(began.is_set, "it leads")
            task.cancel()
        may_return.set()
        await asyncio.wait([task])

    asyncio.run(main())
    assert ("code under election 'invoices' still runs" in caplog.text) != has_returned


def test_a_blocking_client_has_no_running_loop_after_its_close(octopii_cluster, monkeypatch):
    """uvloop crashes the process if it calls back while the interpreter ends."""
    cluster, close_runner = octopii_cluster(None, nodes=1), asyncio.Runner.close
    with BlockingClient(cluster.addresses[1]) as client:
        client.read_index()
        loop = client._driver.loop
        monkeypatch.setattr(client_module, "CLOSE_SECONDS", 20.0)
        monkeypatch.setattr(asyncio.Runner, "close", lambda runner: (time.sleep(0.1), close_runner(runner)))
    assert loop.is_closed()
