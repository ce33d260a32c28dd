"""An argument or a result arrives as it was given, or it is refused."""

import dataclasses
import datetime
import decimal
import math
import multiprocessing
import uuid
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from octopii import task

T = TypeVar("T")
PRICE, NOON = decimal.Decimal("1.10"), datetime.datetime(2030, 1, 1, 12)


@dataclasses.dataclass(frozen=True)
class Mail:
    """A record."""

    to: str = ""
    headers: Any = None


@dataclasses.dataclass(frozen=True)
class UrgentMail(Mail):
    """Has a field more."""

    deadline: int = 0


@dataclasses.dataclass
class Box(Generic[T]):
    """Has a type variable."""

    content: T


@dataclasses.dataclass
class Cents:
    """Changes its field whenever it is decoded."""

    amount: int

    def __post_init__(self):
        self.amount *= 100


@dataclasses.dataclass
class Name:
    """Changes its field once."""

    text: str

    def __post_init__(self):
        self.text = self.text.lower()


class Options(TypedDict, total=False):
    """A dict with fields."""

    to: str


class Pair(NamedTuple):
    """A tuple with fields."""

    price: decimal.Decimal
    note: Any


class Event(msgspec.Struct, tag=True, rename="camel"):
    """Has other keys than fields."""

    sent_at: datetime.datetime


class Cat(pydantic.BaseModel, extra="allow"):
    """A model."""

    lives: int = 9
    notes: dict = {}


class Dog(pydantic.BaseModel):
    """Another one."""

    price: decimal.Decimal = PRICE


def echo(hint):
    """Return a task that takes and returns this type."""

    def function(value):
        return value

    function.__annotations__ = {"value": hint, "return": hint}
    return task(function)


def run(caller, worker, value):
    """Return the result of a job."""
    return caller._decode_result(worker._encode_result(worker._call(caller._message((value,), {}).arguments)))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict, {"price": PRICE}),
        (dict[str, Any], {"at": NOON}),
        (dict[str, Any] | None, {"ids": [uuid.UUID(int=1)]}),
        (dict[str, Any], {"mail": Mail()}),
        (dict, {NOON.date(): 1}),
        (list, [{1}]),
        (list[dict], [{"point": (1, 2)}]),
        (tuple[int, Any], (1, PRICE)),
        (Any, (1, 2)),
        (Mail, Mail(headers=PRICE)),
        (Box, Box(PRICE)),
        (Pair, Pair(PRICE, PRICE)),
        (Mail, UrgentMail(deadline=1)),
        (list[Mail | None], [UrgentMail(deadline=1)]),
        (Mail, {"too": "ann"}),
        (Options, {"too": "ann"}),
        (Cents, Cents(1)),
    ],
)
def test_a_value_that_would_change_is_refused(hint, value):
    """As an argument and as a result."""
    with pytest.raises(TypeError, match=r"value cannot be encoded: .* would"):
        echo(hint)._message((value,), {})
    with pytest.raises(TypeError, match=r"the result cannot be encoded: .* would"):
        echo(hint)._encode_result(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict, {"a": [1, 2.5, None, b"x", {(1, 2): True}], "at": NOON.replace(tzinfo=datetime.UTC)}),
        (dict[str, decimal.Decimal] | list[Any] | str, {"price": PRICE}),
        (Mapping[datetime.date, tuple[Any, ...]], {NOON.date(): (1, "a")}),
        (tuple[decimal.Decimal, Any, Literal["a"]], (PRICE, 1, "a")),
        (tuple[Counter[str], deque[Mail]], (Counter("aa"), deque([Mail()], maxlen=2))),
        (Sequence[Mail], [Mail("ann", {"a": 1})]),
        (dict[Mail, int], {Mail("ann"): 1}),
        (Box[decimal.Decimal], Box(PRICE)),
        (Pair, Pair(PRICE, "a")),
        (Options, {"to": "ann"}),
        (Event, Event(NOON)),
        (Name, Name("Ann")),
        (list[Cat | Dog], [Cat(notes={"a": 1}, color="red"), Dog()]),
        (pydantic.RootModel[dict[str, int]], pydantic.RootModel[dict[str, int]]({"a": 1})),
    ],
)
def test_other_values_arrive(hint, value):
    """The check knows every kind of type."""
    assert run(echo(hint), echo(hint), value) == value


def test_a_list_may_hold_nan():
    """It differs from its copy, and yet arrives."""
    assert math.isnan(run(echo(Any), echo(Any), [math.nan])[0])


@pytest.mark.parametrize(("old", "new"), [(UrgentMail, Mail), (Cat, Dog)])
def test_a_worker_does_not_drop_a_field_that_it_lacks(old, new):
    """After a field was renamed, the job would run with the default in place of its value."""
    with pytest.raises(TypeError, match=rf"do not fit function\(\): {new.__name__} has no field"):
        run(echo(list[old]), echo(list[new]), [old()])


def test_a_worker_may_have_a_new_field_with_a_default():
    """Like a new parameter."""
    assert echo(UrgentMail)._call(echo(Mail)._message((Mail("ann"),), {}).arguments) == UrgentMail("ann")


@task
def square(number: int) -> int:
    """Is a global of its module."""
    return number * number


def test_a_task_can_be_sent_to_another_process():
    """It goes by its name, like a function, so that a job can pass it to a pool."""
    receiver, sender = multiprocessing.Pipe()
    with receiver, sender:
        sender.send(square)
        assert receiver.recv() is square
