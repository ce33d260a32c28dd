"""A query that happens to run when its node stops."""

import asyncio
import logging
import math
import threading
import time

from octopii import TypedStateMachine, query
from octopii.testing.cluster import LocalCluster
from tests.node.cluster import TIMEOUT
from tests.support.waiting import until


def test_a_query_that_a_stop_interrupts_is_no_error(tmp_path, caplog):
    """Any rolling restart under load can hit a query, and the state machine has done nothing wrong."""
    began, ended = threading.Event(), threading.Event()

    class Slow(TypedStateMachine, transactional=False):
        @query
        def wait(self) -> None:
            began.set()
            for _ in range(int(TIMEOUT * 1000)):
                time.sleep(0.001)
            ended.set()

    with LocalCluster(Slow, directory=tmp_path, nodes=1) as cluster:

        async def play():
            call = asyncio.ensure_future(cluster.leader.for_asyncio().call(Slow.wait.options(timeout=math.inf)))
            await until(began.is_set, "the query runs")
            cluster.restart(1)
            await asyncio.gather(call, return_exceptions=True)

        asyncio.run(play())
    assert not ended.is_set()
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []
