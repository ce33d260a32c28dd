"""Programs that watch the built-in store and observe queries in every run, and what they must see.

    watches       Each gets the changes of its keys as the cluster has applied them: all, once, in order. A group never
                  ends inside a transaction. This holds across broken connections, crashes and other nodes.
    mirrors       Their values are those of one revision.
    observers     Results never go back, and without faults everyone gets the newest one.

The changes that the cluster has applied come from the store of the reference (`sim/checks/invariants.py`).
"""

import random
from bisect import bisect_right
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from functools import partial
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any, Final

from octopii.client.api.calls import result_bytes, subscribe
from octopii.client.api.kv import KeyValueStore
from octopii.client.api.mirror import MirroredValues
from octopii.client.core.subscriptions import PendingObservation
from octopii.errors import OctopiiError, RevisionCompacted
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import QueryWork
from octopii.replica.calls.watches import MAX_EVENT_BYTES
from octopii.sim.checks.invariants import Violation
from octopii.sim.traffic.programs import Program
from octopii.sim.traffic.workload import Workload
from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import World
from octopii.state_machine import as_bytes
from octopii.store.messages import Change, GetKey, WatchedChanges, decode_item, encode
from octopii.store.store import Store
from octopii.wire.entries import CommandResult

KEYS: Final = ("item/a", "item/a/1", "item/b", "other")
"""Keys that are written in every run."""

WATCHED: Final = (("", True), ("item/", True), ("item/a", False))
"""Key, and whether it is a prefix, of the watches."""

COUNTER: Final = "counter"
"""A key whose revision only grows, which shows whether results of a query go back."""

REJECTED: Final = b"rejected"
"""The value of writes whose condition never holds. No watch may see it."""

WRITE_PAUSE_SECONDS = 0.6
LARGE_SHARE = 0.01
"""Share of writes with a value that fills an event, unless the links are slow. Each costs a run a third of a second."""

PAUSE_SHARE = 0.3
"""Share of the groups of changes after which a program is busy for up to a second."""

WATCH_SECONDS = 4.0
"""Mean time after which a program ends its watch, and continues with another one after the last revision."""

TIMEOUT = 60.0
"""Timeout of the first result, in seconds: longer than any fault."""


class AppliedChanges:
    """All changes that the current cluster has applied."""

    def __init__(self) -> None:
        self._cluster_id: bytes | None = None
        self._changes: list[Change] = []
        self._transaction_ends: set[int] = set()
        self._base: dict[str, bytes] = {}  # the values before the first of these changes
        self.first: int = 0
        """The revision before the first of these changes."""
        self.revision: int = 0

    def follow(self, store: Store) -> None:
        """Add what the reference has applied since the last call."""
        if store.cluster_id != self._cluster_id:
            self._cluster_id, self.first = store.cluster_id, store._compacted
            self.revision = self.first
            self._changes, self._transaction_ends = [], set()
            self._base = {key: item.value for key, item in store._items.items() if item.revision <= self.first}
        if store.revision > self.revision:
            new = list(takewhile(lambda each: each.changes[-1].revision > self.revision, reversed(store._history)))
            for transaction in reversed(new):
                self._changes += transaction.changes
                self._transaction_ends.add(transaction.changes[-1].revision)
            self.revision = store.revision

    def ends_transaction(self, revision: int) -> bool:
        """Whether a revision is the last one of its transaction."""
        return revision <= self.first or revision in self._transaction_ends

    def between(self, after: int, end: int, key: str, is_prefix: bool) -> list[Change]:
        """Return the changes that a watch has to get."""
        first = bisect_right(self._changes, after, key=_REVISION)
        newer = takewhile(lambda change: change.revision <= end, islice(self._changes, first, None))
        return [change for change in newer if _is_watched(change.key, key, is_prefix=is_prefix)]

    def values(self, revision: int, key: str, is_prefix: bool) -> dict[str, bytes]:
        """Return the values at a revision."""
        values: dict[str, bytes | None] = dict(self._base)
        values.update((change.key, change.value) for change in self._changes if change.revision <= revision)
        return {
            name: value
            for name, value in values.items()
            if value is not None and _is_watched(name, key, is_prefix=is_prefix)
        }


