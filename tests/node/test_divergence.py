"""A replica that diverges from the others, with real nodes."""

import asyncio
import random
import threading
from pathlib import Path

import pytest

from octopii import Client, ShuttingDown, StateMachine, TypedStateMachine, command, query
from tests.node.cluster import TIMEOUT, running
from tests.support.waiting import eventually, until


class Dice(TypedStateMachine, transactional=False):
    """Draws replicated random numbers or, if it is loaded, its own."""

    rolls: list[int]

    @command
    def roll(self) -> int:
        loaded = threading.current_thread().name.startswith("octopii-2-")
        self.rolls.append((random if loaded else self.rng).randrange(1_000_000))
        return self.rolls[-1]

    @query
    def all(self) -> list[int]:
        return self.rolls


def rolls_of(state_machine: StateMachine) -> list[int]:
    assert isinstance(state_machine, Dice)
    return list(state_machine.rolls)


def test_a_node_that_differs_is_named_and_stops_serving(tmp_path: Path) -> None:
    """The status of every node names it. It refuses calls, and clients use the others."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Dice, digest_interval=0.2) as cluster:
            async with Client(list(cluster.addresses.values()), timeout=TIMEOUT) as client:
                await client.call(Dice.roll)
                for node in cluster.nodes.values():
                    await until(lambda node=node: list(node.status["digest"]["diverged"]) == ["2"], "it is named")  # type: ignore[misc]
                assert "has diverged" in cluster.nodes[2].status["failure"]
                assert cluster.nodes[1].status["failure"] is None
                with pytest.raises(ShuttingDown, match="has diverged"):
                    await cluster.nodes[2].call(Dice.all.options(consistency="stale", timeout=1.0))
                assert len(await client.call(Dice.all)) == 1

    asyncio.run(play())


@pytest.mark.slow
def test_a_node_that_differs_takes_its_state_from_the_leader(tmp_path: Path) -> None:
    """With `on_divergence="resync"`, it continues with the state of the majority."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Dice, digest_interval=0.2, on_divergence="resync") as cluster:
            async with Client([cluster.addresses[1], cluster.addresses[3]], timeout=TIMEOUT) as client:
                await client.call(Dice.roll)
                bad = cluster.nodes[2]

                async def is_right() -> bool:
                    right = await client.call(Dice.all)
                    return rolls_of(cluster.machines[2]) == right and bad.status["failure"] is None

                await eventually(is_right, "it has the state of the others")
                assert not bad.status["digest"]["resyncing"]
                assert await bad.call(Dice.all.options(consistency="stale")) == rolls_of(cluster.machines[1])

    asyncio.run(play())
