"""`call` with methods of a typed state machine, from clients and nodes, with types and errors."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any, assert_type

import pytest

from octopii import (
    BlockingClient,
    Client,
    CommandError,
    OctopiiNode,
    OctopiiRuntime,
    ResultNotKept,
    TypedStateMachine,
    command,
    query,
)
from tests.node.cluster import TIMEOUT, Cluster, running


class OutOfStock(CommandError):
    def __init__(self, sku: str, left: int) -> None:
        super().__init__(f"only {left} of {sku} are left")
        self.sku, self.left = sku, left


class Inventory(TypedStateMachine, transactional=False):
    errors = (OutOfStock,)

    stock: dict[str, int]

    @command
    def add(self, sku: str, n: int = 1) -> int:
        self.stock[sku] = self.stock.get(sku, 0) + n
        return self.stock[sku]

    @command
    def reserve(self, sku: str, n: int) -> int:
        left = self.stock.get(sku, 0)
        if left < n:
            raise OutOfStock(sku, left)
        self.stock[sku] = left - n
        return self.stock[sku]

    @query
    def available(self, sku: str) -> int | None:
        if not sku:
            raise OutOfStock(sku, 0)
        return self.stock.get(sku)


if TYPE_CHECKING:

    async def refused_by_mypy(at: OctopiiNode | Client, blocking: BlockingClient) -> None:
        """What type checkers find: each comment would be an error if it were not needed."""
        await at.call(Inventory.reserve, "apple", "3")  # type: ignore[arg-type]
        await at.call(Inventory.reserve, "apple")  # type: ignore[call-arg]
        await at.call(Inventory.reserve, "apple", 3, much=1)  # type: ignore[call-arg]
        await at.call(b"reserve apple 3")  # type: ignore[arg-type]
        text: str = await at.call(Inventory.reserve, "apple", 3)  # type: ignore[arg-type]
        text = blocking.call(Inventory.reserve, "apple", n=3)  # type: ignore[assignment]
        Inventory.reserve.encode("apple", None)  # type: ignore[arg-type]
        Inventory().reserve(3, text)  # type: ignore[arg-type]


async def check(at: OctopiiNode | Client, name: str) -> None:
    """Make calls and queries for things of this name, some of which are rejected."""
    assert_type(await at.call(Inventory.add, name, n=5), int)
    assert_type(await at.call(Inventory.available, name), int | None)
    assert await at.call(Inventory.reserve, name, 3) == 2
    assert await at.call(Inventory.available, name) == 2
    assert await at.call(Inventory.available.options(consistency="lease", timeout=TIMEOUT), name) == 2
    assert await at.call(Inventory.available.options(consistency="stale"), name) is not None
    with pytest.raises(OutOfStock) as refused:
        await at.call(Inventory.reserve, name, 3)
    assert (refused.value.sku, refused.value.left, str(refused.value)) == (name, 2, f"only 2 of {name} are left")
    with pytest.raises(OutOfStock):
        await at.call(Inventory.available, "")


@pytest.mark.slow
def test_calls_of_nodes_and_clients_have_types_and_errors(tmp_path: Path) -> None:
    """The leader, a follower and a client get the result of the method, or its declared error."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Inventory) as cluster:
            for node_id, node in cluster.nodes.items():
                await check(node, f"node {node_id}")
            async with Client(list(cluster.addresses.values())) as client:
                await check(client, "client")

    asyncio.run(play())


def test_wrong_arguments_fail_at_the_caller(tmp_path: Path) -> None:
    """They raise `TypeError` and write no entry. So does anything that is not a method of the class."""

    async def entries_during_wrong_calls(node: Any) -> int:
        before = node.status["last_index"]
        for arguments in [(), (1,), ("apple", "x"), ("apple", 1, 2), (b"\xff",)]:
            with pytest.raises(TypeError):
                await node.call(Inventory.add, *arguments)
        wrong: list[dict[str, Any]] = [{"much": 1}, {"n": 1.5}, {"n": None}]
        for keywords in wrong:
            with pytest.raises(TypeError):
                await node.call(Inventory.add, "apple", **keywords)
        for unfit in (b"add", "add", Inventory().add, Inventory):
            with pytest.raises(TypeError, match=r"call takes a @command or a @query of a class"):
                await node.call(unfit, "apple")
        return node.status["last_index"] - before

    async def play() -> None:
        async with running(tmp_path, 1, state_machine=Inventory) as cluster:
            node: Any = cluster.nodes[1]
            await node.call(Inventory.add, "apple")
            # The node writes a few entries of its own after a command, such as its receipt, but not in every round.
            assert 0 in [await entries_during_wrong_calls(node) for _ in range(5)]
            assert await node.call(Inventory.add, "apple") == 2

    asyncio.run(play())


class OtherInventory(TypedStateMachine, transactional=False):
    """The types of the same commands in another version of the program."""

    @command
    def add(self, sku: str, n: int = 1) -> str:
        return sku * n


def test_a_result_of_another_type_says_so(tmp_path: Path) -> None:
    """The error says that the command was applied."""

    async def play() -> None:
        async with running(tmp_path, 1, state_machine=Inventory) as cluster:
            with pytest.raises(ResultNotKept, match="add was applied, but the result does not have the declared type"):
                await cluster.nodes[1].call(OtherInventory.add, "apple", 3)
            assert await cluster.nodes[1].call(Inventory.available, "apple") == 3

    asyncio.run(play())


def test_calls_of_programs_without_asyncio(tmp_path: Path) -> None:
    """`BlockingNode` and `BlockingClient` have the same `call` without await."""
    cluster = Cluster(tmp_path, 1)
    with OctopiiRuntime() as runtime:
        node = runtime.node(cluster.config(1), Inventory())
        node.start()
        with BlockingClient(cluster.addresses[1]) as client:
            for at in (node, client):
                assert_type(at.call(Inventory.add, "apple", 2), int)
                assert_type(at.call(Inventory.available, "apple"), int | None)
                with pytest.raises(OutOfStock) as refused:
                    at.call(Inventory.reserve, "apple", 100)
                assert refused.value.sku == "apple"
            assert client.call(Inventory.available.options(consistency="stale", timeout=TIMEOUT), "apple") == 4
