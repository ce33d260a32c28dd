"""Callers check the constraints of pydantic on a parameter. In other places outside a model, they cause a warning."""

from collections import deque
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Literal

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from pydantic import BeforeValidator, Field, PositiveInt

from octopii import Replicated, TypedStateMachine, command
from octopii.testing import command_sequences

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
    assert fresh_log.messages == [f"Line.count {IGNORED}"]


def test_state_field_says_that_it_ignores_the_constraints(fresh_log):
    """The remedy is checked, also beside them."""

    class Stock(Replicated):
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
