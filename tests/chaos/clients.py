"""The clients of a chaos test: their calls, the recorded history, and the final count."""

import asyncio
import contextlib
import json
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from typing import cast

from octopii import Client, CommandError, NotApplied, OutcomeUnknown, Rejected
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.sim import Operation, Query
from tests.chaos.blocking import ThreadClient
from tests.chaos.machine import QUEUES
from tests.chaos.store_clients import TTL, StoreClients

CALL_SECONDS = 3.0
"""Timeout of a call in seconds. After it, the outcome is unknown."""

CLIENT_LIFE_CALLS = 200
CLIENT_LIFE_FAILURES = 3
"""A client is replaced after this many calls, or this many failed calls in a row.

The new one has a new session. Until then the client keeps its session, even if another cluster has replaced its own.
"""

READERS = 0.4
"""Share of clients that only read, from a single node."""

BLOCKING = 0.5
"""Share of clients that are a `BlockingClient`, and so send most queries on a spare connection."""

EPOCH_SECONDS = 20.0
"""Seconds after which new keys and counters are used, so that the history has many small parts for the checker."""

KEYS, COUNTERS = 10, 4
"""Number of keys and counters per epoch."""

QUEUE_CALLS = 300
"""Number of calls to one queue before the next one is used."""

FINAL_SECONDS = 30.0
"""Timeout of calls after the last fault, in seconds."""

STOP_SECONDS = 10 * CALL_SECONDS
"""Seconds after which every call must have ended."""

LEASE = 86_400
"""Lease of a task in seconds, longer than any run."""


WATCH_WRITERS, WATCH_READERS = 3, 10
"""Number of clients that write and read a watched counter."""

WATCH_PAUSE = 0.02
"""Average time between two calls of each, in seconds."""


STAYING = ClientLimits(connection=ConnectionSettings(follow_leader=False, reconnect_delay_max=0.1, avoid_seconds=0.05))
"""Limits of a client that stays with one node, and does not follow the leader."""


class Recorder:
    """The history, the times of successful writes, and the number of each outcome."""

    def __init__(self) -> None:
        self.history: list[Operation] = []
        self.write_times: list[float] = []
        self.outcomes: Counter[str] = Counter()
        self.direct_queries = 0
        """How many of the results have arrived on a spare connection, without the client's thread."""
        self.wrote = asyncio.Event()
        self.generation = 0

    def begin_anew(self) -> None:
        """Prepare for a new cluster in place of this one. The outcome of all calls in progress becomes unknown.

        Later calls must use other keys, counters and queues.
        """
        self.generation += 1

    async def call(self, client: Client, who: int, request: bytes, *, timeout: float = CALL_SECONDS) -> object:
        """Make one call and record it. Returns the result, or None if there is none."""
        invoked, generation = time.monotonic(), self.generation
        returned: float | None = None
        result: object = None
        is_query = isinstance(request, Query)
        try:
            ask = client.query if is_query else client.propose
            result = await ask(request, timeout=timeout)
            returned = time.monotonic()
            self.outcomes["successful"] += 1
        except Rejected as error:
            result = error
            returned = time.monotonic()
            self.outcomes["rejected"] += 1
        except NotApplied:
            self.outcomes["not applied"] += 1
            return None
        except OutcomeUnknown:
            self.outcomes["outcome unknown"] += 1
        except asyncio.CancelledError:
            self.history.append(Operation(client=who, invoked=invoked, returned=None, request=request))
            raise
        if generation != self.generation:
            returned, result = None, None
        self.history.append(Operation(client=who, invoked=invoked, returned=returned, request=request, result=result))
        if returned is not None and not is_query:
            self.write_times.append(returned)
            self.wrote.set()
        return result


