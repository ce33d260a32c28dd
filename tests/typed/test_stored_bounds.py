"""A transaction fails if it leaves a value outside its bounds of pydantic, except for defaults and older values."""

import heapq
import math
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from dataclasses import dataclass, field, replace
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Literal, NamedTuple, TypedDict

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, NonNegativeInt, PositiveInt

from octopii import ApplyFailed, CommandError, Replicated, TypedStateMachine, command, query, sql
from octopii.state_machine import ClockDriver
from octopii.typed.machine import field_hashes
from octopii.typed.tracking.state import TrackedState
from octopii.version import STORED_BOUNDS_VERSION

BROKEN = "would break its bounds"
IGNORED = "has constraints of pydantic, which are not checked there: use msgspec.Meta"


@dataclass
class Account:
    balance: NonNegativeInt
    name: str = ""


@dataclass(frozen=True)
class Frozen:
    balance: NonNegativeInt


@dataclass(slots=True)
class Customer:
    balance: NonNegativeInt
    payments: list[NonNegativeInt] = field(default_factory=list)


class Struct(msgspec.Struct):
    balance: NonNegativeInt


class Pair(NamedTuple):
    name: str
    balance: NonNegativeInt


class Entry(TypedDict):
    balance: NonNegativeInt


@pydantic.dataclasses.dataclass
class Validated:
    balance: int = Field(default=0, ge=0)


class Secretive(pydantic.BaseModel):
    """Octopii can check it only as a whole."""

    customer: Customer
    _note: str = ""


@dataclass
class Tree:
    balance: NonNegativeInt
    children: list["Tree"]


@dataclass
class Budget:
    spent: int
    left: NonNegativeInt = field(default=0, compare=False)

    def __post_init__(self):
        self.left = 10 - self.spent


def holding(hint, start, base=Replicated, **keywords):
    """Return a state machine that has loaded `start` as its `value`, and whose command `change` runs a function."""

    class Holder(base, **keywords):
        value: hint

        def __init__(self):
            self.value = start

        @command
        def change(self) -> None:
            functions.pop()(self)

    functions = []
    holder = Holder()
    holder.restore(memoryview(saved(holder)))

    def run(function):
        functions.append(function)
        holder.change()

    return holder, run


def saved(state_machine):
    return b"".join(state_machine.snapshot()())


def statements(text):
    """Return a function that runs this code, in which `self` is the state machine."""
    return lambda self: exec(text, dict(globals(), self=self, heapq=heapq, replace=replace))


