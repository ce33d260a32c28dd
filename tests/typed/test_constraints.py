"""Callers check the constraints of pydantic on a parameter. Those that nothing checks cause a warning."""

from collections import deque
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import annotated_types
import msgspec
import pydantic
import pytest
from hypothesis import find, given, settings
from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt

from octopii import Replicated, TypedStateMachine, command
from octopii.testing import command_sequences
from octopii.testing.strategies import generate_calls

IGNORED = "has constraints of pydantic, which are not checked there: use msgspec.Meta"

Tag = Annotated[str, Field(max_length=3, pattern="^a")]


class Meter(Replicated):
    used: int = 0
    calls: list[bytes]

    @command
    def record(self, units: PositiveInt, tags: list[Tag] | None = None, retries: PositiveInt = 0) -> None:
        self.used += units

    @command
    def plan(self) -> None:
        self.calls.append(Meter.record.encode(0))


class Hall(Replicated):
    @command
    def take(self, seats: int = Field(ge=100, le=104), price: Annotated[Decimal, Field(gt=0)] = Decimal(1)) -> None: ...


def taking(hint, base=Replicated):
    """Return a command with one parameter."""

    class Taker(base):
        @command
        def take(self, value: hint) -> None: ...

    return Taker.take


@pytest.mark.parametrize(("arguments", "name"), [((-5,), "units"), ((1, ["abcd"]), "tags"), ((1, ["b"]), "tags")])
def test_argument_outside_its_constraints_is_refused(arguments, name):
    """That holds for a call to a cluster, and for a direct one."""
    for call in (Meter.record.encode, Meter().record):
        with pytest.raises(TypeError, match=rf"Meter\.record\(\): {name}: "):
            call(*arguments)


def test_argument_within_its_constraints_passes():
    """A default need not meet them, as in pydantic."""
    meter = Meter()
    meter.record(5, ["abc"])
    assert meter.used == 5


def test_default_with_constraints_bounds_its_parameter():
    """FastAPI's users write that."""
    Hall.take.encode(104)
    with pytest.raises(TypeError, match="less than or equal to 104"):
        Hall.take.encode(105)


@pydantic.dataclasses.dataclass
class Validated:
    retries: PositiveInt = 0


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (PositiveInt | Literal[-1], -1),
        (Annotated[int, msgspec.Meta(ge=0), Field(ge=0)], 0),
        (list[Validated], [Validated()]),
        (Annotated[pydantic.Base64Bytes, Field(max_length=30)], b"abc"),
        (deque[PositiveInt], deque([1])),
        (Annotated[Decimal, Field(gt=0)], Decimal("Infinity")),
    ],
)
def test_value_that_meets_its_constraints_passes(hint, value, fresh_log):
    """It causes no warning either."""
    taking(hint).encode(value)
    assert not fresh_log.messages


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (pydantic.FiniteFloat, float("inf")),
        (Annotated[Decimal, Field(gt=0)], Decimal("-Infinity")),
        (Annotated[Decimal, Field(gt=0)], Decimal("NaN")),
        (Annotated[Decimal, Field(max_digits=5)], Decimal("Infinity")),
        (Annotated[Decimal | int, Field(gt=0)], Decimal("NaN")),
        (Annotated[Decimal, pydantic.AfterValidator(abs), Field(max_digits=5)], Decimal("Infinity")),
        (list[Annotated[Decimal, BeforeValidator(Decimal), Field(gt=0)]], [Decimal(-5), Decimal("NaN")]),
    ],
)
def test_infinity_and_nan_outside_the_constraints_are_refused(hint, value):
    """Pydantic has an error of its own for them, which would hide the bound."""
    with pytest.raises(TypeError, match="Input should be"):
        taking(hint).encode(value)


@pytest.mark.parametrize(
    "hint",
    [Annotated[str, Field(pattern="(?=a)")], Annotated[str, BeforeValidator(bytes.decode), Field(max_length=3)]],
)
def test_constraint_that_pydantic_cannot_check_only_warns(hint, fresh_log):
    """Valid calls have to go on."""
    taking(hint).encode("a")
    assert fresh_log.messages[0].endswith(f"take(): value {IGNORED}")


