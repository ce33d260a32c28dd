"""Faults of the network between three nodes, which come and go while an operator deploys."""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable

from tests.chaos.network import Network

NODES = (1, 2, 3)

KINDS = ("node alone", "cut link", "one way", "delay", "loss")

FAULT_SECONDS = (0.3, 3.0)
"""How long a fault lasts: shorter than an election, or long enough for several."""

CALM_SECONDS = (1.0, 5.0)
"""The time between two faults, in which a rollout can go on."""


class NetworkFaults:
    """Causes all kinds of faults repeatedly, in random order. `events` counts them."""

    def __init__(self, network: Network, rng: random.Random, events: Counter[str], say: Callable[[str], None]) -> None:
        self._network = network
        self._rng = rng
        self._events = events
        self._say = say
        self._deck: list[str] = []

    @contextlib.asynccontextmanager
    async def happening(self) -> AsyncIterator[None]:
        """Cause faults until the end of the block, and then heal the network."""
        task = asyncio.ensure_future(self._run())
        try:
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            await self._network.heal()

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(*CALM_SECONDS))
            self._deck = self._deck or self._rng.sample(KINDS, len(KINDS))
            kind, nodes = self._deck.pop(), self._rng.sample(NODES, len(NODES))
            self._events[f"network faults: {kind}"] += 1
            self._say(f"network fault: {kind}, with the nodes in the order {nodes}")
            await self._begin(kind, *nodes)
            await asyncio.sleep(self._rng.uniform(*FAULT_SECONDS))
            await self._network.heal()

    async def _begin(self, kind: str, victim: int, *others: int) -> None:
        network, rng = self._network, self._rng
        sent = [(victim, other) for other in others]
        received = [(other, victim) for other in others]
        cuts = {
            "node alone": sent + received,
            "cut link": [sent[0], received[0]],
            "one way": rng.choice((sent, received)),
        }
        for source, target in cuts.get(kind, ()):
            await network.cut(source, target)
        if kind == "delay":
            await network.slow(victim, delay=rng.uniform(0.02, 0.3), loss=0.0)
        elif kind == "loss":
            for node_id in NODES:
                await network.slow(node_id, delay=0.001, loss=rng.uniform(0.02, 0.3))
