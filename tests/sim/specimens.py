"""State machines and workloads for the tests of the simulator: correct ones, and some with a known bug."""

import os
import random
import signal
from collections.abc import Sequence
from typing import ClassVar

import msgspec

from octopii import CommandError, TypedStateMachine, command, query
from octopii.machines import CounterStateMachine
from octopii.sim import Model, StateMachineModel, Workload
from octopii.state_machine import StateMachine


class Transfers(Workload):
    """Increments three counters, and queries them."""

    def command(self, rng: random.Random) -> bytes:
        """Increment one of three counters."""
        return b"INC name-%d" % rng.randrange(3)

    def query(self, rng: random.Random) -> bytes:
        """Query one of them."""
        return b"GET name-%d" % rng.randrange(3)


class Forgetful(CounterStateMachine):
    """A restore resets one of its counters."""

    def restore(self, data: memoryview) -> None:
        """Restore all counters except one."""
        super().restore(data)
        if value := int(self.query(b"GET name-1")):
            self.apply(b"INC name-1 %d" % -value)


class Fickle(StateMachine):
    """Its results depend on the number of calls to this instance, which a restart resets."""

    def __init__(self) -> None:
        self.count = 0
        self.asked = 0

    def apply(self, command: bytes) -> bytes:
        """Return a count that other replicas do not know."""
        self.count += 1
        self.asked += 1
        return b"%d" % self.asked

    def snapshot(self) -> bytes:
        """Return the count only."""
        return msgspec.msgpack.encode(self.count)

    def restore(self, data: memoryview) -> None:
        """Restore the count."""
        self.count = msgspec.msgpack.decode(data, type=int)


class Counting(Workload):
    """Counts, and checks in the quiet phase what all replicas have counted."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def command(self, rng: random.Random) -> bytes:
        """Return a command that counts."""
        return b"count"

    def check_states(self, states: Sequence[Fickle]) -> None:
        """Check that all replicas have the same count."""
        counts = {state.count for state in states}
        assert len(counts) == 1, counts
        self.seen += counts


class NeverRight(Transfers):
    """A workload whose check always fails."""

    def check_states(self, states: Sequence[CounterStateMachine]) -> None:
        """Fail."""
        raise AssertionError("the books do not balance")


class SoldOut(CommandError):
    """Raised if a customer takes more than there is."""

    def __init__(self, item: str, left: int) -> None:
        super().__init__(f"{left} of {item} are left")
        self.item = item
        self.left = left


class Stock(TypedStateMachine, transactional=False):
    """A typed state machine: commands that call one another, a query, and an error that it declares."""

    errors = (SoldOut,)
    counts: dict[str, int]

    last_change: float = 0.0

    @command
    def add(self, item: str, count: int = 1) -> int:
        """Add items."""
        self.counts[item] = self.counts.get(item, 0) + count
        self.last_change = self.clock.now()
        return self.counts[item]

    @command
    def take(self, item: str, count: int = 1) -> int:
        """Remove items. Raises `SoldOut`."""
        if self.counts.get(item, 0) < count:
            raise SoldOut(item, self.counts.get(item, 0))
        return self.add(item, -count)

    @query
    def count(self, item: str) -> int:
        """Return the number of items."""
        return self.counts.get(item, 0)


class NextStock(Stock):
    """The next version of `Stock`, with one more command and one more field."""

    returned: dict[str, int]

    @command(since=2)
    def give_back(self, item: str) -> int:
        """Return one item to the stock."""
        self.returned[item] = self.returned.get(item, 0) + 1
        return self.add(item)


class Restocking(Workload):
    """Adds items, sometimes takes more than there are, and queries their number."""

    model: Model | None = StateMachineModel(Stock)

    def command(self, rng: random.Random) -> bytes:
        """Add or take some items."""
        method = Stock.add if rng.random() < 0.5 else Stock.take
        return method.encode(rng.choice("abc"), count=rng.randrange(1, 4))

    def query(self, rng: random.Random) -> bytes:
        """Query the number of one item."""
        return Stock.count.encode(rng.choice("abc"))


class Returning(Restocking):
    """Also calls the new command of `NextStock`, even before it is active.

    `returned` is the final number of returned items. It is a class attribute, because each run creates its own
    workload.
    """

    model = None
    returned: ClassVar[list[int]] = []

    def command(self, rng: random.Random) -> bytes:
        """Sometimes return an item."""
        return NextStock.give_back.encode("a") if rng.random() < 0.5 else super().command(rng)

    def check_states(self, states: Sequence[Stock]) -> None:
        """Record how many items were returned."""
        self.returned[:] = [sum(state.returned.values()) for state in states if isinstance(state, NextStock)]


class Interrupting(Transfers):
    """Raises `KeyboardInterrupt` once, when its third instance is created."""

    made: ClassVar[int] = 0

    def __init__(self) -> None:
        type(self).made += 1
        if self.made == 3:
            os.kill(os.getpid(), signal.SIGINT)


class Choosy(Workload):
    """Cannot be created without an argument."""

    def __init__(self, words: list[bytes]) -> None:
        self.words = words


class Slotted(StateMachine):
    """Accepts only its own attributes."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0

    def __setattr__(self, name: str, value: object) -> None:
        if name != "count":
            raise AttributeError(f"{type(self).__name__} has no attribute {name}")
        super().__setattr__(name, value)

    def apply(self, command: bytes) -> bytes:
        """Count."""
        self.count += 1
        return b"%d" % self.count

    def snapshot(self) -> bytes:
        """Return the count."""
        return msgspec.msgpack.encode(self.count)

    def restore(self, data: memoryview) -> None:
        """Restore the count."""
        self.count = msgspec.msgpack.decode(data, type=int)
