"""Load that does not wait for answers: `python -m bench.open_load CALL ADDRESS RATE SECONDS`.

It prints, as JSON, how many calls per second it has begun, and how many were answered in time in the last third.
"""

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import uvloop

from bench import callers
from octopii import Client, TypedStateMachine, command

COMMAND_SECONDS = 0.04
TIMEOUT_SECONDS = 10.0


class Costly(TypedStateMachine, transactional=False):
    """Its command sleeps, so that the capacity is the same on every host."""

    @command
    def work(self) -> None:
        time.sleep(COMMAND_SECONDS)


@contextlib.asynccontextmanager
async def commands(address: str) -> AsyncIterator[callers.Calls]:
    async with Client(address) as client:
        yield {"put": lambda _key: client.call(Costly.work)}


CONNECT = {
    "commands": (commands, 8),
    "puts": (callers.octopii, 256),  # with so many, few puts share a request, which costs the node's thread most
    "etcd": (callers.etcd_client_py, 256),
}
"""How to open a client, and how many."""


async def offer(name: str, address: str, rate: float, seconds: float) -> None:
    connect, count = CONNECT[name]
    stack = contextlib.AsyncExitStack()
    puts = [(await stack.enter_async_context(connect(address)))["put"] for _ in range(count)]
    await asyncio.gather(*(put("warm") for put in puts))
    began = time.monotonic()
    offered = answered = 0
    tasks: set[asyncio.Task[None]] = set()

    async def call(put: Callable[[str], Awaitable[object]], key: str, since: float) -> None:
        nonlocal answered
        with contextlib.suppress(Exception):  # each library has its own errors
            await put(key)
            answered += began + seconds * 2 / 3 < time.monotonic() < min(since + TIMEOUT_SECONDS, began + seconds)

    while (now := time.monotonic()) < began + seconds:
        # Like a server, it reads answers between two rounds of requests, even if it cannot keep up with the rate.
        for _ in range(min(count, int((now - began) * rate) - offered)):
            task = asyncio.create_task(call(puts[offered % count], callers.KEYS[offered % len(callers.KEYS)], now))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
            offered += 1
        await asyncio.sleep(0.001)
    print(json.dumps({"offered": offered / seconds, "goodput": answered * 3 / seconds}), flush=True)
    os._exit(0)  # ending the open calls one by one could take minutes


if __name__ == "__main__":
    uvloop.run(offer(sys.argv[1], sys.argv[2], float(sys.argv[3]), float(sys.argv[4])))
