"""Many subscriptions to a large value, on a real node."""

import asyncio
import contextlib

import pytest

from octopii import Client
from octopii.node.driver import NodeDriver
from octopii.replica.calls import events
from octopii.wire.subscriptions import Event
from tests.node.cluster import TIMEOUT, Cluster

LARGE = bytes(100_000)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_process", [False, True])
def test_a_pass_of_a_node_delivers_a_limited_number_of_bytes(tmp_path, monkeypatch, is_in_process):
    """Every watch gets its change all the same."""
    passes, run_pass, reply = [0], NodeDriver.run_pass, NodeDriver._reply

    def count_pass(driver):
        passes.append(0)
        run_pass(driver)

    def count_bytes(driver, replies):
        passes[-1] += sum(len(each.result) for _, each in replies if isinstance(each, Event))
        return reply(driver, replies)

    monkeypatch.setattr(events, "PAUSE_SECONDS", 0.1)  # longer than a pass, also on a busy host
    monkeypatch.setattr(NodeDriver, "run_pass", count_pass)
    monkeypatch.setattr(NodeDriver, "_reply", count_bytes)

    async def first_value(client, after):
        async with contextlib.aclosing(client.kv.watch("key", after=after)) as changes:
            return (await anext(changes)).value

    async def play():
        cluster = Cluster(tmp_path, 1)
        await cluster.start()
        node = await cluster.leader()
        async with Client(node.address, timeout=TIMEOUT) as remote:
            after = await remote.kv.put("key", b"")
            await remote.kv.put("key", LARGE)
            client = node if is_in_process else remote
            values = await asyncio.gather(*(first_value(client, after) for _ in range(50)))
        await cluster.stop()
        return values

    assert asyncio.run(play()) == [LARGE] * 50
    # If the host stalls the node between a result and its pass, the pause ends there, and the pass has two shares.
    assert len(LARGE) < max(passes) < 2 * (events.MAX_PASS_BYTES + len(LARGE))
