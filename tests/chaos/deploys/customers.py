"""The callers of the shop. Each write has a name of its own, and its outcome is recorded under that name."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from octopii import Client, CommandError, LockLost, NotApplied, OutcomeUnknown, sql
from octopii.client.api.locks import Lock
from tests.chaos.clients import CALL_SECONDS, STAYING
from tests.chaos.deploys.checks import REFUSED, UNKNOWN, Outcome, Record
from tests.chaos.deploys.hosts import MAX_COMMAND_BYTES
from tests.chaos.deploys.shop import Orders, receipt
from tests.chaos.nemesis import RECOVERY_SECONDS, NotRecovered
from tests.chaos.store_clients import TTL
from tests.support.waiting import until

PAUSE_SECONDS = 0.15
"""Average time between two writes of a customer."""

CLIENT_LIFE_WRITES = 100
"""Writes after which a customer takes a new client. Until then, its session lives through several deploys."""

INSERT = "INSERT INTO sale VALUES (?, ?, deployed(), random() % length(?)) RETURNING *"

Write = Callable[[Client, str], Awaitable[Record | int]]


class Customers:
    """One task for each kind of write, and a reader at each node."""

    def __init__(self, addresses: Sequence[str], rng: random.Random) -> None:
        self.outcomes: dict[str, Outcome] = {}
        self.problems: list[str] = []
        self.may_write = asyncio.Event()
        self._addresses, self._rng = list(addresses), rng
        self._acknowledged: list[str] = []  # kinds of writes, since the last wait for them
        self._orders = 0  # the highest position of an acknowledged order
        self._holder: tuple[Lock, int] | None = None  # the newest lock, and its token
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False
        self._kinds: dict[str, Write] = {
            "order plain": self._order,
            "order repeated": self._repeated_order,
            "order fenced a": self._fenced_order,
            "order fenced b": self._fenced_order,
            "statement": self._statement,
            "sale locking": partial(self._sale, transactions="locking"),
            "sale optimistic": partial(self._sale, transactions="optimistic"),
            "sale large": partial(self._sale, transactions="locking", size=3 * MAX_COMMAND_BYTES),
            "job": self._job,
        }

    def start(self) -> None:
        """Start the customers."""
        self._tasks = [asyncio.ensure_future(self._write(kind)) for kind in self._kinds]
        self._tasks += [asyncio.ensure_future(self._read(address)) for address in self._addresses]

    async def wait_for_writes(self) -> str:
        """End a break, and wait until another write of each kind is acknowledged.

        Returns the kind that came last. Raises `NotRecovered`.
        """
        self.may_write.set()
        self._acknowledged.clear()

        def waiting() -> list[str]:
            return [kind for kind in self._kinds if kind not in self._acknowledged]

        with contextlib.suppress(AssertionError):
            await until(lambda: not waiting() or any(task.done() for task in self._tasks), "", RECOVERY_SECONDS)
        if waiting():
            raise NotRecovered(f"no write of these kinds within {RECOVERY_SECONDS:g} s: {waiting()}")
        return self._acknowledged[-1]

    async def stop(self) -> None:
        """Stop the customers after their current calls, and report those that hang or have failed."""
        self._is_stopping, tasks, self._tasks = True, self._tasks, []
        self.may_write.set()
        if tasks:
            await asyncio.wait(tasks, timeout=RECOVERY_SECONDS)
        for task in tasks:
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
        self.problems += [f"a customer ended by {end!r}" for end in ends if end is not None]

    async def _write(self, kind: str) -> None:
        names = (f"{kind} {number}" for number in itertools.count())
        while not self._is_stopping:
            async with Client(self._rng.sample(self._addresses, 3), timeout=CALL_SECONDS) as client:
                for name in itertools.islice(names, CLIENT_LIFE_WRITES):
                    await self.may_write.wait()
                    if self._is_stopping:
                        return
                    await self._record(name, self._kinds[kind](client, name))
                    if self.outcomes[name] not in (REFUSED, UNKNOWN) and kind not in self._acknowledged:
                        self._acknowledged.append(kind)
                    await asyncio.sleep(self._rng.expovariate(1 / PAUSE_SECONDS))

    async def _record(self, name: str, write: Awaitable[Record | int]) -> None:
        self.outcomes[name] = UNKNOWN
        try:
            self.outcomes[name] = await write
        except (NotApplied, CommandError):
            self.outcomes[name] = REFUSED
        except (OutcomeUnknown, LockLost):
            pass
        except sql.OperationalError as error:
            if getattr(error, "retryable", False):
                self.outcomes[name] = REFUSED
            elif not isinstance(error.__cause__, NotApplied | OutcomeUnknown):
                raise

    async def _order(self, client: Client, name: str, token: int = 0, **options: object) -> Record:
        order = await client.call(Orders.place.options(**options), name, token)
        self._orders = max(self._orders, order[0])
        return order

    async def _repeated_order(self, client: Client, name: str) -> Record:
        """Repeat an order with its idempotency key until there are two results, which must be equal."""
        results: list[Record] = []
        while len(results) < 2:
            with contextlib.suppress(NotApplied, OutcomeUnknown):
                results.append(await self._order(client, name, idempotency_key=name))
            await asyncio.sleep(PAUSE_SECONDS)
        if results[0] != results[1]:
            self.problems.append(f"a repeated order has two results: {results}")
        return results[0]

    async def _fenced_order(self, client: Client, name: str) -> Record:
        """Place an order under a lock, and then another order with the fence of the previous holder."""
        lock = client.lock("orders", ttl=TTL)
        await lock.acquire()
        try:
            previous, self._holder = self._holder, (lock, lock.token)
            order = await self._order(client, name, lock.token, fence=lock)
            if previous is not None:  # without an idempotency key, the client would refuse the order by itself
                late, (fence, token) = f"{name} late", previous
                await self._record(late, self._order(client, late, token, fence=fence, idempotency_key=late))
            return order
        finally:
            with contextlib.suppress(NotApplied, OutcomeUnknown, LockLost):
                await lock.release()

    async def _statement(self, client: Client, name: str) -> Record:
        async with sql.connect_async(client, autocommit=True, timeout=CALL_SECONDS) as db:
            return await (await db.execute(INSERT, (None, name, "x" * 1000))).fetchone()

    async def _sale(self, client: Client, name: str, transactions: str, size: int = 1000) -> Record:
        """Insert a row at a position that the transaction has read, and enqueue a job with it.

        Optimistic transactions count downwards. On a busy host, they would lose every race for the highest position.
        """
        position = "max(position) + 1" if transactions == "locking" else "min(position) - 1"
        async with sql.connect_async(client, transactions=transactions, autocommit=False, timeout=CALL_SECONDS) as db:
            (free,) = await (await db.execute(f"SELECT coalesce({position}, 1) FROM sale")).fetchone()
            row = await (await db.execute(INSERT, (free, name, "x" * size))).fetchone()
            await db.enqueue(receipt.options(key=name), name)
        return row

    async def _job(self, client: Client, name: str) -> int:
        return (await client.enqueue(receipt.options(key=name), name)).id

    async def _read(self, address: str) -> None:
        """Count the orders at one node, which is a standby for much of the time."""
        async with Client([address], limits=STAYING, timeout=CALL_SECONDS) as client:
            while not self._is_stopping:
                acknowledged = self._orders
                with contextlib.suppress(NotApplied, OutcomeUnknown):
                    if (count := await client.call(Orders.count)) < acknowledged:
                        self.problems.append(f"{address} counts {count} orders after order {acknowledged}")
                await asyncio.sleep(self._rng.expovariate(1 / PAUSE_SECONDS))