WRITES = [
    (NonNegativeInt, 1, "self.value = N"),
    (NonNegativeInt | None, None, "self.value = N"),
    (Annotated[int | None, Field(ge=0)], None, "self.value = N"),
    (Annotated[float, annotated_types.Ge(0)], 1.0, "self.value = N"),
    (Annotated[Decimal, Field(ge=0)], Decimal(1), "self.value = Decimal(N)"),
    (Annotated[int, msgspec.Meta(le=9), Field(ge=0)], 1, "self.value = N"),
    (Annotated[int, Field(ge=0), BeforeValidator(abs)], 1, "self.value = N"),
    (Annotated[int, AfterValidator(abs), Field(ge=0)], 1, "self.value = N"),
    (NonNegativeInt | Literal[-1], -1, "self.value = N"),
    (list[NonNegativeInt], [1, 2], "self.value.append(N)"),
    (list[NonNegativeInt], [1, 2], "self.value = [N]"),
    (list[NonNegativeInt], [1, 2], "self.value[1] = N; self.value.insert(0, 3); self.value.pop(1)"),
    (list[NonNegativeInt], [1, 2, 3], "self.value[::-2] = [N, 4]"),
    (list[NonNegativeInt], [1, 2], "heapq.heappush(self.value, N)"),
    (list[Annotated[float, Field(ge=0)]], [], "self.value = [N]"),
    (deque[NonNegativeInt], deque([1, 2], maxlen=2), "self.value.appendleft(N); self.value.rotate()"),
    (set[NonNegativeInt], {1}, "self.value.add(N)"),
    (set[NonNegativeInt], {1}, "self.value = {N}"),
    (frozenset[NonNegativeInt], frozenset(), "self.value |= {N}"),
    (tuple[NonNegativeInt, ...], (), "self.value += (N,)"),
    (tuple[str, list[NonNegativeInt]], ("", []), "self.value[1].append(N)"),
    (dict[str, NonNegativeInt], {"a": 1}, "self.value['a'] = N"),
    (dict[NonNegativeInt, str], {}, "self.value[N] = ''"),
    (Counter[NonNegativeInt], Counter(), "self.value[N] += 1"),
    (defaultdict[str, NonNegativeInt], defaultdict(int), "self.value['a'] += N"),
    (OrderedDict[str, NonNegativeInt], OrderedDict(a=1), "self.value['b'] = N; self.value.move_to_end('a')"),
    (dict[str, list[NonNegativeInt]], {}, "self.value.setdefault('a', []).append(N)"),
    (dict[str, Account], {"a": Account(1)}, "self.value['a'].balance = N"),
    (dict[str, Account], {"a": Account(1)}, "vars(self.value['a'])['balance'] = N"),
    (dict[str, Account], {"a": Account(1)}, "self.value['a'].balance = N; vars(self.value['a'])['name'] = 'b'"),
    (dict[str, Account], {}, "self.value['a'] = new = Account(1); new.balance = N"),
    (dict[str, Account], {"a": Account(1)}, "self.value['a'].balance = N; self.value['b'] = self.value.pop('a')"),
    (dict[str, Account], {"a": Account(1)}, "self.value['a'].balance = N; self.value['a'] = replace(self.value['a'])"),
    (list[Account | None], [None], "self.value[0] = Account(N)"),
    (list[Frozen], [], "self.value.append(Frozen(N))"),
    (Customer, Customer(1), "self.value.balance = N"),
    (Customer, Customer(1), "self.value.payments = [N]"),
    (Customer, Customer(1), "self.value.payments.append(N); self.value = replace(self.value)"),
    (Struct, Struct(1), "self.value.balance = N"),
    (Pair, Pair("", 1), "self.value = Pair('', N)"),
    (Entry, {"balance": 1}, "self.value['balance'] = N"),
    (Validated, Validated(), "self.value.balance = N"),
    (Secretive, Secretive(customer=Customer(1)), "self.value.customer.balance = N"),
    (Secretive, Secretive(customer=Customer(1)), "self.value.customer.payments.append(N)"),
    (Tree, Tree(1, [Tree(1, [])]), "self.value.children[0].children.append(Tree(N, []))"),
    (Budget, Budget(0), "self.value.spent = 10 - N"),
]


@pytest.mark.parametrize(("hint", "start", "text"), WRITES)
def test_write_outside_the_bounds_fails_and_is_undone(hint, start, text):
    holder, run = holding(hint, start)
    before = saved(holder), field_hashes(holder)
    with pytest.raises(TypeError, match=BROKEN):
        run(statements(f"N = -40; {text}"))
    assert (saved(holder), field_hashes(holder)) == before


@pytest.mark.parametrize(("hint", "start", "text"), WRITES)
def test_write_within_the_bounds_leaves_what_it_leaves_without_the_check(hint, start, text):
    holder, run = holding(hint, start)
    unchecked, run_unchecked = holding(hint, start, TypedStateMachine, transactional=False)
    for each in (run, run_unchecked):
        each(statements(f"N = 7; {text}"))
    assert (saved(holder), field_hashes(holder)) == (saved(unchecked), field_hashes(unchecked))


Short = Annotated[list[int], Field(min_length=1, max_length=2)]


@pytest.mark.parametrize(
    ("hint", "start", "text"),
    [
        (Short, [1, 2], "self.value.append(3)"),
        (Short, [1], "self.value.clear()"),
        (Short | None, None, "self.value = []"),
        (pydantic.conlist(Account, max_length=1), [Account(1)], "self.value.append(Account(1))"),
        (Annotated[dict[str, int], Field(max_length=1)], {"a": 1}, "self.value['b'] = 1"),
        (pydantic.conset(int, min_length=1), {1}, "self.value.pop()"),
        (Annotated[str, Field(pattern=r"^\p{L}+$")], "Émile", "self.value += '1'"),
        (Annotated[Decimal, Field(decimal_places=2)], Decimal(1), "self.value /= 3"),
        (pydantic.FiniteFloat, 1.0, "self.value = math.nan"),
        (tuple[list[int], list[NonNegativeInt]], ([-1], []), "self.value = [], self.value[0]"),
    ],
)
def test_other_kinds_of_bounds_are_checked(hint, start, text):
    _, run = holding(hint, start)
    with pytest.raises(TypeError, match=BROKEN):
        run(statements(text))


