"""Callers check the constraints of pydantic on a parameter, as they check those of `msgspec.Meta`."""

from dataclasses import dataclass
from typing import Annotated

import msgspec
import pytest
from hypothesis import given, settings, strategies
from pydantic import Field, PositiveInt

from octopii import Replicated, TypedStateMachine, command
from octopii.testing import command_sequences

Tag = Annotated[str, Field(max_length=3, pattern="^a")]


@dataclass
class Line:
    count: PositiveInt
    tag: Annotated[str, Field(pattern="^a")] = "a"


@dataclass
class Seats:
    count: PositiveInt


class Shop(Replicated):
    @command
    def order(self, lines: dict[str, list[Line]]) -> None: ...

    @command
    def take(self, seats: int = Field(ge=1, le=4)) -> None: ...


class Hall(Replicated):
    @command
    def book(self, seats: Seats, rows: int = Field(ge=100)) -> None: ...


class Lenient(TypedStateMachine):
    used: int = 0

    @command
    def record(self, units: PositiveInt, tags: list[Tag] | None = None, retries: PositiveInt = 0) -> None:
        self.used += units


class Meter(Replicated):
    used: int = 0

    @command
    def record(self, units: PositiveInt, tags: list[Tag] | None = None, retries: PositiveInt = 0) -> None:
        self.used += units


@pytest.mark.parametrize(("arguments", "name"), [((-5,), "units"), ((1, ["abcd"]), "tags"), ((1, ["b"]), "tags")])
def test_argument_outside_its_constraints_is_refused(arguments, name):
    """That holds for a call to a cluster, and for a direct one."""
    for call in (Meter.record.encode, Meter().record):
        with pytest.raises(TypeError, match=rf"Meter\.record\(\): {name}: "):
            call(*arguments)


@pytest.mark.parametrize("line", [Line(0), Line(1, "b")])
def test_field_of_a_record_outside_its_constraints_is_refused(line):
    """A dataclass does not check them itself."""
    Shop().order({"pear": [Line(1)]})
    with pytest.raises(TypeError, match=r"Shop\.order\(\): lines: "):
        Shop().order({"pear": [line]})


def test_default_with_constraints_bounds_its_parameter():
    """FastAPI's users write that."""
    Shop().take(4)
    with pytest.raises(TypeError, match="Expected `int` <= 4"):
        Shop().take(5)


def test_state_field_says_that_it_ignores_the_constraints(fresh_log):
    """The remedy is checked."""

    class Stock(Replicated):
        ignored: PositiveInt = 1
        checked: Annotated[int, msgspec.Meta(gt=0)] = 1

    with pytest.raises(TypeError):
        Stock().checked = 0
    assert fresh_log.messages == ["Stock.ignored: a field ignores the constraints of pydantic; use msgspec.Meta"]


def test_argument_within_its_constraints_passes():
    """A default need not meet them, as in pydantic."""
    meter = Meter()
    meter.record(5, ["abc"])
    assert meter.used == 5


def test_class_without_transactions_only_warns(caplog):
    """It treats other arguments that do not match in the same way."""
    Lenient.record.encode(-5)
    assert "Lenient.record(): units: Expected `int` >= 1" in caplog.text


def test_logged_call_outside_the_constraints_replays_as_it_ran():
    """Earlier releases have accepted it."""
    meter = Meter()
    meter.apply(msgspec.msgpack.encode(("record", (-5,))))
    assert meter.used == -5


@pytest.mark.slow
@settings(max_examples=10, derandomize=True, deadline=None)
@given(command_sequences(Meter, values={"tags": strategies.none()}), command_sequences(Hall, max_commands=3))
def test_generated_calls_meet_the_constraints(commands, bookings):
    """Otherwise `check_determinism` could not encode them."""
    assert all(msgspec.msgpack.decode(each)[1][0] > 0 for each in commands)
    assert all(seats["count"] > 0 and rows >= 100 for _, (seats, rows) in map(msgspec.msgpack.decode, bookings))
