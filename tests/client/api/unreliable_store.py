"""A real store behind calls that fail, and tasks or threads that take turns in an order that a seed decides."""

import asyncio
import contextlib
import random
import threading
from collections import Counter

from octopii import CallTimeout, ConnectionLost, NoLeader, Overloaded, StoreFull, TooLarge
from octopii.client.api.calls import StoreRead
from octopii.client.api.kv import BlockingTransaction, Transaction
from octopii.store.messages import KeyChange, Write, decode_command, decode_query, encode
from octopii.store.store import SavedStore, Store, StoreLimits
from octopii.version import CLUSTER_VERSION

COUNTER = "counter"
"""The key that transactions read and increase. Each increase has to be based on the value that the store has."""

REFUSALS = {
    "no leader": NoLeader,
    "overloaded": lambda: Overloaded("too many calls", limit="max_pending"),
    "full": lambda: StoreFull("no room", limit="keys"),
    "too large": lambda: TooLarge("too large", size=2, limit=1),
}
UNKNOWN = {"timeout": CallTimeout, "lost": ConnectionLost}
FAULTS = [
    *REFUSALS,
    *["conflict"] * 3,
    *(f"{kind} {when}" for kind in (*UNKNOWN, "cancelled") for when in ("before", "after", "late")),
]


class UnreliableStore:
    """Stands for a client. `faults` yields what happens to each call: one of `FAULTS`, or None."""

    def __init__(self, runner, faults):
        self.runner = runner
        self.faults = iter(faults)
        self.store = Store(StoreLimits(), SavedStore(), {}, None)
        self.stored = Counter()
        """How often each key was written."""
        self.lost_updates = 0
        self._late = []

    def transaction(self):
        """Return a new transaction of the runner's kind."""
        return self.runner.transaction(self)

    def apply_late_writes(self):
        """Let the writes arrive whose callers have given up."""
        while self._late:
            with contextlib.suppress(Exception):
                self._late.pop()()

    async def _begin_one(self, kind, data, _timeout):
        def apply():
            return self.store.query(decode_query(data)) if isinstance(kind, StoreRead) else self._write(data)

        fault = next(self.faults, None) or ""
        await self.runner.pause()
        if fault in REFUSALS:
            raise REFUSALS[fault]()
        if fault == "conflict":
            self._write(encode(Write([KeyChange(COUNTER, b"%d" % (self._count() + 1))])))
        name, _, when = fault.partition(" ")
        if not when:
            result = apply()
            await self.runner.pause()
            return result

        if when == "after":
            with contextlib.suppress(Exception):
                apply()
        elif when == "late":
            self._late.append(apply)
        await self.runner.pause()
        if name == "cancelled":
            await self.runner.cancel()
        raise UNKNOWN[name]()

    def _count(self):
        item = self.store.find(COUNTER)
        return int(item.value) if item else 0

    def _write(self, data):
        write, count = decode_command(data), self._count()
        written = self.store.write(write, 0.0, CLUSTER_VERSION)
        self.stored.update(change.key for change in write.changes)
        self.lost_updates += any(each.key == COUNTER and int(each.value) != count + 1 for each in write.changes)
        return encode(written)


class Tasks:
    """Runs programs as tasks. Some calls get a task of their own, as they do under `wait_for` in Python 3.11."""

    def __init__(self, seed=0):
        self._random = random.Random(seed)

    def transaction(self, calls):
        """Return a transaction for asyncio."""
        return Transaction(calls, None)

    def block(self, tx):
        """Return what `async with` takes."""
        return tx

    async def call(self, method, *args):
        """Call a method of a transaction."""
        return await (asyncio.create_task(method(*args)) if self._random.random() < 0.3 else method(*args))

    async def pause(self):
        """Let other programs run."""
        for _ in range(self._random.randrange(3)):
            await asyncio.sleep(0)

    async def cancel(self):
        """Cancel the running call."""
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    def run(self, *programs):
        """Run coroutines to their end."""

        async def run_all():
            await asyncio.gather(*programs)

        asyncio.run(run_all())


class Interrupted(BaseException):
    """Stands for `KeyboardInterrupt`, which would end the test run."""


class Threads:
    """Runs programs as threads, of which only one runs at a time. Their coroutines block instead of suspending."""

    def __init__(self, seed=0):
        self._random = random.Random(seed)
        self._turns = {}

    def transaction(self, calls):
        """Return a blocking transaction, whose threads pass the turn on while they wait for each other."""
        tx = BlockingTransaction(calls, None)
        tx._commit_lock = _YieldingLock(tx._commit_lock, self._switch)
        return tx

    @contextlib.asynccontextmanager
    async def block(self, tx):
        """Return what `async with` takes."""
        with tx:
            yield tx

    async def call(self, method, *args):
        """Call a method of a transaction."""
        return method(*args)

    async def pause(self):
        """Let other programs run."""
        self._switch()

    async def cancel(self):
        """Interrupt the running call."""
        raise Interrupted

    def run(self, *programs):
        """Run coroutines to their end."""
        errors = []

        def run_one(program):
            self._turns[threading.current_thread()].acquire()
            try:
                program.send(None)
            except StopIteration:
                pass
            except BaseException as error:  # noqa: BLE001  (the test's thread raises it)
                errors.append(error)
            del self._turns[threading.current_thread()]
            self._wake_one()

        threads = [threading.Thread(target=run_one, args=(each,), daemon=True) for each in programs]
        self._turns = {thread: threading.Semaphore(0) for thread in threads}
        for thread in threads:
            thread.start()
        self._wake_one()
        for thread in threads:
            thread.join()
        if errors:
            raise errors[0]

    def _wake_one(self):
        if self._turns:
            self._random.choice(list(self._turns.values())).release()

    def _switch(self):
        own = self._turns[threading.current_thread()]
        self._wake_one()
        own.acquire()


class _YieldingLock:
    def __init__(self, lock, switch):
        self._lock = lock
        self._switch = switch

    def __enter__(self):
        while not self._lock.acquire(blocking=False):
            self._switch()

    def __exit__(self, *_error):
        self._lock.release()