def test_error_has_only_words_of_octopii():
    """An idempotency key keeps the text, so it must not depend on the version of pydantic."""
    _, run = holding(list[Annotated[str, Field(pattern=re.compile("^a"), max_length=3)]], [])
    with pytest.raises(TypeError) as caught:
        run(statements("self.value.append('b')"))
    assert str(caught.value) == (
        "Holder.value would break its bounds (max_length=3, pattern=^a), so the command is undone: check the value in "
        "the command, and raise CommandError"
    )


@pytest.mark.parametrize(
    ("hint", "start", "text", "left"),
    [
        (NonNegativeInt, 1, "self.value = -1; self.value = 2", 2),
        (list[NonNegativeInt], [1], "self.value.insert(0, -1); self.value.append(2); del self.value[0]", [1, 2]),
        (set[NonNegativeInt], {1}, "self.value.add(-1); self.value.remove(-1)", {1}),
        (dict[str, Account], {"a": Account(1)}, "self.value['a'].balance = -1; del self.value['a']", {}),
        (
            list[Tree],
            [Tree(1, [])],
            "t = Tree(-1, []); t.children += [t, 'x']; self.value.pop().children.append(t)",
            [],
        ),
        (Short, [1, 2], "self.value.append(3); del self.value[0]", [2, 3]),
        (Annotated[float, Field(multiple_of=0.01)], 1.0, "self.value = 19.99", 19.99),
        (NonNegativeInt | Literal[-1], 1, "self.value = -1", -1),
        (Annotated[int, Field(gt=0), msgspec.Meta(ge=0)], 1, "self.value = 0", 0),
    ],
)
def test_only_the_values_that_a_command_leaves_count(hint, start, text, left):
    holder, run = holding(hint, start)
    run(statements(text))
    assert holder.value == left


@pytest.mark.parametrize(
    ("hint", "start", "text", "left"),
    [
        (NonNegativeInt, -40, "self.value += 10", -30),
        (dict[str, NonNegativeInt], {"a": -40}, "self.value['a'] = 10; self.value['a'] = -30", {"a": -30}),
        (dict[str, NonNegativeInt], {"a": -40}, "self.value['b'] = self.value.pop('a')", {"b": -40}),
        (dict[NonNegativeInt, int], {-40: 1}, "self.value[-40] += 1", {-40: 2}),
        (list[NonNegativeInt], [1, -40], "self.value.sort(); self.value[0] += 10", [-30, 1]),
        (list[NonNegativeInt], [-40], "self.value = [*self.value, 1]", [-40, 1]),
        (Short, [1, 2, 3, 4], "self.value.pop()", [1, 2, 3]),
        (list[Account], [Account(-40)], "self.value[0].balance += 10", [Account(-30)]),
        (list[Account], [Account(-40)], "self.value = [replace(self.value[0], name='a')]", [Account(-40, "a")]),
        (list[Frozen], [Frozen(-40), Frozen(1)], "self.value.reverse()", [Frozen(1), Frozen(-40)]),
        (Customer, Customer(1, [-40]), "self.value = replace(self.value, balance=2)", Customer(2, [-40])),
        (Budget, Budget(50), "self.value.spent -= 10", Budget(40)),
        (
            tuple[list[Account], dict[str, Account]],
            ([Account(-40)], {}),
            "self.value[1]['a'] = replace(self.value[0].pop())",
            ([], {"a": Account(-40)}),
        ),
    ],
)
def test_value_that_was_outside_its_bounds_can_be_changed_and_moved(hint, start, text, left):
    holder, run = holding(hint, start)
    run(statements(text))
    assert holder.value == left


@pytest.mark.parametrize(
    ("hint", "start", "text"),
    [
        (list[NonNegativeInt], [-40], "self.value.append(-40)"),
        (list[Account], [Account(-40)], "self.value = [*self.value, Account(-1)]"),
        (list[Account], [Account(-40), Account(10)], "self.value[0].balance += 50; self.value[1].balance -= 50"),
        (dict[str, NonNegativeInt], {"a": -40, "b": 10}, "self.value['a'] += 50; self.value['b'] -= 50"),
    ],
)
def test_value_that_was_outside_its_bounds_is_no_excuse_for_another(hint, start, text):
    _, run = holding(hint, start)
    with pytest.raises(TypeError, match=BROKEN):
        run(statements(text))


