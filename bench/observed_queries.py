"""How long a change takes to reach its observer, beside many different observed queries that it does not affect."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Iterator

from bench import measure
from bench.bare_cluster import free_ports
from bench.large_state import SERVE, Stock, running
from bench.measure import Effort, Row
from octopii import Client

_PER_CLIENT = 1000
_CHANGES = 4  # in each round, of which the slowest counts


def rows(effort: Effort) -> Iterator[Row]:
    """One row: from the call to the new result, with one node."""
    sizes = [effort.count(size) for size in (100, 1000, 10_000)]
    figures = {}
    with measure.scratch_directory() as directory:
        with running(SERVE, directory, address := f"127.0.0.1:{free_ports(1)[0]}") as (_, client):
            client.call(Stock.store, 0, sizes[-1])
            for size in sizes:
                figures[f"{size:,} queries"] = asyncio.run(_delays(address, size, effort.rounds))
    yield Row(title="a change reaches one of many different observed queries", unit="ms", figures=figures)


async def _delays(address: str, size: int, rounds: int) -> list[float]:
    async with contextlib.AsyncExitStack() as stack:
        observers = []
        for first in range(0, size, _PER_CLIENT):
            client = await stack.enter_async_context(Client([address]))
            own = [client.observe(Stock.count, number) for number in range(first, min(first + _PER_CLIENT, size))]
            observers += [await stack.enter_async_context(contextlib.aclosing(each)) for each in own]
            await asyncio.gather(*map(anext, own))

        async def delay(number: int) -> float:
            began = time.perf_counter()
            await client.call(Stock.add, number)
            await anext(observers[number])
            return (time.perf_counter() - began) * 1e3

        # The queries run in turn, so the delay depends on where the turn is.
        numbers = (step * 7919 % size for step in itertools.count())
        return [max([await delay(next(numbers)) for _ in range(_CHANGES)]) for _ in range(rounds)]