def to_cents(euros):
    """Convert as a web front does."""
    return round(float(euros) * 100)


def repeat_in_place(items):
    """Change the value that a validator gets."""
    items *= 2
    return items


Cents = Annotated[int, Field(gt=0, le=100_000), BeforeValidator(to_cents)]
NOT_BLANK = pydantic.StringConstraints(strip_whitespace=True, min_length=1)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Cents, 5000),
        (dict[str, list[Cents | None]], {"a": [5000, None]}),
        (tuple[Cents, ...], (5000,)),
        (Annotated[int, AfterValidator(to_cents), Field(le=100_000)], 5000),
        (Annotated[int, pydantic.PlainValidator(to_cents), Field(le=100_000)], 5000),
        (Annotated[int, Field(le=100_000), pydantic.WrapValidator(lambda value, inner: inner(value * 100))], 5000),
        (Annotated[list[int], Field(max_length=2), BeforeValidator(repeat_in_place)], [1, 1]),
        (Annotated[pydantic.Base64Bytes, Field(min_length=4)], b"abcd"),
    ],
)
def test_value_that_only_a_second_conversion_takes_out_of_bounds_passes(hint, value, fresh_log):
    """The caller has run the validator already."""
    taking(hint).encode(value)
    assert not fresh_log.messages


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Cents, 100_001),
        (Cents, 0),
        (list[Cents], [5000, 100_001]),
        (Annotated[int, Field(le=5), AfterValidator(abs), Field(le=10)], 7),
        (Annotated[str, AfterValidator(int), Field(gt=0)], "-5"),
        (Annotated[str, NOT_BLANK, AfterValidator(str)], " "),
        (Annotated[str, pydantic.PlainSerializer(str), NOT_BLANK], " "),
    ],
)
def test_value_that_breaks_a_bound_with_and_without_its_validator_is_refused(hint, value):
    """A validator does not turn the check off."""
    with pytest.raises(TypeError, match="should"):
        taking(hint).encode(value)


def refuse(value):
    """Fail as a validator does."""
    raise ValueError("no")


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Annotated[int, Field(le=5), BeforeValidator(lambda value: min(value, 5))], 10**12),
        (Annotated[int, Field(le=5), BeforeValidator(refuse)], 1),
        (Annotated[int, msgspec.Meta(description="seats"), Field(le=5)], 6),
        (Annotated[int, msgspec.Meta(ge=0), Field(le=5)], 6),
        (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, max_length=2)], "a    "),
        (Annotated[datetime, annotated_types.Timezone(...)], datetime(2030, 1, 1)),
        (list[pydantic.UUID4], [UUID(int=1)]),
        (annotated_types.IsDigit[str], "x"),
        (annotated_types.IsNotNan[float], float("nan")),
        (Annotated[tuple[int, int], Field(pattern="a")], (1, 2)),
    ],
)
def test_constraint_that_refuses_nothing_causes_a_warning(hint, value, fresh_log):
    """Earlier releases have accepted these values."""
    taking(hint).encode(value)
    (message,) = fresh_log.messages
    assert message.endswith(f"take(): value {IGNORED}")


def test_bound_that_another_error_hides_causes_a_warning(fresh_log):
    """Pydantic reports only the first error of a value."""

    class Ascii:
        __is_annotated_types_grouped_metadata__ = True

        def __iter__(self):
            yield annotated_types.Predicate(str.isascii)

    taking(Annotated[str, Ascii(), Field(max_length=2)]).encode("ééé")
    assert fresh_log.messages[0].endswith(IGNORED)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Annotated[PositiveInt, msgspec.Meta(ge=1)], 1),
        (Annotated[pydantic.conlist(int, max_length=2), msgspec.Meta(max_length=2)], []),
        (Annotated[annotated_types.IsDigit[str], msgspec.Meta(pattern="^[0-9]+$")], "1"),
        (Annotated[int, Field(description="seats"), annotated_types.Unit("m")], 1),
    ],
)
def test_metadata_that_leaves_nothing_unchecked_causes_no_warning(hint, value, fresh_log):
    """A `Meta` takes the place of a constraint of the same kind."""
    taking(hint).encode(value)
    assert not fresh_log.messages


