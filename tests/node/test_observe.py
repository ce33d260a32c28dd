"""`observe` on real clusters, from every kind of caller."""

import asyncio
from collections.abc import Callable

import pytest

from octopii import ApplyFailed, Client, NoLeader, TypedStateMachine, command, query
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster


class Settings(TypedStateMachine, transactional=False):
    """Named numbers."""

    values: dict[str, int]

    @command
    def put(self, name: str, value: int) -> None:
        self.values[name] = value

    @query
    def get(self, name: str) -> int | None:
        return self.values.get(name)

    @query
    def need(self, name: str) -> int:
        return self.values[name]


CreateCluster = Callable[..., LocalCluster]


@pytest.mark.slow
def test_an_observer_survives_the_loss_of_the_leader(octopii_cluster: CreateCluster) -> None:
    """It gets the newest result afterwards, and its end leaves nothing behind on the nodes."""
    cluster = octopii_cluster(Settings, nodes=3)

    async def main() -> None:
        async with cluster.async_client() as client:
            results = client.observe(Settings.get, "limit")
            assert await anext(results) is None
            await client.call(Settings.put, "limit", 1)
            assert await anext(results) == 1
            cluster.kill_leader()
            await client.call(Settings.put, "limit", 2)
            assert await anext(results) == 2
            await results.aclose()
            await client.call(Settings.get, "limit")

    asyncio.run(main())
    for node in cluster.nodes.values():
        assert node.status["subscriptions"] == 0


def test_threads_and_embedded_nodes_observe(octopii_cluster: CreateCluster) -> None:
    """The blocking twin is a generator. Any state machine can be observed with the bytes of a query."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    for caller in (cluster.client, cluster.leader):
        results = caller.observe("GET a")
        before = next(results)
        cluster.client.propose("SET a " + "x" * (len(before) + 1))
        assert next(results) != before
        assert cluster.leader.status["subscriptions"] == 1
        results.close()
    assert cluster.leader.status["subscriptions"] == 0


def test_an_error_of_the_query_is_raised(octopii_cluster: CreateCluster) -> None:
    """It ends the iteration, like any exception of a generator."""
    cluster = octopii_cluster(Settings, nodes=1)
    results = cluster.client.observe(Settings.need, "limit")
    with pytest.raises(ApplyFailed, match="KeyError"):
        next(results)
    assert list(results) == []


def test_wrong_arguments_are_refused_at_once() -> None:
    """Nothing is sent, and nothing has to be awaited."""
    client = Client("127.0.0.1:1", timeout=0.01)
    with pytest.raises(TypeError, match="put is a @command"):
        client.observe(Settings.put, "limit", 1)
    with pytest.raises(TypeError, match="no further arguments"):
        client.observe(b"GET a", 1)  # type: ignore[call-overload]
    with pytest.raises(TypeError, match="missing"):
        client.observe(Settings.get)  # type: ignore[call-overload]


def test_the_first_result_has_a_timeout() -> None:
    """Without a cluster, `observe` fails like a query."""

    async def main() -> None:
        async with Client("127.0.0.1:1") as client:
            with pytest.raises(NoLeader):
                await anext(client.observe(Settings.get.options(timeout=0.01), "limit"))

    asyncio.run(main())