class Workload:
    """Clients that make `rate` calls per second in total until they are stopped."""

    def __init__(
        self, recorder: Recorder, rng: random.Random, addresses: Callable[[], Sequence[str]], ttl: float = TTL
    ) -> None:
        self.recorder = recorder
        self._rng = rng
        self._addresses = addresses
        self._started = time.monotonic()
        self._values = 0
        self._queue_calls = 0
        self._first_queue = 0
        self._watches = 0
        self._claimed: list[tuple[int, int, str]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._ttl = ttl
        self.store = StoreClients(rng, addresses, ttl)

    def start(self, *, clients: int, rate: float) -> None:
        """Start the clients."""
        self._tasks = [asyncio.ensure_future(self._live(who, clients / rate)) for who in range(1, clients + 1)]

    async def stop(self) -> list[str]:
        """Stop the clients after their current calls. Returns errors: clients that hang or failed unexpectedly."""
        self._stopping = True
        _, hanging = await asyncio.wait(self._tasks, timeout=STOP_SECONDS)
        for task in hanging:
            task.cancel()
        wrong = [f"{len(hanging)} clients wait for calls that do not end"] if hanging else []
        errors = [task.exception() for task in self._tasks if task not in hanging and not task.cancelled()]
        return wrong + [f"a client ended by {error!r}" for error in errors if error is not None]

    async def _live(self, who: int, pause: float) -> None:
        while not self._stopping:
            addresses = list(self._addresses())
            self._rng.shuffle(addresses)
            # Some clients only read, and from one node. Their results must be as fresh as those of any other client.
            reader = self._rng.random() < READERS
            async with self._client(addresses[:1], STAYING) if reader else self._client(addresses) as client:
                failed = 0
                for _ in range(CLIENT_LIFE_CALLS):
                    answered = await (self._read(client, who) if reader else self._call(client, who))
                    failed = 0 if answered else failed + 1
                    if self._stopping or failed == CLIENT_LIFE_FAILURES:
                        break
                    await asyncio.sleep(self._rng.expovariate(1 / pause))

    def _client(self, addresses: Sequence[str], limits: ClientLimits | None = None) -> Client:
        if self._rng.random() < BLOCKING:
            return cast(Client, ThreadClient(addresses, limits, self._count_direct_query))
        return Client(addresses, limits=limits)

    def _count_direct_query(self) -> None:
        self.recorder.direct_queries += 1

    async def _call(self, client: Client, who: int) -> bool:
        """Make a random call. Returns whether there was a result."""
        kind = self._rng.choices(("kv", "counter", "queue"), (5, 2, 3))[0]
        if kind == "kv":
            return await self.recorder.call(client, who, self._kv_request()) is not None
        if kind == "counter":
            return await self.recorder.call(client, who, self._counter_request()) is not None
        return await self._queue_call(client, who)

    async def _read(self, client: Client, who: int) -> bool:
        """Read a key or a counter. Returns whether there was a result."""
        if self._rng.random() < 0.5:
            request = f"kv:GET {self._epoch()}-{self._rng.randrange(KEYS)}"
        else:
            request = f"counter:GET {self._epoch()}-{self._rng.randrange(COUNTERS)}"
        return await self.recorder.call(client, who, Query(request.encode())) is not None

    @contextlib.asynccontextmanager
    async def watched(self, address: str, others: Sequence[str]) -> AsyncIterator[asyncio.Event]:
        """Increment a counter through `others`, while many clients read it at `address`. Each result sets the event."""
        self._watches += 1
        name = f"{self.recorder.generation}.watched-{self._watches}"
        answered = asyncio.Event()
        tasks = [asyncio.ensure_future(self._count(others, name, 100 + who)) for who in range(WATCH_WRITERS)]
        tasks += [
            asyncio.ensure_future(self._watch(address, name, 200 + who, answered)) for who in range(WATCH_READERS)
        ]
        try:
            yield answered
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _count(self, addresses: Sequence[str], name: str, who: int) -> None:
        async with Client(addresses) as client:
            while True:
                await self.recorder.call(client, who, f"counter:INC {name}".encode())
                await asyncio.sleep(self._rng.uniform(0.0, 2 * WATCH_PAUSE))

    async def _watch(self, address: str, name: str, who: int, answered: asyncio.Event) -> None:
        async with self._client([address], STAYING) as client:
            while True:
                request = Query(f"counter:GET {name}".encode())
                if await self.recorder.call(client, who, request) is not None:
                    answered.set()
                await asyncio.sleep(self._rng.uniform(0.0, 2 * WATCH_PAUSE))

    async def begin_store(self) -> None:
        """Start programs that use the built-in store of this cluster, and end those of the one before."""
        await self.store.close()
        problems = self.store.problems
        self.store = StoreClients(random.Random(self._rng.random()), self._addresses, self._ttl)
        self.store.problems += problems
        await self.store.start()

    def begin_anew(self) -> None:
        """Prepare for a new cluster in place of this one, by not using anything from the old one."""
        self.recorder.begin_anew()
        self._claimed.clear()
        self._first_queue = self._queue_calls // QUEUE_CALLS + 1
        self._queue_calls = self._first_queue * QUEUE_CALLS

    def _epoch(self) -> str:
        return f"{self.recorder.generation}.{(time.monotonic() - self._started) // EPOCH_SECONDS:.0f}"

    def _value(self) -> int:
        self._values += 1
        return self._values

    def _kv_request(self) -> bytes:
        key = f"{self._epoch()}-{self._rng.randrange(KEYS)}"
        verb = self._rng.choices(("SET", "GET", "query", "DELETE"), (10, 1, 8, 2))[0]
        if verb == "SET":
            return f"kv:SET {key} {self._value()}".encode()
        return Query(f"kv:GET {key}".encode()) if verb == "query" else f"kv:{verb} {key}".encode()

    def _counter_request(self) -> bytes:
        name = f"{self._epoch()}-{self._rng.randrange(COUNTERS)}"
        if self._rng.random() < 0.7:
            return f"counter:INC {name}".encode()
        return Query(f"counter:GET {name}".encode())

    async def _queue_call(self, client: Client, who: int) -> bool:
        self._queue_calls += 1
        number = self._queue_calls // QUEUE_CALLS
        if number >= QUEUES:
            raise RuntimeError(f"all {QUEUES} queues are used up; run with fewer minutes or a lower rate")
        verb = self._rng.choices(("SUBMIT", "CLAIM", "COMPLETE", "STATUS"), (5, 4, 3, 1))[0]
        if verb == "SUBMIT":
            request = f"queue-{number}:SUBMIT\tp{self._value()}".encode()
        elif verb == "CLAIM":
            worker = f"w{self._value()}"
            result = await self.recorder.call(client, who, f"queue-{number}:CLAIM\t{worker}\t{LEASE}".encode())
            if isinstance(result, bytes):
                self._claimed.append((number, json.loads(result)["id"], worker))
            return result is not None
        elif self._claimed and verb == "COMPLETE":
            number, task, worker = self._claimed.pop(self._rng.randrange(len(self._claimed)))
            request = f"queue-{number}:COMPLETE\t{task}\t{worker}".encode()
        else:
            task = self._rng.randint(1, 1 + self._queue_calls % QUEUE_CALLS // 3)
            request = Query(f"queue-{number}:STATUS\t{task}".encode())
        return await self.recorder.call(client, who, request) is not None

    # --- after the last fault -------------------------------------------------------------------------------------

    async def read_everything(self, client: Client) -> list[str]:
        """Read everything that was written to this cluster. Returns errors: writes that were lost or applied twice."""
        parts = {one.request.partition(b":")[0] for one in self.recorder.history}
        parts -= {b"queue-%d" % number for number in range(self._first_queue)}
        mine = b"%d." % self.recorder.generation
        words = {one.request.split()[1] for one in self.recorder.history if one.request.startswith(b"counter:")}
        words = {word for word in words if word.startswith(mine)}
        keys = {one.request.split(b" ", 2)[1] for one in self.recorder.history if one.request.startswith(b"kv:")}
        keys = {key for key in keys if key.startswith(mine)}
        for key in sorted(keys):
            await self.recorder.call(client, 0, Query(b"kv:GET " + key), timeout=FINAL_SECONDS)
        wrong: list[str] = []
        for name in sorted(words):
            value = await self.recorder.call(client, 0, Query(b"counter:GET " + name), timeout=FINAL_SECONDS)
            wrong += self._miscounted(name, value)
        for queue in sorted(part for part in parts if part.startswith(b"queue-")):
            wrong += await self._read_queue(client, queue)
        return wrong

    def _miscounted(self, name: bytes, value: object) -> list[str]:
        mine = [one for one in self.recorder.history if one.request == b"counter:INC " + name]
        sure = sum(one.returned is not None for one in mine)
        if isinstance(value, bytes) and sure <= int(value) <= len(mine):
            return []
        return [f"counter {name.decode()} is {value!r}: {sure} additions were answered, {len(mine) - sure} unknown"]

    async def _read_queue(self, client: Client, queue: bytes) -> list[str]:
        found: Counter[bytes] = Counter()
        for task in range(1, QUEUE_CALLS + 2):
            request = Query(b"%b:STATUS\t%d" % (queue, task))
            result = await self.recorder.call(client, 0, request, timeout=FINAL_SECONDS)
            if isinstance(result, CommandError):
                break
            if not isinstance(result, bytes):
                return [f"task {task} of {queue.decode()} cannot be read"]
            found[json.loads(result)["payload"].encode()] += 1
        prefix = queue + b":SUBMIT\t"
        submitted = {
            one.request.removeprefix(prefix): one for one in self.recorder.history if one.request.startswith(prefix)
        }
        wrong = [f"{queue!r}: {payload!r} is there {times} times" for payload, times in found.items() if times > 1]
        wrong += [f"{queue!r}: {payload!r} was never submitted" for payload in found if payload not in submitted]
        wrong += [
            f"{queue!r}: {payload!r} is lost"
            for payload, one in submitted.items()
            if one.returned is not None and payload not in found
        ]
        return wrong
