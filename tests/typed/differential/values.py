"""Generates annotations, each with values that fit it and with values that a careless program would use instead."""

import enum
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
from pydantic import BaseModel, ConfigDict

T = TypeVar("T")


class Status(enum.StrEnum):
    OPEN = "open"
    PAID = "paid"


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Seat:
    row: int
    guests: list[str] = field(default_factory=list)


@dataclass
class BoxSeat(Seat):
    box: int = 1


class Point(NamedTuple):
    x: int
    y: int


class Address(TypedDict):
    city: str


class Price(msgspec.Struct, frozen=True):
    amount: Decimal


class Guest(BaseModel):
    name: str


class Member(Guest):
    phone: str


class Shirt(BaseModel):
    model_config = ConfigDict(use_enum_values=True)
    size: Size = Size.SMALL


class Page(BaseModel, Generic[T]):
    items: list[T]


class Kind(NamedTuple):
    """An annotation with examples. A node converts or refuses the `careless` ones."""

    hint: Any
    fitting: list
    careless: list


NOON = datetime(2030, 1, 2, 12, tzinfo=UTC)
ANN = Guest(name="Ann")

LEAVES = [
    Kind(int, [0, -7, 2**62], [1.5, 2.0, "1", True, 2**70]),
    Kind(Annotated[int, msgspec.Meta(ge=0)], [0, 3], [-1]),
    Kind(float, [0.1, -2.0], [3, Decimal("0.1")]),
    Kind(bool, [True, False], [1, ""]),
    Kind(str, ["", "Zoë"], [1, b"x", Status.PAID, UUID(int=1)]),
    Kind(bytes, [b"", b"\xff"], ["x", bytearray(b"x")]),
    Kind(Decimal, [Decimal("1.10"), Decimal(0)], [0, 0.1, "1.10"]),
    Kind(datetime, [NOON, NOON.replace(tzinfo=None)], [NOON.date(), NOON.isoformat()]),
    Kind(date, [NOON.date()], [NOON, "2030-01-02"]),
    Kind(UUID, [UUID(int=1)], [str(UUID(int=1))]),
    Kind(Literal["a", "b"], ["a", "b"], ["c"]),
    Kind(Status, list(Status), ["paid", "PAID"]),
    Kind(Size, list(Size), [1, "SMALL"]),
    Kind(set[int], [set(), {1, 2}], [[1, 2], frozenset({1})]),
    Kind(Seat, [Seat(1), Seat(2, ["Ann"])], [BoxSeat(1), {"row": 1}, Seat("1")]),
    Kind(Point, [Point(1, 2)], [(1, 2), [1, 2]]),
    Kind(Address, [{"city": "Ulm"}], [{}, {"city": "Ulm", "zip": 1}]),
    Kind(Price, [Price(Decimal("2.50"))], [Price(2), Price(0.1)]),
    Kind(Guest, [ANN], [Member(name="Bo", phone="1"), {"name": "Bo"}]),
    Kind(Shirt, [Shirt(size=Size.LARGE)], [Shirt()]),
    Kind(Page[Guest], [Page[Guest](items=[ANN])], [Page(items=[ANN]), Page(items=[1])]),
]

CONTAINERS = [  # for an item: the annotation, a fitting value and a careless one
    (lambda hint: list[hint], lambda item: [item], lambda item: (item,)),
    (lambda hint: tuple[hint, ...], lambda item: (item,), lambda item: [item]),
    (lambda hint: deque[hint], lambda item: deque([item]), lambda item: [item]),
    (lambda hint: dict[str, hint], lambda item: {"k": item}, lambda item: {1: item}),
    (lambda hint: hint | None, lambda item: item, lambda item: ...),
]


def generate_kind(rng, leaf):
    """Return a leaf within up to two containers."""
    kind = leaf
    for annotate, wrap, mistake in rng.sample(CONTAINERS, rng.choice([0, 0, 1, 2])):
        careless = [*map(wrap, kind.careless), mistake(kind.fitting[0])]
        kind = Kind(annotate(kind.hint), [*map(wrap, kind.fitting)], careless)
    return kind
