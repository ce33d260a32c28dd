"""Workloads for the state machines of the package, each with the model that checks its history."""

import random
from collections.abc import Callable, Sequence
from typing import Any

from octopii.machines import CounterStateMachine, KvStateMachine, RegistryStateMachine
from octopii.sim.checks.models import CounterModel, KvModel, RegistryModel
from octopii.sim.traffic.workload import Workload
from octopii.state_machine import StateMachine, create_state_machine


class KvWorkload(Workload):
    """Writes, reads and deletes a few keys. Each value is written only once, so a read shows which write it saw."""

    model: KvModel = KvModel()

    def __init__(self, *, keys: int = 8, value_bytes: int = 2000) -> None:
        """`value_bytes` is the size of the largest values; most are much smaller."""
        self._sizes = (0, 0, 10, value_bytes // 10, value_bytes)
        self._keys = [b"key-%d" % number for number in range(keys)]
        self._written = 0

    def command(self, rng: random.Random) -> bytes:
        """Usually SET, sometimes DELETE or GET."""
        key = rng.choice(self._keys)
        kind = rng.random()
        if kind < 0.1:
            return b"DELETE " + key
        if kind < 0.2:
            return b"GET " + key
        self._written += 1
        filler = b"." * rng.choice(self._sizes)
        return b"SET %b value-%d%b" % (key, self._written, filler)

    def query(self, rng: random.Random) -> bytes:
        """GET one of the keys."""
        return b"GET " + rng.choice(self._keys)

    def final_queries(self) -> Sequence[bytes]:
        """GET all keys."""
        return [b"GET " + key for key in self._keys]


class CounterWorkload(Workload):
    """Changes a few counters. A lost or repeated call is visible in every later result."""

    model: CounterModel = CounterModel()
    _names = tuple(b"counter-%d" % number for number in range(4))

    def command(self, rng: random.Random) -> bytes:
        """INC by a small number."""
        return b"INC %b %d" % (rng.choice(self._names), rng.choice((-2, 1, 3)))

    def query(self, rng: random.Random) -> bytes:
        """GET one counter."""
        return b"GET " + rng.choice(self._names)

    def final_queries(self) -> Sequence[bytes]:
        """GET all counters."""
        return [b"GET " + name for name in self._names]


class RegistryWorkload(Workload):
    """Registers, changes and removes services."""

    model: RegistryModel = RegistryModel()
    _names = tuple(b"service-%d" % number for number in range(5))

    def __init__(self) -> None:
        self._registered = 0

    def command(self, rng: random.Random) -> bytes:
        """Usually REGISTER, sometimes DEREGISTER or HEARTBEAT."""
        name = rng.choice(self._names)
        kind = rng.random()
        if kind < 0.15:
            return b"DEREGISTER " + name
        if kind < 0.3:
            return b"HEARTBEAT " + name
        self._registered += 1
        return b"REGISTER %b 10.0.0.%d %d" % (name, self._registered % 250, 1024 + self._registered)

    def query(self, rng: random.Random) -> bytes:
        """LOOKUP one service."""
        return b"LOOKUP " + rng.choice(self._names)

    def final_queries(self) -> Sequence[bytes]:
        """LOOKUP all services."""
        return [b"LOOKUP " + name for name in self._names]


class NextKvStateMachine(KvStateMachine):
    """Version 2 of the key-value store, for rolling upgrades: the same commands, but another snapshot format."""

    snapshot_version = 2
    _mark = b"next/"

    def snapshot(self) -> Callable[[], Any]:
        """Return the snapshot of version 1 with a prefix."""
        encode = super().snapshot()

        def marked() -> Any:
            yield self._mark
            yield from encode()

        return marked

    def restore(self, data: memoryview) -> None:
        """Restore a snapshot of version 2."""
        if bytes(data[: len(self._mark)]) != self._mark:
            raise ValueError("not a snapshot of version 2")
        super().restore(data[len(self._mark) :])

    def migrate(self, version: int, data: memoryview) -> bytes:
        """Add the prefix to a snapshot of version 1."""
        if version != 1:
            return super().migrate(version, data)  # type: ignore[return-value]
        return self._mark + bytes(data)


WORKLOADS: tuple[tuple[type[StateMachine], Callable[[], Workload]], ...] = (
    (KvStateMachine, KvWorkload),
    (CounterStateMachine, CounterWorkload),
    (RegistryStateMachine, RegistryWorkload),
)
"""The default workloads."""


def default_workload(state_machine: Callable[[], StateMachine]) -> Callable[[], Workload] | None:
    """Return the default workload of a state machine of the package, or of a subclass, or None."""
    made = create_state_machine(state_machine)
    return next((workload for kind, workload in WORKLOADS if isinstance(made, kind)), None)
