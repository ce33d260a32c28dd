"""Random commands that store, move, change and remove records of many kinds, and all that can be observed of them.

It uses only what release 1.1 has too.
"""

import contextlib
import dataclasses
import enum
import functools
import heapq
import random
import typing
from collections import OrderedDict, defaultdict, deque
from datetime import date
from decimal import Decimal

import msgspec
import pydantic

from octopii import TypedStateMachine, command, query
from octopii.state_machine import SnapshotChunks
from octopii.typed.machine import field_hashes


class Colour(enum.StrEnum):
    RED = "red"
    BLUE = "blue"


class Shade(enum.StrEnum):
    RED = "red"


@dataclasses.dataclass(order=True)
class Item:
    count: int
    owner: str | None = dataclasses.field(default=None, compare=False)

    @functools.cached_property
    def double(self):
        return self.count * 2


@dataclasses.dataclass
class Special(Item):
    pass


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: float


@dataclasses.dataclass
class Wide:
    count: int
    share: float
    colour: Colour
    day: date
    point: Point
    note: bytes


@dataclasses.dataclass
class Watched:
    count: int
    text: str

    def __setattr__(self, name, value):
        super().__setattr__(name, value)


@pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(validate_assignment=True))
class Validated:
    count: int
    share: float


@dataclasses.dataclass(slots=True)
class Slotted:
    count: int
    is_done: bool


class Struct(msgspec.Struct):
    count: int
    items: list[Item]


class Model(pydantic.BaseModel):
    count: int
    tags: list[str] = []


@dataclasses.dataclass
class Checked:
    count: int
    item: Item

    def __post_init__(self):
        if self.count == 3:
            raise ValueError("three")


@dataclasses.dataclass
class Order:
    count: int
    lines: list[Item]
    parts: dict[Decimal, Slotted]
    gift: Item | None
    tags: set[str]


@dataclasses.dataclass(frozen=True)
class Sealed:
    item: Item
    numbers: deque[int]


@dataclasses.dataclass
class Tree:
    item: Item
    branches: "list[Tree]"


class Row(typing.TypedDict):
    count: int
    item: Item


RECORDS = (Item, Point, Wide, Watched, Validated, Slotted, Struct, Model, Checked, Order, Sealed, Tree, Row)

COMMON_FIELDS = {"a": dict[int, Item], "b": OrderedDict[int, Item], "line": deque[Item], "last": Item}
OTHER_FIELDS = {
    "heap": list[Item], "maybe": dict[int, Item | None], "nested": dict[int, dict[int, Item]],
    "groups": defaultdict[int, list[Item]], "prices": dict[Decimal, Item], "sets": dict[int, set[str]],
    "colours": dict[int, list[Colour]], "pairs": list[tuple[int, Item]], "order": Order, "orders": list[Order],
    "few": typing.Annotated[list[Item], msgspec.Meta(max_length=3)],
    **{cls.__name__.lower() + "_by_id": dict[int, cls] for cls in RECORDS[2:]},
}  # fmt: skip

# For each simple type: usual values, and some that are converted, refused, or cause a warning.
_VALUES = {
    int: ([0, 1, 2, 3, -(1 << 63)], ["text", 1 << 64, True, 2.0]),
    str: (["", "a", "b", "é", "long" * 300], [5, "\ud800"]),
    float: ([0.5, -0.0], [1, "text"]),
    bytes: ([b"", b"x"], [bytearray(b"y"), "text"]),
    bool: ([False, True], [1]),
    date: ([date(2020, 1, 1)], ["2020-01-01"]),
    Colour: (list(Colour), [Shade.RED, "red"]),
    Decimal: ([Decimal("1"), Decimal("1.0"), Decimal("2")], [1, None]),
}

_hints = functools.cache(typing.get_type_hints)


def _split(hint):
    if typing.get_origin(hint) is typing.Annotated:
        hint = typing.get_args(hint)[0]
    return typing.get_origin(hint) or hint, typing.get_args(hint)


