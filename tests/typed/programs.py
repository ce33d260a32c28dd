"""Random programs that do the same to a typed state machine and to a plain object, if both behave alike."""

import bisect
import copy
import dataclasses
import enum
import functools
import heapq
import operator
import random
import types
import typing
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic

from octopii.typed.tracking.nodes import find_node


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"
    GREEN = "green"


@dataclasses.dataclass(order=True)
class Job:
    rank: int
    name: str = dataclasses.field(compare=False)


@dataclasses.dataclass
class Room:
    topic: str
    numbers: list[int]
    members: set[str]
    job: Job | None


@dataclasses.dataclass(slots=True)
class Validated:
    numbers: list[int]
    job: Job

    def __post_init__(self):
        assert self.job.rank >= 0


@dataclasses.dataclass(frozen=True)
class Sealed:
    jobs: list[Job]
    tags: frozenset[str]


@dataclasses.dataclass
class Tree:
    branches: "dict[str, Tree]"
    numbers: list[int]


class Team(msgspec.Struct):
    idle: set[str] | None
    votes: Counter[str]
    recent: deque[int]


class Row(typing.TypedDict):
    name: str
    numbers: list[int]


class Pair(typing.NamedTuple):
    rank: int
    job: Job


class User(pydantic.BaseModel):
    age: int = pydantic.Field(ge=0)
    numbers: list[int]
    members: set[str]


FIELDS = {
    "total": int, "price": Decimal, "tags": frozenset[str], "room": Room, "team": Team, "tree": Tree,
    "numbers": list[int], "jobs": list[Job], "maybe_jobs": list[Job | None], "grid": list[list[int]],
    "entries": list[tuple[int, Job]], "pairs": list[Pair], "fixed": tuple[Job, ...],
    "queue": deque[Job], "recent": deque[int], "windows": dict[str, deque[int]],
    "members": set[str], "ids": set[int], "colours": set[Colour], "prices": set[Decimal], "idle": set[str] | None,
    "stock": dict[str, int], "levels": dict[Decimal, list[Job]], "rooms": dict[int, Room], "teams": dict[UUID, Team],
    "rows": dict[Colour, Row], "users": dict[str, User], "validated": list[Validated], "sealed": list[Sealed],
    "votes": Counter[str], "groups": defaultdict[str, set[str]], "sums": defaultdict[int, int],
    "cache": OrderedDict[str, int], "caches": list[OrderedDict[int, Job]], "bits": dict[str, bytearray],
}  # fmt: skip

ORDERED = (int, Job, list[int], tuple[int, Job], Pair)

