"""Callers refuse a command's `Decimal` whose exponent could exhaust the memory of every node."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import Field

from octopii import CommandError, Replicated, TypedStateMachine, command, query

ABSURD = Decimal("1e99999999999999999")
REFUSAL = "the exponent of a Decimal has to be from -1000026 to 10000"

T = TypeVar("T")


def taking(hint, base=Replicated):
    """Return a command with one parameter."""

    class Taker(base):
        @command
        def take(self, value: hint) -> None: ...

    return Taker.take


@pytest.mark.parametrize(
    "value",
    [
        ABSURD,
        Decimal("-1e10001"),
        Decimal("1e-1000027"),
        Decimal("0e-1000027"),
        "1e10001",
        "999e9999",
        " 1e1_0_0_0_1 ",
        "1e\N{ARABIC-INDIC DIGIT NINE}" + "\N{FULLWIDTH DIGIT NINE}" * 4,
        pytest.param("1" * 10_002, id="digits"),
        pytest.param("." + "0" * 1_000_026 + "1", id="zeros"),
    ],
)
def test_decimal_beyond_the_limits_is_refused(value):
    """A string counts as the number that the command would get."""
    with pytest.raises(TypeError, match=rf"take\(\): value: {REFUSAL}"):
        taking(Decimal).encode(value)


@pytest.mark.parametrize(
    "text", ["9.9e10000", "1e-1000026", "0e99999999999999999", "NaN", "sNaN", "-Infinity", "19.99"]
)
def test_decimal_within_the_limits_passes(text):
    """Formatting such a number is cheap."""
    assert str(Decimal(text)).encode() in taking(Decimal).encode(Decimal(text))


@dataclass(frozen=True)
class Line:
    amount: Decimal = None
    note: str = ""


class Row(NamedTuple):
    note: str
    amount: Decimal


class Entry(TypedDict):
    amount: NotRequired[Decimal]


class Refund(msgspec.Struct, tag=True, rename="upper"):
    amount: Decimal | msgspec.UnsetType = msgspec.UNSET


class Gift(msgspec.Struct, tag=True):
    @property
    def amount(self):
        raise AssertionError("only fields may be read")


class Box(msgspec.Struct, Generic[T], array_like=True):
    item: T


class Bill(pydantic.BaseModel):
    amount: Decimal = Field(Decimal(1), gt=0)
    _tip: Decimal = Decimal(0)


class Voucher(pydantic.BaseModel):
    code: str = ""


@pydantic.dataclasses.dataclass
class Fee:
    amount: Decimal


@dataclass
class Account:
    amount: Decimal
    children: "list[Account]"
    parent: "Account | None" = None

    def __post_init__(self):
        for child in self.children:
            child.parent = self


def with_tip(amount):
    """Return a model with the amount in a private attribute."""
    bill = Bill()
    bill._tip = amount
    return bill


PLACES = [
    (list[Decimal | None], lambda amount: [None, Decimal("0e99999"), amount]),
    (Decimal | int, lambda amount: amount),
    (Annotated[Decimal, msgspec.Meta(description="euros")], lambda amount: amount),
    (set[Decimal], lambda amount: {amount}),
    (frozenset[Line], lambda amount: frozenset({Line(amount)})),
    (tuple[Decimal, ...], lambda amount: (amount,)),
    (tuple[str, Decimal] | None, lambda amount: ("a", amount)),
    (deque[Decimal], lambda amount: deque([amount])),
    (deque[Decimal], lambda amount: deque([amount], maxlen=2)),
    (dict[Decimal, str], lambda amount: {amount: "a"}),
    (Counter[Decimal], lambda amount: Counter([amount])),
    (OrderedDict[str, Decimal], lambda amount: OrderedDict(a=amount)),
    (defaultdict[str, list[Decimal]], lambda amount: defaultdict(list, a=[amount])),
    (list[Line], lambda amount: [Line(), Line(amount)]),
    (Line, lambda amount: {"amount": str(amount)}),
    (Row, lambda amount: Row("a", amount)),
    (list[Entry], lambda amount: [{}, {"amount": amount}]),
    (list[Refund | Gift], lambda amount: [Gift(), Refund(), Refund(amount)]),
    (Box[Decimal] | None, Box),
    (Bill, lambda amount: Bill(amount=amount)),
    (Bill, with_tip),
    (list[Bill | Voucher], lambda amount: [Voucher(), Bill(amount=amount)]),
    (pydantic.RootModel[list[Decimal]], lambda amount: pydantic.RootModel[list[Decimal]]([amount])),
    (Fee | None, Fee),
    (Account, lambda amount: {"amount": 1, "children": [{"amount": amount, "children": []}]}),
]


@pytest.mark.parametrize(("hint", "wrap"), PLACES)
def test_decimal_is_found_wherever_its_type_is_declared(hint, wrap):
    """An ordinary amount passes in the same place."""
    take = taking(hint)
    take.encode(wrap(Decimal(5)))
    with pytest.raises(TypeError, match=REFUSAL):
        take.encode(wrap(ABSURD))


def test_text_that_looks_like_such_a_decimal_passes():
    """A hash may look like that."""
    assert b"12E+4567890" in taking(Line).encode(Line(Decimal(1), "12E+4567890"))


class Wallet(Replicated):
    last: Decimal = Decimal(0)
    calls: list[bytes]

    @command
    def pay(self, *, amount: Decimal, limit: Decimal = ABSURD) -> None:
        self.last = min(amount, limit)

    @command
    def plan(self) -> None:
        self.calls.append(Wallet.pay.encode(amount=ABSURD))

    @query
    def exceeds(self, amount: Decimal) -> bool:
        return self.last > amount


def test_direct_call_is_refused_like_one_to_a_cluster():
    """The default of a parameter is exempt."""
    wallet = Wallet()
    wallet.pay(amount=Decimal(1))
    with pytest.raises(TypeError, match=f"amount: {REFUSAL}, not 99999999999999999"):
        wallet.pay(amount=ABSURD)


def test_query_takes_any_exponent():
    """It is not replicated."""
    assert Wallet().exceeds(ABSURD) is False


def test_declared_error_takes_any_exponent(fresh_log):
    """It only reports the number."""

    class TooMuch(CommandError):
        def __init__(self, amount: Decimal) -> None:
            super().__init__("too much")

    class Strict(Replicated):
        errors = (TooMuch,)

        @command
        def pay(self) -> None:
            raise TooMuch(ABSURD)

    with pytest.raises(TooMuch):
        Strict().pay()
    assert not fresh_log.messages


def test_class_without_transactions_only_warns(caplog):
    """It treats a bound of pydantic in the same way."""
    taking(Decimal, TypedStateMachine).encode(ABSURD)
    assert REFUSAL in caplog.text


def test_logged_call_replays_as_it_ran():
    """Earlier releases have accepted it."""
    wallet = Wallet()
    wallet.apply(msgspec.msgpack.encode(("pay", (ABSURD,))))
    assert wallet.last == ABSURD


def test_command_that_encodes_such_a_call_replays_as_it_ran():
    """The check must not change what is replicated."""
    wallet = Wallet()
    wallet.plan()
    assert len(wallet.calls) == 1


@pytest.mark.parametrize("text", ["0", "1000000.01", "0.001", "1e9999", "1e-999999", "NaN", "Infinity"])
def test_amount_with_the_bounds_of_the_guide_is_refused_outside_them(text):
    """An ordinary amount passes."""
    take = taking(Annotated[Decimal, Field(gt=0, le=10**6, decimal_places=2)])
    take.encode(Decimal("19.99"))
    with pytest.raises(TypeError, match="should"):
        take.encode(Decimal(text))