def test_value_that_has_met_its_bounds_again_has_to_stay_within_them():
    _, run = holding(NonNegativeInt, -40)
    run(statements("self.value = 0"))
    with pytest.raises(TypeError, match=BROKEN):
        run(statements("self.value = -40"))


@dataclass
class Order:
    invoice: PositiveInt = 0
    price: Annotated[float, Field(gt=0)] = 0
    weight: pydantic.FiniteFloat = math.nan
    lines: Short = field(default_factory=list)
    seats: list[PositiveInt] = field(default_factory=lambda: [0])


def test_default_of_a_record_need_not_meet_its_bounds():
    holder, run = holding(list[Order], [])
    run(statements("self.value += [Order(), Order(invoice=5)]"))
    run(statements("self.value[1].invoice = 0"))
    assert [order.invoice for order in holder.value] == [0, 0]


def test_default_is_no_excuse_for_another_value():
    _, run = holding(list[Order], [Order()])
    with pytest.raises(TypeError, match=f"Order.invoice {BROKEN}"):
        run(statements("self.value = [replace(self.value[0]), Order(invoice=-1)]"))


def test_default_can_grow_towards_its_bounds():
    holder, run = holding(defaultdict[str, Annotated[list[int], Field(min_length=3)]], defaultdict(list))
    run(statements("self.value['a']"))
    run(statements("self.value['a'].append(1)"))
    assert holder.value == {"a": [1]}


def test_field_of_the_state_can_return_to_its_default():
    class Desk(Replicated):
        serving: PositiveInt = 0

        @command
        def serve(self, ticket: int) -> None:
            self.serving = ticket

    desk = Desk()
    desk.serve(5)
    desk.serve(0)
    assert desk.serving == 0


class Bank(Replicated):
    accounts: dict[str, Account] = {"ann": Account(10)}

    @command
    def take(self, amount: int) -> None:
        self.accounts["ann"].balance -= amount

    @command
    def take_and_return(self, amount: int) -> None:
        self.take(amount)
        self.take(-amount)

    @command
    def take_and_fail(self, amount: int) -> None:
        self.take(amount)
        raise CommandError("no")

    @command
    def try_to_take(self, amount: int) -> None:
        with suppress(CommandError):
            self.take_and_fail(amount)
        self.take(1)

    @query
    def balance(self) -> int:
        return self.accounts["ann"].balance


def test_inner_command_may_leave_the_bounds():
    bank = Bank()
    bank.take_and_return(50)
    assert bank.balance() == 10


def test_undone_write_does_not_count():
    bank = Bank()
    bank.try_to_take(50)
    assert bank.balance() == 9


def test_command_in_init_is_not_checked():
    """A log of an earlier release begins with that state."""

    class Overdrawn(Bank):
        def __init__(self):
            self.take(50)

    assert Overdrawn().balance() == -40


def test_own_restore_is_not_checked():
    class Loader(Bank):
        def restore(self, data):
            self.accounts = {"ann": Account(-40)}

    loader = Loader()
    loader.restore(memoryview(b""))
    assert loader.balance() == -40


def test_command_of_an_earlier_cluster_version_is_not_checked():
    bank = Bank()
    ClockDriver(bank).set_cluster_version(STORED_BOUNDS_VERSION - 1, None)
    bank.apply(Bank.take.encode(50))
    assert bank.accounts["ann"].balance == -40


def test_class_without_transactions_only_warns(fresh_log):
    """Its command could not be undone."""
    holder, run = holding(Account, Account(1), TypedStateMachine, transactional=False)
    run(statements("self.value.balance = -40"))
    assert (holder.value.balance, fresh_log.messages) == (-40, [f"Account.balance {IGNORED}"])


def test_checked_bounds_cause_no_warning(fresh_log):
    holding(tuple[Account, Short, Validated], (Account(1), [1], Validated()))
    assert not fresh_log.messages


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Annotated[int, Field(le=5), AfterValidator(lambda euros: euros * 100)], 500),
        (Annotated[str, pydantic.StringConstraints(pattern="^[A-Z]$", to_lower=True)], "a"),
        (Annotated[str, Field(pattern="(?=a)")], "a"),
    ],
)
def test_bound_that_a_valid_value_need_not_meet_only_warns(hint, value, fresh_log):
    holder, run = holding(list[hint], [])
    run(lambda self: self.value.append(value))
    assert (holder.value, fresh_log.messages) == ([value], [f"Holder.value {IGNORED}"])