_REVISION = attrgetter("revision")


def _is_watched(key: str, wanted: str, *, is_prefix: bool) -> bool:
    if is_prefix:
        return key.startswith(wanted) and key[0] != "\0"
    return key == wanted


class Watchers:
    """All of these programs of a run."""

    def __init__(
        self,
        world: World,
        new_client: Callable[[str], SimulatedClient],
        workload: Workload,
        seed: int,
        *,
        uses_store: bool,
    ) -> None:
        """Without `uses_store`, there is only an observer of the user's state machine."""
        self._world = world
        self._new_client = new_client
        self._uses_store = uses_store
        self._rng = random.Random(f"watchers {seed}")
        query = workload.query(random.Random(f"observed query {seed}"))
        self._query = None if query is None else as_bytes(query)  # of the user's state machine
        self._programs: list[Program] = []
        self._is_writing = False
        self._applied = AppliedChanges()
        self._result: CommandResult | None = None  # the newest one of the observed query
        self._watched: dict[tuple[str, bool], int] = {}  # the revision that each watch has reached
        self.changes_seen: int = 0

    def on_applied(self, store: Store) -> None:
        """Note what the reference has applied."""
        self._applied.follow(store)

    def begin(self) -> None:
        """Start writing, and the programs that are not running yet."""
        self._is_writing = True
        if not self._programs:
            client = self._new_client("watcher")  # one for all: each node with subscriptions costs messages
            if self._query is not None:
                self._launch(partial(self._observe, self._query), client)
            if self._uses_store:
                for key, is_prefix in WATCHED:
                    self._launch(partial(self._watch, key, is_prefix=is_prefix), client)
                self._launch(self._observe_counter, client)
        if self._uses_store:
            self._launch(self._write, self._new_client("writer"))

    def end(self) -> None:
        """Stop writing. The other programs continue, because they have to get everything."""
        self._is_writing = False

    def on_new_cluster(self) -> None:
        """The cluster was replaced, and its programs with it."""
        self.close()
        self._watched, self._result, self._applied = {}, None, AppliedChanges()
        if self._is_writing:
            self.begin()

    def close(self) -> None:
        """End all programs."""
        programs, self._programs = self._programs, []
        for program in programs:
            program.kill()

    def _launch(self, work: Callable[[Program], Coroutine[Any, Any, None]], client: SimulatedClient) -> None:
        program = Program(self._world, client, random.Random(self._rng.random()))
        self._programs = [each for each in self._programs if not each.is_idle] + [program]
        program.run(work(program))

    def are_current(self, applier: Applier) -> bool:
        """Whether all have got everything, and the newest result of a query that `applier` answers."""
        revision = self._applied.revision
        for target in WATCHED if self._programs and self._uses_store else ():
            if target not in self._watched or self._applied.between(self._watched[target], revision, *target):
                return False
        if self._query is None or not self._programs:
            return True
        return applier.queries.query(QueryWork(0, [self._query])).results == [self._result]

    # --- programs -----------------------------------------------------------------------------------------------------

    async def _write(self, program: Program) -> None:
        rng, kv = program.rng, KeyValueStore(program)
        while self._is_writing:
            await program.sleep(rng.expovariate(1 / WRITE_PAUSE_SECONDS))
            value = f"{rng.getrandbits(30)}"
            if rng.random() < LARGE_SHARE and self._world.conditions.link is None:
                value += "." * MAX_EVENT_BYTES  # which no watch gets together with other changes
            try:
                if rng.random() < 0.2:
                    await kv.delete(rng.choice(KEYS))
                elif rng.random() < 0.1:
                    await kv.put(rng.choice(KEYS), REJECTED, if_revision=1)
                elif rng.random() < 0.3:
                    await kv.put(COUNTER, value)
                else:
                    async with kv.transaction() as tx:
                        for key in rng.sample(KEYS, rng.choice((1, 1, 2, 3))):
                            tx.put(key, value)
            except OctopiiError:
                continue

    async def _watch(self, key: str, program: Program, *, is_prefix: bool) -> None:
        """Watch keys. Now and then, end the watch and continue after a change that was seen."""
        rng, kv, after = program.rng, KeyValueStore(program), None
        while True:
            mirror = MirroredValues(key) if after is None else None
            ends_at = self._world.now + rng.expovariate(1 / WATCH_SECONDS)
            _, groups = kv._watch(key, after, TIMEOUT, is_prefix=is_prefix)
            try:
                async with aclosing(groups):
                    async for group in groups:
                        self._check_group(group, after, key, is_prefix)
                        if mirror is not None:
                            mirror._update(group)
                            self._check_mirror(mirror, key, is_prefix)
                        after = self._watched[key, is_prefix] = group.revision
                        if rng.random() < PAUSE_SHARE:  # something may arrive, and then the connection breaks
                            await program.sleep(rng.random())
                            if rng.random() < 0.5:
                                program.client.break_connections()
                        if group.changes and self._world.now > ends_at:
                            after = rng.choice((None, group.revision, rng.choice(group.changes).revision))
                            break
            except OctopiiError as error:
                after = None if isinstance(error, RevisionCompacted) else after
                await program.sleep(WRITE_PAUSE_SECONDS)

    async def _observe_counter(self, program: Program) -> None:
        """Observe a key that is only put, so its revision grows."""
        newest, query = 0, PendingObservation(query=encode(GetKey(COUNTER)), for_store=True)
        while True:
            try:
                async with aclosing(subscribe(program, query, lambda found: found[0], TIMEOUT)) as results:
                    async for result in results:
                        item = decode_item(result_bytes(result))
                        revision = 0 if item is None else item.revision
                        if revision < newest:
                            raise Violation("observe", f"a result of revision {revision} came after one of {newest}")
                        newest = revision
            except OctopiiError:
                await program.sleep(WRITE_PAUSE_SECONDS)

    async def _observe(self, command: bytes, program: Program) -> None:
        """Observe a query of the user's state machine."""
        while True:
            query = PendingObservation(query=command)
            try:
                async with aclosing(subscribe(program, query, lambda found: found[0], TIMEOUT)) as results:
                    async for result in results:
                        self._result = result
            except OctopiiError:
                await program.sleep(WRITE_PAUSE_SECONDS)

    # --- what must hold -----------------------------------------------------------------------------------------------

    def _check_group(self, group: WatchedChanges, after: int | None, key: str, is_prefix: bool) -> None:
        applied = self._applied
        if any(change.value == REJECTED for change in group.changes):
            raise Violation("watches", f"a watch of {key!r} got a change of a command that was rejected")
        if group.revision < applied.first:
            return  # sent before a restored cluster had its first change
        if group.revision > applied.revision or not applied.ends_transaction(group.revision):
            raise Violation("watches", f"a group of {key!r} ends at {group.revision}, which is no end of a transaction")
        if after is None:
            return  # the present items, which `_check_mirror` compares
        self.changes_seen += len(group.changes)
        expected = applied.between(after, group.revision, key, is_prefix)
        if group.changes != expected:
            found, wanted = ([change.revision for change in changes] for changes in (group.changes, expected))
            raise Violation("watches", f"a watch of {key!r} after {after} got the changes {found} instead of {wanted}")

    def _check_mirror(self, mirror: MirroredValues, key: str, is_prefix: bool) -> None:
        if mirror.revision >= self._applied.first:
            expected = self._applied.values(mirror.revision, key, is_prefix)
            if dict(mirror) != expected:
                raise Violation("mirrors", f"{mirror} has {dict(mirror)} instead of {expected}")
