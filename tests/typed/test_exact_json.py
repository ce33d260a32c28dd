"""JSON from HTTP or the command line reaches a method as it was sent, or is refused."""

import dataclasses
import json
import random
import struct
from collections import deque
from datetime import timedelta
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from octopii import ConfigError, TypedStateMachine, command
from octopii.cli.typed_calls import parse_arguments
from octopii.typed.json.exact_json import MAX_DEPTH, canonical, parse_json
from octopii.typed.json.json_types import JsonType

LONG = "1.000000000000000001"


class Line(msgspec.Struct, rename="camel"):
    unit_price: Decimal = Decimal(0)


class Cash(msgspec.Struct, tag=True):
    amount: Decimal = Decimal(0)


class Card(msgspec.Struct, tag=True):
    number: str = ""


class Point(msgspec.Struct, array_like=True):
    x: Decimal


class Pair(NamedTuple):
    line: Line


@dataclasses.dataclass
class Order:
    lines: deque[Line] = dataclasses.field(default_factory=deque)


class Options(TypedDict, total=False):
    count: int


class Price(pydantic.BaseModel):
    amount: Decimal = Decimal(0)
    rate: pydantic.StrictFloat = 0.0
    note: Any = None

    @pydantic.model_validator(mode="before")
    @classmethod
    def accept_old_name(cls, data):
        return {"amount": data["sum"]} if "sum" in data else data


class Open(pydantic.BaseModel, extra="allow"):
    price: Price | None = None


@pydantic.dataclasses.dataclass
class Checked:
    amount: Decimal = Decimal(0)


def on_command_line(hint: Any, text: str) -> Any:
    class Machine(TypedStateMachine, transactional=False):
        @command
        def take(self, value: hint) -> None:
            pass

    return parse_arguments(Machine.take, [f"value={text}"])["value"]


def decoded(hint: Any, text: str) -> Any:
    return JsonType(hint, is_input=True).convert(parse_json(text.encode()))


@pytest.mark.parametrize(
    ("hint", "text", "cause"),
    [
        (Line, '{"unit_price": 1}', "unknown field `unit_price` .did you mean `unitPrice`"),
        (dict[str, Order], '{"a": {"lines": [{}, {"price": 1}]}}', r"`price`.* at `\$.a.lines\[1\]`"),
        (Annotated[Options, msgspec.Meta(title="x")] | None, '{"Count": 1}', "`Count`"),
        (Cash | Card, '{"type": "Card", "amount": 1}', "`amount`"),
        (tuple[int, Pair], '[1, [{"x": 1}]]', r"`x` - at `\$\[1\]\[0\]`"),
        (Point, "[1, 2]", "at most length 1"),
        (list[Price], '[{"Amount": 1}]', "Amount: Extra inputs"),
        (Open, '{"Amount": 1, "price": {"Amount": 1}}', "price.Amount: Extra inputs"),
        (Checked, '{"Amount": 1}', "Amount"),
        (Options, '{"count": 1, "count": 2}', "'count' is given twice"),
        (int, "1.000000000000000001", "Expected `int`"),
        (dict[str, Any], f'{{"a": [{LONG}]}}', rf"cannot hold {LONG}.* at `\$.a\[0\]`"),
        (Price, f'{{"note": {{"a": {LONG}}}}}', f"cannot hold {LONG}"),
        (list[float], "[1e999]", "out of range"),
        (list[int], "[1e99999999]", "out of range"),
        (list[Decimal], "[1e99999999999999999999]", "out of range"),
        (list[float], "[NaN]", "malformed"),
        (list[str], r'["\ud800"]', "surrogate|malformed|truncated"),
    ],
)
def test_what_would_be_lost_is_named(hint: Any, text: str, cause: str) -> None:
    """That holds for every kind of record, at any depth."""
    with pytest.raises(msgspec.DecodeError, match=cause):
        decoded(hint, text)
    with pytest.raises(ConfigError, match=cause):
        on_command_line(hint, text)


@pytest.mark.parametrize(
    ("hint", "text", "expected"),
    [
        (Order, f'{{"lines": [{{"unitPrice": {LONG}}}]}}', Order(deque([Line(Decimal(LONG))]))),
        (Cash | Card, '\ufeff{"type": "Cash", "amount": 10.50}', Cash(Decimal("10.50"))),
        (Point, f"[{LONG}]", Point(Decimal(LONG))),
        (int, "9007199254740993.0", 9007199254740993),
        (dict[int, float], '{"1": 3.14159265358979323846}', {1: 3.141592653589793}),
        (dict[str, Any], '{"a": [5.0, 5, 0.10000000000000001]}', {"a": [5.0, 5, 0.1]}),
        (Price, f'{{"amount": {LONG}, "rate": 0.10000000000000001}}', Price(amount=Decimal(LONG), rate=0.1)),
        (Price, f'{{"sum": {LONG}}}', Price(amount=Decimal(LONG))),
        (Open, '{"more": 0.10000000000000001}', Open(more=0.1)),
        (Checked, f'{{"amount": {LONG}}}', Checked(Decimal(LONG))),
    ],
)
def test_numbers_keep_their_digits(hint: Any, text: str, expected: Any) -> None:
    """Only a declared float rounds."""
    assert repr(decoded(hint, text)) == repr(on_command_line(hint, text)) == repr(expected)


def test_any_takes_whatever_a_program_prints_for_a_float() -> None:
    """Some print the shortest form, and others 17 digits."""
    rng = random.Random(1)
    floats = [struct.unpack("d", struct.pack("Q", rng.getrandbits(62)))[0] for _ in range(500)]
    assert decoded(Any, json.dumps(floats)) == floats
    assert decoded(Any, f"[{','.join(f'{each:.16e}' for each in floats)}]") == floats


def test_nesting_has_a_limit() -> None:
    """The error is the same far beyond it."""
    assert decoded(Any, "[" * MAX_DEPTH + "1.5" + "]" * MAX_DEPTH)
    for depth in (MAX_DEPTH + 1, 100_000):
        with pytest.raises(msgspec.DecodeError, match=f"{MAX_DEPTH} levels"):
            decoded(Any, "[" * depth + "]" * depth)


def test_only_equal_numbers_have_the_same_canonical_form() -> None:
    """An idempotency key has to notice another amount, however many digits it has."""
    texts = ["5", "0.5e1", "0.50", "5e-1", f"1.{'0' * 40}1", f"1.{'0' * 40}2"]
    forms = [msgspec.json.encode(canonical(parse_json(text.encode()))) for text in texts]
    assert [forms.index(form) for form in forms] == [0, 0, 2, 2, 4, 5]


def test_the_command_line_takes_durations_and_refuses_other_encodings() -> None:
    """Latin-1 is an error that names the parameter."""
    assert on_command_line(timedelta, "1h30m") == on_command_line(timedelta, "PT90M") == timedelta(minutes=90)
    with pytest.raises(ConfigError, match="value has to be text in UTF-8"):
        on_command_line(str, "caf\udce9")