def test_class_without_bounds_runs_no_code_for_them():
    holder, _ = holding(list[Annotated[int, msgspec.Meta(ge=0), Field(ge=0)]], [])
    assert type(holder._tracker) is TrackedState


@pytest.mark.parametrize(
    "text",
    [
        "self.value[0][0].balance -= 1",
        "self.value[0][0].payments[0] -= 1; self.value[0][0].payments.append(1)",
        "self.value[0][0] = replace(self.value[0][0], balance=-41)",
        "self.value[1] = self.value.pop(0)",
    ],
)
def test_cost_follows_what_the_command_has_changed(text):
    def calls(size):
        customers = [Customer(-40, [-1] * size), *(Customer(1) for _ in range(size))]
        _, run = holding(dict[int, list[Customer]], {0: customers, 2: [Customer(-40)]})
        run(statements("self.value[2][0].balance -= 1"))  # the first such value fills caches
        events, function = [], statements(text)
        sys.setprofile(lambda frame, event, _: events.append(frame.f_globals.get("__name__", "")))
        try:
            run(function)
        finally:
            sys.setprofile(None)
        return sum(module.startswith("octopii") for module in events)

    calls(3)
    assert calls(300) == calls(3)


def test_all_members_undo_the_command(octopii_cluster):
    cluster = octopii_cluster(Bank)
    with pytest.raises(ApplyFailed, match=f"Account.balance {BROKEN}"):
        cluster.client.call(Bank.take, 50)
    assert cluster.client.call(Bank.balance) == 10


class Stock(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sales (count INTEGER)",)
    left: NonNegativeInt = 10

    @command
    def sell(self, count: int) -> None:
        self.db.execute("INSERT INTO sales VALUES (?)", (count,))
        self.left -= count


def test_rows_of_the_failed_command_are_rolled_back():
    stock = Stock()
    stock.sell(4)
    with pytest.raises(TypeError, match=BROKEN):
        stock.sell(7)
    assert (stock.left, stock.db.execute("SELECT count FROM sales").fetchall()) == (6, [(4,)])


def test_bounds_of_annotated_types_need_pydantic(monkeypatch):
    """Otherwise the packages of a host would decide whether a command fails."""

    class Stock(Replicated):
        count: Annotated[int, annotated_types.Ge(0)] = 0

    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(TypeError, match=r"Stock\.count has bounds .*: install pydantic 2, or use msgspec\.Meta"):
        Stock()
    monkeypatch.undo()
    assert Stock().count == 0


def test_bounds_need_a_pydantic_that_can_check_them(monkeypatch):
    """Release 1 of pydantic has no `TypeAdapter`."""

    class Stock(Replicated):
        count: Annotated[int, annotated_types.Ge(0)] = 0

    monkeypatch.setitem(sys.modules, "pydantic", SimpleNamespace(Field=Field))
    with pytest.raises(TypeError, match=r"Stock\.count has bounds .*: install pydantic 2"):
        Stock()


@pytest.mark.parametrize(
    "text",
    [
        "self.log.append('x')",
        "self.notes[1] = ['x']",
        "self.count += 1",
        "self.counts['a'] = 1",
        "self.accounts[1].balance += 1",
        "self.accounts[1].name = 'x'",
        "self.accounts[2] = Account(5)",
        "del self.accounts[1]",
        "self.customers[1].balance += 1",
    ],
)
def test_command_that_plainly_breaks_no_bound_keeps_the_quick_commit(text, monkeypatch):
    class Bank(Replicated):
        log: list[str]
        notes: dict[int, list[str]]
        count: NonNegativeInt = 0
        counts: dict[str, NonNegativeInt]
        accounts: dict[int, Account] = {1: Account(1)}
        customers: dict[int, Customer] = {1: Customer(1)}

        @command
        def change(self) -> None:
            statements(text)(self)

    bank, full_commits = Bank(), []
    monkeypatch.setattr(TrackedState, "commit_after", lambda *args: full_commits.append(args))
    bank.change()
    assert not full_commits


@dataclass
class Price:
    amount: pydantic.PositiveFloat


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (Price, "self.value[1] = Price(-1)"),
        (Account, "self.value[1] = account = Account(1); account.balance = -1"),
    ],
    ids=["converted", "changed later"],
)
def test_new_record_is_checked_as_it_is_committed(hint, text):
    _, run = holding(dict[int, hint], {})
    with pytest.raises(TypeError, match=BROKEN):
        run(statements(text))
