"""Locks on three nodes: what a handover costs with few and with many waiters, and what these cost another lock."""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial

import uvloop

from bench import octopii_cluster
from bench.measure import Effort, Row
from octopii import Client, Lock

FEW, MANY = 10, 10_000
HANDOVERS = 500
SEMAPHORE_LIMIT = 5
TTL_SECONDS = 60.0


def rows(effort: Effort) -> Iterator[Row]:
    """Three rows. All waiters are tasks of one client in this process, and each node is in another one."""
    sizes = {f"{MANY * effort.share:,.0f} waiters": effort.count(MANY), f"{FEW} waiters": FEW}
    with octopii_cluster.running(settings={"election_timeout": 1.0, "heartbeat_interval": 0.1}) as cluster:
        for title, limit, is_beside in (
            ("a handover of a lock", 1, False),
            (f"a handover of a semaphore with limit {SEMAPHORE_LIMIT}", SEMAPHORE_LIMIT, False),
            ("taking and releasing a free lock beside the waiters of another", 1, True),
        ):
            measure = partial(milliseconds, cluster.addresses, effort, limit, is_beside=is_beside)
            figures = {name: uvloop.run(measure(waiters)) for name, waiters in sizes.items()}
            yield Row(title=title, unit="ms", digits=2, figures=figures)


async def milliseconds(
    addresses: list[str], effort: Effort, limit: int, waiters: int, *, is_beside: bool
) -> list[float]:
    """Return the mean time of a step in each round."""
    figures, count = list[float](), effort.count(HANDOVERS)
    async with Client(addresses, timeout=TTL_SECONDS) as client, queue(client, limit, waiters) as hand_over:

        async def take_free_lock() -> None:
            async with client.lock("free"):
                pass

        for _ in range(effort.rounds):
            start = time.monotonic()
            for _ in range(count):
                await (take_free_lock() if is_beside else hand_over())
            figures.append(1e3 * (time.monotonic() - start) / count)
    return figures


@contextlib.asynccontextmanager
async def queue(client: Client, limit: int, waiters: int) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Fill a queue. Yield a function that lets the oldest holder wait again, and returns when the next one holds."""
    name, turns = f"queue-{time.monotonic_ns()}", asyncio.Queue[asyncio.Event]()

    async def take_turns(lock: Lock) -> None:
        while True:
            async with lock:
                turns.put_nowait(done := asyncio.Event())
                await done.wait()

    async def hand_over() -> None:
        holders.popleft().set()
        holders.append(await turns.get())

    create = partial(client.lock, name) if limit == 1 else partial(client.semaphore, name, limit=limit)
    tasks = [asyncio.create_task(take_turns(create(ttl=TTL_SECONDS))) for _ in range(limit + waiters)]
    try:
        holders = deque([await turns.get() for _ in range(limit)])
        while (await client.node_status())["subscriptions"] < waiters:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await asyncio.sleep(waiters / MANY)  # until each has its first result
        yield hand_over
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