class Steps:
    """One command. `held` has values with their types, also from earlier commands."""

    def __init__(self, seed, state, held, oddness=0.03):
        self.rng, self.state, self.held, self.oddness = random.Random(seed), state, held, oddness

    def is_odd(self):
        return self.rng.random() < self.oddness

    def make(self, hint, depth=0):
        """Return a new value, or now and then one that is or was a part of the state."""
        rng, (cls, arguments) = self.rng, _split(hint)
        if cls in _VALUES:
            return rng.choice(_VALUES[cls][self.is_odd()])
        known = [value for value, each in self.held if each == hint and "Tree" not in str(hint)]
        if known and rng.random() < 3 * self.oddness:
            return rng.choice(known)
        if self.is_odd():
            return rng.choice([None, Special(1), {"count": 1}, [], ()])
        value = self._new(
            cls, arguments, functools.partial(self.make, depth=depth + 1), range(rng.randrange(3 - min(depth, 2)))
        )
        if cls is Item and self.is_odd():
            value.undeclared = 1
        if self.oddness:
            self.held.append((value, hint))
        return value

    def _new(self, cls, arguments, make, size):
        if type(None) in arguments:
            return make(arguments[0]) if self.rng.random() < 0.7 else None
        if cls in RECORDS:
            values = {name: make(hint) for name, hint in _hints(cls).items() if name in cls.__annotations__}
            if cls is Checked and not self.oddness:
                values["count"] = 0
            return cls.model_construct(**values) if cls is Model else cls(**values)
        if cls is tuple:
            return tuple(map(make, arguments))
        if issubclass(cls, dict):
            items = {make(arguments[0]): make(arguments[1]) for _ in size}
            return defaultdict(list, items) if cls is defaultdict else cls(items)
        return cls(make(arguments[0]) for _ in size)

    def step(self):
        """Do one thing to a field, or to a value that is held."""
        rng, fields = self.rng, self.state.declared()
        if self.held and rng.random() < 0.15:
            return self.visit(*rng.choice(self.held))
        name = rng.choice(list(fields))
        if rng.random() < 0.04:
            return setattr(self.state, name, self.make(fields[name]))
        if name == "last" and rng.random() < 0.3:
            self.state.last = self.state.a.pop(rng.randrange(4))
        return self.visit(getattr(self.state, name), fields[name])

    def visit(self, at, hint):
        rng, (cls, arguments) = self.rng, _split(hint)
        if at is None or cls in _VALUES or cls is Point:
            return
        if type(None) in arguments or cls is tuple:
            self.visit(at[1] if cls is tuple else at, arguments[cls is tuple])
            return
        if rng.random() < 0.3:
            self.held.append((at, hint))
        if cls in RECORDS:
            self._change_record(at, cls)
        elif cls is set:
            at.add(self.make(str))
        elif at and rng.random() < 0.4:
            self.visit(rng.choice(list(at.values() if isinstance(at, dict) else at)), arguments[-1])
        else:
            self._change_container(at, arguments)

    def _change_record(self, at, cls):
        rng = self.rng
        name = rng.choice(list(cls.__annotations__))
        hint = _hints(cls)[name]
        if hint not in _VALUES and hint not in (Point, str | None) and (cls is Sealed or rng.random() < 0.7):
            self.visit(at[name] if cls is Row else getattr(at, name), hint)
        elif cls is Row or (cls in (Item, Wide) and rng.random() < 0.08):
            (at if cls is Row else vars(at))[name] = self.make(hint)
        elif cls is Item and self.is_odd():
            rng.choice([lambda: delattr(at, name), lambda: setattr(at, "undeclared", 1), lambda: at.double])()
        else:
            setattr(at, name, self.make(hint))

    def _change_container(self, at, arguments):
        rng, hint = self.rng, arguments[-1]

        def value():
            sources = [each for each in (self.state.a, self.state.b, self.state.line, at) if each]
            if hint is not Item:
                sources = [each for each in sources if each is at or hint == Item | None]
            return take(rng.choice(sources)) if sources and rng.random() < 0.3 else self.make(hint)

        def take(source):
            if isinstance(source, dict):
                return source.pop(rng.choice(list(source)))
            return source.popleft() if isinstance(source, deque) else source.pop(rng.randrange(len(source)))

        choice = rng.random()
        if choice < 0.2 and at:
            self.held.append((take(at), hint))
        elif choice < 0.22:
            at.clear()
        elif isinstance(at, dict):
            at[self.make(arguments[0])] = value()
        elif choice < 0.35 and at:
            at[0] = value()
        elif choice < 0.5 and hint is Item and isinstance(at, list):
            heapq.heappush(at, value())
        elif choice < 0.55:
            at.reverse()
        else:
            at.append(value())


class Base(TypedStateMachine, transactional=False):
    @command
    def run(self, seed: int, depth: int) -> None:
        steps = Steps(seed, self, self.held())
        for _ in range(steps.rng.choice([1, 1, 1, 2, 2, 3, 6])):
            if depth < 2 and steps.rng.random() < 0.08:
                with contextlib.suppress(ZeroDivisionError):
                    self.run(steps.rng.getrandbits(30), depth + 1)
            else:
                steps.step()
        if steps.rng.random() < (0.5 if depth else 0.08):
            raise ZeroDivisionError

    @query
    def meddle(self, seed: int) -> None:
        Steps(seed, self, self.held()).step()


def create(seed):
    """Return a new class with some of the fields. Two thirds of them are transactional."""
    fields, held = COMMON_FIELDS | dict(random.Random(seed).sample(list(OTHER_FIELDS.items()), 4)), []
    body = {"__annotations__": fields, "declared": lambda _: fields, "held": lambda _: held}
    body |= {name: Steps(seed, None, [], oddness=0).make(hint) for name, hint in fields.items()}
    return type(Base)("Random", (Base,), body, transactional=seed % 3 > 0)


def _outcome(function, *arguments):
    try:
        return function(*arguments)
    except Exception as error:  # noqa: BLE001
        return f"{type(error).__name__}: {error}"


def _read(view):
    return b"".join(map(bytes, SnapshotChunks(view)))


def observe(state, seed, commands):
    """Run commands, queries, snapshots and restores. After each command, yield what has to be equal on all nodes."""
    rng, views, held = random.Random(seed), [], state.held()
    for number in range(seed * commands, (seed + 1) * commands):
        seen = {"outcome": _outcome(state.apply, Base.run.encode(number, 0))}
        seen["writes"] = {key: total % 2**64 for key, total in state._tracker.writes.items()}
        del held[:-12]
        if rng.random() < 0.1:
            seen["query"] = _outcome(state.query, Base.meddle.encode(-number))
        if rng.random() < 0.08:
            views.append(state.snapshot())
        if views and rng.random() < 0.2:
            seen["snapshot"] = _outcome(_read, views.pop(0))
        if rng.random() < 0.04:
            seen["restore"] = _outcome(lambda: state.restore(memoryview(_read(state.snapshot()))))
        seen["hashes"] = dict(field_hashes(state))
        seen["values"] = [_outcome(repr, getattr(state, name)) for name in state.declared()]
        yield seen
    yield {"snapshot": _outcome(_read, state.snapshot())}