# `at` is a container of the state. `item()`, `key()` and `other()` give an item, a key and a container for it.
EVERY = ["len(at)", "copy.copy(at)", "copy.deepcopy(at)", "at.copy()", "at == other()", "at.clear()"]
SEQUENCE = [
    "at.append(item())", "at.append(item())", "at.extend(other())", "at.extend(iter([item()]))", "at.reverse()",
    "at.insert(index(), item())", "keep(at.pop())", "keep(at[index()])", "setitem(at, index(), item())",
    "delitem(at, index())", "at.remove(item())", "at.index(item())", "at.count(item())", "item() in at",
    "iadd(at, other())", "imul(at, index() % 3)", "at + other()", "other() + at", "at * 2", "2 * at",
    "list(reversed(at))", "rng.shuffle(at)", "at.append(at.pop())",
]  # fmt: skip
MAPPING = [
    "setitem(at, key(), item())", "setitem(at, key(), item())", "keep(at[key()])", "at.get(key())", "key() in at",
    "delitem(at, key())", "keep(at.pop(key()))", "at.pop(key(), None)", "at.popitem()", "at.update(other())",
    "keep(at.setdefault(key(), item()))", "ior(at, other())", "at | other()", "other() | at", "dict(at)",
    "list(at.items())", "list(at.keys())", "list(reversed(at.values()))", "setitem(at, key(), at.pop(key()))",
    "at.fromkeys([key()])",
]  # fmt: skip
SORTING = [
    "at.sort()", "at.sort(reverse=True)", "heapq.heapify(at)", "heapq.heappush(at, item())", "keep(heapq.heappop(at))",
    "keep(heapq.heapreplace(at, item()))", "keep(heapq.heappushpop(at, item()))", "heapq.nsmallest(2, at)",
    "bisect.insort(at, item())", "bisect.insort_left(at, item())", "bisect.bisect(at, item())", "at < other()",
]  # fmt: skip
OPERATIONS = {
    list: [*SEQUENCE, "keep(at.pop(index()))", "at[part()]", "setitem(at, part(), other())", "delitem(at, part())"],
    deque: [*SEQUENCE, "at.appendleft(item())", "at.extendleft(other())", "keep(at.popleft())", "at.rotate(index())"],
    dict: [*MAPPING, "at.update((each, item()) for each in [key()] * 2 if each not in at)"],
    defaultdict: MAPPING,
    OrderedDict: [*MAPPING, *["at.move_to_end(key())", "at.move_to_end(key(), last=False)"] * 4, "at.popitem(False)"],
    Counter: [
        *MAPPING, "at.update([key(), key()])", "at.subtract(other())", "at.most_common(2)", "at.total()", "-at", "+at",
        "list(at.elements())", "iadd(at, other())", "isub(at, other())", "iand(at, other())", "at + other()",
        "at - other()", "at & other()", "at <= other()",
    ],
    set: [
        "at.add(item())", "at.add(item())", "at.discard(item())", "at.remove(item())", "pop(at)", "in_order(at)",
        "item() in at", "at.update(other(), [item()])", "at.difference_update(other())", "ior(at, other())",
        "at.intersection_update(other())", "at.symmetric_difference_update(other())", "isub(at, other())",
        "iand(at, other())", "ixor(at, other())", "in_order(at | other())", "other() - at", "at & other()",
        "at ^ other()", "at.union(other())", "at.intersection(other())", "at.difference(other())", "at <= other()",
        "at.symmetric_difference(other())", "at.issubset(other())", "at.issuperset(other())", "at.isdisjoint(other())",
    ],
    bytearray: ["at.append(7)", "at.extend(b'ab')", "setitem(at, index(), 9)", "at.pop()", "at.reverse()"],
}  # fmt: skip

_NAMES = vars(operator) | {"copy": copy, "heapq": heapq, "bisect": bisect}
for _name, _symbol in {
    "ior": "|",
    "iand": "&",
    "isub": "-",
    "ixor": "^",
}.items():  # as statements, as people write them
    exec(f"def {_name}(left, right): left {_symbol}= right; return left", _NAMES)
_compiled = functools.cache(lambda text: compile(text, text, "eval"))
_hints = functools.cache(typing.get_type_hints)
RECORDS = (Job, Room, Validated, Sealed, Tree, Team, User)


def fields_of(cls):
    return {name: _hints(cls)[name] for name in cls.__annotations__}


def contents(value):
    """Return the parts of a value, or None for a simple one."""
    if isinstance(value, RECORDS):
        return [getattr(value, name) for name in type(value).__annotations__]
    if isinstance(value, dict):
        return [each for pair in value.items() for each in pair]
    return list(value) if isinstance(value, list | deque | tuple) else None


def describe(value):
    """Return a value with its classes and its order, except that of sets."""
    if isinstance(value, set | frozenset):
        return isinstance(value, set), sorted(map(repr, value))
    parts = contents(value)
    if parts is None:
        return repr(value)
    return type(value).__name__, getattr(value, "maxlen", None), [describe(each) for each in parts]


