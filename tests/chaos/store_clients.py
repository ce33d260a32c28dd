"""Programs that use the built-in store while the nemesis is at work: locks, watches and a mirror.

Holders of the lock never overlap, and their tokens increase. Every watch gets the same changes in the same order, with
all writes that were acknowledged. The mirror ends with the values that the cluster has.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack

from octopii import Change, Client, LockLost, NotApplied, OutcomeUnknown
from octopii.client.api.locks import Lock
from tests.chaos.cluster import ELECTION_SECONDS
from tests.support.waiting import until

LOCKERS, WATCHERS = 3, 3

TTL_ELECTIONS = 10
TTL = TTL_ELECTIONS * ELECTION_SECONDS
"""Time to live of the locks, in seconds: the shortest that the cluster allows."""

KEYS = 20
PREFIX = "chaos/"
LAST_KEY = PREFIX + "last"

WRITE_PAUSE = 0.1
"""Average time between two writes, in seconds."""

CLIENT_CHANGES = 50
"""Average number of changes after which a watch continues with another client."""

FINISH_SECONDS = 60.0
"""Seconds after the last fault within which every watch must have got everything."""


class StoreClients:
    """These programs, for the lifetime of one cluster."""

    def __init__(self, rng: random.Random, addresses: Callable[[], Sequence[str]], ttl: float = TTL) -> None:
        self.problems: list[str] = []
        self.granted = 0
        self._rng = rng
        self._ttl = ttl
        self._addresses = addresses
        self._held: Lock | None = None
        self._token = 0
        self._written: dict[int, tuple[str, bytes]] = {}  # acknowledged writes by revision
        self._seen: list[list[Change]] = [[] for _ in range(WATCHERS)]
        self._tasks: list[asyncio.Task[None]] = []
        self._open = AsyncExitStack()

    async def start(self) -> None:
        """Start the programs."""
        self._client = await self._open.enter_async_context(Client(list(self._addresses())))
        self._first = await self._client.kv.put("start", "", timeout=FINISH_SECONDS)
        self._mirror = await self._open.enter_async_context(await self._client.kv.mirror(PREFIX))
        self._tasks = [asyncio.ensure_future(self._write())]
        self._tasks += [asyncio.ensure_future(self._use_lock()) for _ in range(LOCKERS)]
        self._tasks += [asyncio.ensure_future(self._watch(seen)) for seen in self._seen]

    async def close(self) -> None:
        """End the programs, and report those that have failed."""
        for task in self._tasks:
            task.cancel()
        results = await asyncio.gather(*self._tasks, return_exceptions=True)
        self.problems += [f"a program ended by {each!r}" for each in results if isinstance(each, Exception)]
        self._tasks = []
        await self._open.aclose()

    async def finish(self) -> list[str]:
        """Wait until the watches have got everything, end the programs, and return all problems."""
        writer, mirror, kv = self._tasks[0], self._mirror, self._client.kv
        writer.cancel()
        await asyncio.wait([writer])
        last = await kv.put(LAST_KEY, "", timeout=FINISH_SECONDS)
        try:
            await until(
                lambda: mirror.revision >= last and all(seen and seen[-1].revision >= last for seen in self._seen),
                f"every watch and the mirror reach revision {last}",
                FINISH_SECONDS,
            )
        except AssertionError as error:
            self.problems.append(f"{error}; {mirror}, {[seen[-1:] for seen in self._seen]}")
        if dict(mirror) != {key: item.value for key, item in (await kv.get_prefix(PREFIX)).items()}:
            self.problems.append("the mirror differs from the cluster")
        await self.close()
        self._compare_watches()
        return self.problems

    def _compare_watches(self) -> None:
        first, *others = self._seen
        if any(each != first for each in others):
            self.problems.append(f"watches got different changes: {[len(seen) for seen in self._seen]}")
        revisions = [change.revision for change in first]
        if revisions != sorted(set(revisions)):
            self.problems.append("a watch got changes twice, or in the wrong order")
        present = {change.revision: (change.key, change.value) for change in first}
        missing = [revision for revision, write in self._written.items() if present.get(revision) != write]
        if missing:
            self.problems.append(
                f"watches lack {len(missing)} of {len(self._written)} acknowledged writes: {missing[:5]}"
            )

    async def _with_clients(self, use: Callable[[Client], Awaitable[None]]) -> None:
        """Use one client after the other. A call may fail while there is a fault."""
        while True:
            addresses = list(self._addresses())
            self._rng.shuffle(addresses)
            async with Client(addresses) as client:
                try:
                    await use(client)
                except (NotApplied, OutcomeUnknown, LockLost):
                    await asyncio.sleep(WRITE_PAUSE)

    async def _write(self) -> None:
        number = 0

        async def write(client: Client) -> None:
            nonlocal number
            while True:
                number += 1
                key, value = f"{PREFIX}{self._rng.randrange(KEYS)}", b"%d" % number
                self._written[await client.kv.put(key, value, timeout=3.0)] = key, value
                await asyncio.sleep(self._rng.uniform(0.0, 2 * WRITE_PAUSE))

        await self._with_clients(write)

    async def _watch(self, seen: list[Change]) -> None:
        async def watch(client: Client) -> None:
            async for change in client.kv.watch_prefix(PREFIX, after=seen[-1].revision if seen else self._first):
                seen.append(change)
                if self._rng.random() < 1 / CLIENT_CHANGES:
                    return

        await self._with_clients(watch)

    async def _use_lock(self) -> None:
        async def hold(client: Client) -> None:
            for _ in range(self._rng.randint(1, 20)):
                async with client.lock("chaos", ttl=self._ttl) as lock:
                    self._check_grant(lock)
                    self._held, self._token = lock, lock.token
                    try:
                        await asyncio.sleep(self._rng.uniform(0.0, 0.5))
                    finally:
                        self._held = None if self._held is lock else self._held

        await self._with_clients(hold)

    def _check_grant(self, lock: Lock) -> None:
        self.granted += 1
        if lock.token <= self._token:
            self.problems.append(f"token {lock.token} follows token {self._token}")
        if self._held is not None:
            try:
                self._held.check()
            except LockLost:
                return
            self.problems.append(f"{lock} and {self._held} are held at once")