def test_field_with_a_constraint_that_is_no_bound_causes_a_warning(fresh_log):
    """That holds in the state and in a record."""

    @dataclass
    class Line:
        id: pydantic.UUID4

    class Order(Replicated):
        ids: list[pydantic.UUID4]
        lines: list[Line]

    Order()
    assert sorted(fresh_log.messages) == [f"Line.id {IGNORED}", f"Order.ids {IGNORED}"]


def test_models_in_a_constrained_list_are_not_validated_again(fresh_log):
    """A validator need not accept its own result."""

    class Price(pydantic.BaseModel):
        cents: int

        @pydantic.model_validator(mode="after")
        def from_euros(self):
            self.cents *= 100
            return self

    taking(Annotated[list[Price], Field(min_length=1)]).encode([price := Price(cents=1)])
    assert price.cents == 100
    assert fresh_log.messages[0].endswith(IGNORED)


def test_class_without_transactions_only_warns(caplog):
    """It treats other arguments that do not match in the same way."""
    taking(PositiveInt, TypedStateMachine).encode(-5)
    assert "take(): value: Input should be greater than 0" in caplog.text


def test_record_says_that_it_ignores_the_constraints(fresh_log):
    """A dataclass does not check them itself."""

    @dataclass
    class Line:
        count: PositiveInt

    taking(list[Line]).encode([Line(1)])
    (message,) = fresh_log.messages
    assert message.startswith("Line.count has constraints of pydantic, which are not checked in an argument")


def test_field_of_a_class_without_transactions_says_that_it_ignores_the_constraints(fresh_log):
    """The remedy is checked, also beside them."""

    class Stock(TypedStateMachine, transactional=False):
        ignored: PositiveInt = 1
        checked: Annotated[PositiveInt, msgspec.Meta(gt=0)] = 1

    with pytest.raises(TypeError):
        Stock().checked = 0
    assert fresh_log.messages == [f"Stock.ignored {IGNORED}"]


def test_logged_call_outside_the_constraints_replays_as_it_ran():
    """Earlier releases have accepted it."""
    meter = Meter()
    meter.apply(msgspec.msgpack.encode(("record", (-5,))))
    assert meter.used == -5


def test_command_that_encodes_such_a_call_replays_as_it_ran():
    """The check must not change what is replicated."""
    meter = Meter()
    meter.plan()
    assert len(meter.calls) == 1


@pytest.mark.slow
@settings(max_examples=10, derandomize=True, deadline=None)
@given(command_sequences(Hall, max_commands=3))
def test_generated_calls_meet_the_constraints(commands):
    """Otherwise `check_determinism` could not encode them."""
    assert all(100 <= seats <= 104 for _, (seats, _) in map(msgspec.msgpack.decode, commands))


@dataclass
class Booking:
    seats: Annotated[int, Field(ge=100, le=104)]
    price: Annotated[Decimal, Field(ge=0)]


@dataclass
class Guest:
    name: Annotated[str, Field(pattern=r"^\p{L}+$")]


class Bookings(Replicated):
    bookings: list[Booking]

    @command
    def book(self, booking: Booking) -> None:
        self.bookings.append(booking)


@pytest.mark.slow
def test_generated_records_meet_their_bounds():
    """Otherwise `octopii check --run` would report a command that only stores what its caller has validated."""
    bookings = Bookings()
    for call in generate_calls(Bookings.book, lambda _: None, count=20, seed=1):
        bookings.apply(call)
    assert len(bookings.bookings) > 10


@pytest.mark.slow
def test_sequences_have_a_record_even_if_no_value_is_found_for_its_bounds():
    """Python's `re` does not know this pattern."""
    assert find(command_sequences(taking(Guest).owner), bool, settings=settings(database=None, derandomize=True))


@pytest.mark.slow
def test_trial_makes_no_call_if_no_value_is_found_for_the_bounds():
    """It would report the failures as a mistake of the command."""
    with pytest.raises(TypeError, match="no strategy for value"):
        generate_calls(taking(Guest), lambda _: None, count=3, seed=1)