class Program:
    """One command. It holds on to values that it has met, changes them later, and sometimes stores them again."""

    def __init__(self, seed, state, fields, *, is_model):
        self.rng, self.state, self.fields, self.is_model = random.Random(seed), state, fields, is_model
        self.held, self.log = [], []

    def make(self, hint, depth=0):
        rng, cls, arguments = self.rng, typing.get_origin(hint) or hint, typing.get_args(hint)
        candidates = [value for value, each in self.held if each == hint and "Tree" not in str(hint)]
        if candidates and rng.random() < 0.25:
            return rng.choice(candidates)
        number, size = rng.randrange(6), range(rng.randrange(max(1, 6 - 2 * depth)))
        simple = {int: number * 8, str: "abcdef"[number], UUID: UUID(int=number), Colour: list(Colour)[number % 3]}
        simple |= {Decimal: Decimal(f"{number // 2}.{'0' * (number % 2)}"), bytearray: bytearray(number)}
        if cls in simple:
            return simple[cls]
        make = functools.partial(self.make, depth=depth + 1)
        if cls is types.UnionType:
            return make(arguments[0]) if number else None
        if not arguments:
            return cls(**{name: make(each) for name, each in fields_of(cls).items()})
        if cls is tuple and ... not in arguments:
            return tuple(map(make, arguments))
        if issubclass(cls, dict):
            items = {make(arguments[0]): make(int if cls is Counter else arguments[1]) for _ in size}
            return defaultdict(arguments[1], items) if cls is defaultdict else cls(items)
        items = [make(arguments[0]) for _ in size]
        return deque(items, 4 if arguments == (int,) else None) if cls is deque else cls(items)

    def step(self):
        """Do one thing. Errors of Python's containers are results."""
        try:
            self.log.append(describe(self._step()))
        except (LookupError, ValueError, NotImplementedError) as error:
            self.log.append(type(error).__name__)

    def _step(self):
        rng = self.rng
        if self.held and rng.random() < 0.3:
            return self.visit(*rng.choice(self.held), in_state=False)
        name = rng.choice(list(self.fields))
        value, hint = getattr(self.state, name), self.fields[name]
        if rng.random() < 0.12:
            self.keep(value, hint)
            return setattr(self.state, name, self.make(hint))
        return self.visit(value, hint, in_state=True)

    def keep(self, value, hint):
        self.held.append((value, hint))
        return value

    def visit(self, at, hint, *, in_state):
        """Go down into a value, or do something with it."""
        rng, cls, arguments = self.rng, typing.get_origin(hint) or hint, typing.get_args(hint)
        if cls is types.UnionType:
            return None if at is None else self.visit(at, arguments[0], in_state=in_state)
        if cls not in (set, frozenset) and find_node(at) is None:
            in_state = False  # the command's own object: a set that it puts there later is a built-in one
        if cls in (*RECORDS, Row, Pair):
            name, field = rng.choice(list(fields_of(cls).items()))
            value = at[name] if cls is Row else getattr(at, name)
            if cls in (Sealed, Pair) or (field not in (int, str) and rng.random() < 0.6):
                return self.visit(value, field, in_state=in_state)
            self.keep(value, field)
            if cls is Row or (cls is Job and rng.random() < 0.2):
                return (at if cls is Row else vars(at)).update({name: self.make(field)})
            return setattr(at, name, self.make(field))
        if cls is tuple:
            return self.visit(at[-1], Job, in_state=in_state)
        if cls not in OPERATIONS:
            return self.in_order(at, in_state) if cls is frozenset else at
        item = int if cls in (Counter, bytearray) else arguments[-1]
        if cls is not set and item is not int and at and rng.random() < 0.45:
            return self.visit(rng.choice(list(at.values() if isinstance(at, dict) else at)), item, in_state=in_state)
        text = rng.choice(EVERY + 2 * OPERATIONS[cls] + (3 * SORTING if cls is list and item in ORDERED else []))
        if item is Decimal and ("iand" in text or "intersection_update" in text):
            return None  # Python does not define whether 1 or 1.0 remains
        self.log.append(f"{hint}: {text}")
        names = {
            "at": at,
            "rng": rng,
            "item": lambda: self.keep(self.make(item, 1), item),
            "key": lambda: self.make(arguments[0]),
            "other": lambda: self.make(hint),
            "index": lambda: rng.randint(-len(at) - 1, len(at)),
            "part": lambda: slice(rng.randint(-3, 4), rng.randint(-3, 6), rng.choice([None, None, 2, -1])),
            "keep": lambda value: self.keep(value, item),
            "in_order": lambda items: self.in_order(items, in_state),
            "pop": lambda items: self.pop(items, in_state),
        }
        return eval(_compiled(text), _NAMES | names)

    def in_order(self, items, in_state):
        """The sets of the state iterate in sorted order; the model has to sort them."""
        if self.is_model or not in_state:
            items = sorted(items, key=lambda item: item if type(item) in (int, str) else msgspec.msgpack.encode(item))
        return list(items)

    def pop(self, items, in_state):
        if not items or (in_state and not self.is_model):
            return items.pop()
        items.remove(first := self.in_order(items, False)[0])
        return first
