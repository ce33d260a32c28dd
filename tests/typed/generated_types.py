"""Random record classes with random values, and a description of a loaded state that leaves nothing out."""

import dataclasses
import random
import typing
from collections import OrderedDict, deque
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic

from octopii import TypedStateMachine
from octopii.typed.tracking.nodes import RECORDS, children
from tests.typed.edits import written

SCALARS = {
    int: int,
    str: str,
    UUID: lambda number: UUID(int=number),
    Decimal: lambda number: Decimal(number) / 4,
    datetime: lambda number: datetime.fromtimestamp(number, UTC),
}
KINDS = ("plain", "plain", "slots", "frozen", "checked", "struct", "model", "dict")


def typed_class(**fields):
    """Return a state machine class with these fields."""
    return type(TypedStateMachine)("Generated", (TypedStateMachine,), {"__annotations__": fields})


def describe(state_machine):
    """Return the values, the snapshot and every node. No node may be tracked outside the tree."""
    tracker = state_machine._tracker
    tracker.commit()
    tree = list(children(tracker.root))
    for node in tree:
        tree += children(node)
    assert all(node._tracker is tracker for node in tree)
    assert {id(node) for node in list(RECORDS.values()) if node._tracker is tracker} <= set(map(id, tree))
    assert tracker.compact_records == sum(node._is_compact for node in tree)
    nodes = [(type(node), node._type.hint, node._key, node._hash) for node in tree]
    return repr(tracker.root._value), bytes(written(state_machine)), nodes


class Generator:
    """`cls` has a dict and a list of records. With `adds_field`, the same seed gives each record one more field."""

    def __init__(self, seed, *, adds_field=False):
        self.rng = random.Random(seed)
        self._adds_field = adds_field
        self._records = {}
        mapping = self.rng.choice([dict, dict, OrderedDict])
        self.key = self.rng.choice(list(SCALARS))
        self.record = self._record(2, KINDS)
        self.cls = typed_class(by_key=mapping[self.key, self.record], row=list[self.record])

    def _hint(self, depth, kinds):
        if not depth or self.rng.random() < 0.3:
            return self.rng.choice([*SCALARS, set[int], list[str]])
        item = self._record(depth - 1, kinds) if self.rng.random() < 0.7 else self._hint(depth - 1, kinds)
        return self.rng.choice([item, list[item], list[item], dict[str, item], deque[item], tuple[item], item | None])

    def _record(self, depth, kinds):
        kind = self.rng.choice(kinds)
        inner = ("model",) if kind == "model" else kinds
        hints = {name: self._hint(depth, inner) for name in "abc"[: self.rng.randint(1, 3)]}
        name = f"Record{len(self._records)}"
        fields = [*hints.items(), *[("added", str, "new")] * self._adds_field]
        if kind == "model":
            cls = pydantic.create_model(name, **{key: (*rest, ...)[:2] for key, *rest in fields})
        elif kind == "struct":
            cls = msgspec.defstruct(name, fields)
        elif kind == "dict":
            cls = typing.TypedDict(name, hints)
        else:
            body = {"__post_init__": lambda _: None} if kind == "checked" else {}
            cls = dataclasses.make_dataclass(
                name, fields, namespace=body, slots=kind == "slots", frozen=kind == "frozen"
            )
        self._records[cls] = hints
        return cls

    def make(self, hint):
        """Return a value."""
        if hint in SCALARS:
            return SCALARS[hint](self.rng.randrange(10_000))
        if hint in self._records:
            return hint(**{name: self.make(each) for name, each in self._records[hint].items()})
        cls, arguments = typing.get_origin(hint), typing.get_args(hint)
        if type(None) in arguments:
            return self.rng.choice([None, self.make(arguments[0])])
        items = [self.make(arguments[-1]) for _ in range(1 if cls is tuple else self.rng.randrange(3))]
        return {self.make(str): item for item in items} if cls is dict else cls(items)

    def fill(self, state_machine, count):
        """Add records to both fields, and return the state machine."""
        for _ in range(count):
            state_machine.by_key[self.make(self.key)] = self.make(self.record)
            state_machine.row.insert(self.rng.randint(0, len(state_machine.row)), self.make(self.record))
        return state_machine
