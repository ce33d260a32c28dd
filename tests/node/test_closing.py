"""Closing a client whose leader does not stop."""

import asyncio
import threading

import pytest

from octopii.client.api import closing
from tests.node.cluster import until
from tests.node.test_locks import FAST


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
