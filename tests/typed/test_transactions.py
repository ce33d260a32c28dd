"""What `transactional=True` undoes and refuses, and what a class without it is warned of."""

import contextlib
import copy
import dataclasses
import decimal
import functools
import gc
import itertools
import sys
import threading
import uuid
from collections import defaultdict
from heapq import heappop
from typing import Annotated, Generic, TypeVar

import msgspec
import pytest

from octopii.errors import CommandError
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.typed import TypedStateMachine, command, query
from octopii.typed.tracking import pending
from octopii.typed.tracking.conversion import MAX_DEPTH
from octopii.typed.tracking.nodes import RECORDS, StateIsReadOnly
from octopii.typed.tracking.pending import MAX_SAVED_OBJECTS
from octopii.version import CLUSTER_VERSION

T = TypeVar("T")
_FOR_COMMANDS = (contextlib, uuid, heappop)


@dataclasses.dataclass
class Account:
    balance: int
    history: list[int] = dataclasses.field(default_factory=list)
    seats: set[int] = dataclasses.field(default_factory=set)

    @functools.cached_property
    def doubled(self):
        return 2 * self.balance


@dataclasses.dataclass
class Basket:
    prices: list[int]

    def __post_init__(self):
        if len(self.prices) > 2:
            raise ValueError("too full")


@dataclasses.dataclass(frozen=True)
class Tagged:
    tags: frozenset[int]

    def __post_init__(self):
        object.__setattr__(self, "tags", frozenset(self.tags))


@dataclasses.dataclass
class Box(Generic[T]):
    items: list[T]


@dataclasses.dataclass
class Link:
    rest: "Link | None"


class Patch(msgspec.Struct, dict=True):
    count: int | msgspec.UnsetType = msgspec.UNSET
    tags: list[str] | msgspec.UnsetType = msgspec.UNSET


class Plain(TypedStateMachine, transactional=False):
    accounts: dict[str, Account] = {"ann": Account(100, [1, 2]), "bob": Account(0), "eve": Account(0)}
    orders: list[int] = [1, 2, 3]
    short: Annotated[list[int], msgspec.Meta(max_length=1)] = []
    groups: defaultdict[str, list[int]]
    seats: set[int]
    basket: Basket = Basket([1])
    tagged: Tagged = Tagged(frozenset({8, 1}))
    box: Box[int] = Box([])
    chain: Link | None = None
    patch: Patch = Patch()

    @command
    def run(self, code: str) -> str:
        names = {**globals(), "self": self, "ann": self.accounts.get("ann"), "result": ""}
        exec(code, names)
        return names["result"]

    @query
    def ask(self, code: str) -> str:
        return Plain.run.function(self, code)


class Bank(Plain, transactional=True):
    pass


def saved(state_machine):
    return b"".join(SnapshotChunks(state_machine.snapshot()))


def on_node(cls, cluster_version=CLUSTER_VERSION):
    """Return a state machine that follows a log, a function that runs a command on it, and its warnings."""
    state_machine, warnings = cls(), []
    driver = ClockDriver(state_machine, on_warning=warnings.append)
    driver.set_cluster_version(cluster_version, {})
    return state_machine, lambda code: cls.run.decode(state_machine.apply(cls.run.encode(code))), warnings


FAILING = {
    "raise CommandError('no')": "no",
    "self.accounts['nobody']": "nobody",
    "result = 5": "not its return type",
    "ann.balance = 'much'": r"Account\.balance with 'much'",
    "self.accounts['twin'] = ann": "one Account is stored in two places.*by a key",
    "self.accounts['new'] = dataclasses.replace(ann)": r"one list \(Account\.\w+\) is stored in two places",
    "ann.nickname = 'a'": r"would lose Account\.nickname",
    "del ann.balance": "missing required field",
    "self.basket.prices += [2, 3]": "too full.*__post_init__",
    "self.short += [1, 2]": "may not have 2 items",
    "self.box.items.append('a')": r"Box\.items with 'a'",
    "self.patch.count = 1; self.patch.tags = [1]": r"Patch\.tags",
    "self.groups = {}": "groups cannot hold",
    "self.groups = defaultdict(lambda: [1])": "factory",
    f"for _ in range({MAX_DEPTH} + 2): self.chain = Link(self.chain)": "levels",
}


@pytest.mark.parametrize("code", FAILING)
@pytest.mark.parametrize("is_direct", [True, False])
def test_a_command_that_fails_has_changed_nothing(code, is_direct):
    """Values, heaps and the order of keys are as before, whether the method was called or applied."""
    bank = Bank()
    before, text = saved(bank), f"ann.balance -= 10; del self.accounts['bob']; heappop(self.orders)\n{code}"
    with pytest.raises((CommandError, KeyError, TypeError), match=FAILING[code]):
        bank.run(text) if is_direct else bank.apply(Bank.run.encode(text))
    assert saved(bank) == before


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("ann.balance -= 10; raise CommandError('no')", "earlier changes remain"),
        ("ann.balance -= 10; self.accounts['twin'] = ann", "two places"),
        ("ann.balance -= 10; self.stock['a'] = 1", r"Shop.stock is changed but has no annotation"),
    ],
)
def test_a_class_without_the_keyword_is_warned(code, text):
    """The command has its effect, and the warning names the keyword."""
    shop, run, warnings = on_node(type(Plain)("Shop", (Plain,), {"stock": {}}))
    run("self.orders.append(4)")
    with contextlib.suppress(CommandError):
        run(code)
    assert shop.accounts["ann"].balance == 90
    (warning,) = warnings
    assert text in warning
    assert "class Shop(TypedStateMachine, transactional=True)" in warning


@pytest.mark.parametrize(
    "code", ["self.stock['b'] = []", "type(self).stock['a'].append(2)", "self.main.balance = 1", "type(self).last += 1"]
)
def test_an_attribute_without_an_annotation_is_a_constant(code):
    """Commands read it. A write is refused with the remedy, also in a subclass that has inherited the keyword."""
    shop = type(Bank)("Shop", (Bank,), {"stock": {"a": [1]}, "main": Account(0), "last": 0})()
    with pytest.raises(TypeError, match=r"has no annotation.*`\w+: <type>`"):
        shop.run(code)
    shop.run("self.orders = self.stock['a']")
    assert (shop.orders, shop.stock, shop.main) == ([1], {"a": [1]}, Account(0))


@pytest.mark.parametrize("cls", [Plain, Bank])
@pytest.mark.parametrize(
    "code", ["ann.balance += 5", "ann.history.reverse()", "heappop(self.orders)", "vars(ann).clear()", "self.run('')"]
)
def test_a_query_changes_nothing(cls, code):
    """A unit test finds the mistake as a node does."""
    state_machine = cls()
    for ask in (state_machine.ask, lambda text: state_machine.query(cls.ask.encode(text))):
        with pytest.raises(StateIsReadOnly, match="work on a copy"):
            ask(code)
    assert saved(state_machine) == saved(cls())


def test_reads_that_would_write_leave_no_trace():
    """A missing key of a defaultdict and a cached property give their values in a query."""
    bank = Bank()
    assert bank.ask("result = repr((self.groups['x'], ann.doubled))") == "([], 200)"
    bank.run("ann.balance = 1")
    assert (bank.groups, bank.ask("result = repr(ann.doubled)")) == ({}, "2")


@pytest.mark.parametrize(
    "code",
    [
        "self.seats = {8, 1}; found = self.seats",
        "own = self.seats = {8}; own.add(1); found = self.seats",
        "self.accounts['n'] = Account(0, [], {8, 1}); found = self.accounts['n'].seats; msgspec.json.encode(found)",
        "own = {8}; self.accounts['n'] = Account(0, [], own); own.add(1); found = self.accounts['n'].seats",
        "found = self.tagged.tags",
        "own = ann.seats = {8}; self.seats = {1}; own |= self.seats; found = ann.seats",
    ],
)
def test_a_set_is_sorted_as_soon_as_it_is_stored(code):
    """The command's own variable still refers to it."""
    assert Bank().run(f"{code}; result = repr(list(found))") == "[1, 8]" != repr(list({8, 1}))


def test_a_set_that_was_just_stored_has_a_real_copy():
    """What demands a built-in set refuses the set itself, and gives no wrong result."""
    with pytest.raises(TypeError):
        Bank().run("self.seats = {1, 2}; set.intersection(self.seats, {2})")
    assert Bank().run("self.seats = {1, 2}; result = repr(set.intersection(self.seats.copy(), {2}))") == "{2}"


def test_a_loop_may_change_its_set():
    """It goes on with the items that the set had."""
    bank = Bank()
    bank.run("self.seats.update(range(200))")
    bank.run("for seat in self.seats: self.seats.remove(seat); self.seats.add(seat + 1000)")
    assert bank.seats == set(range(1000, 1200))


def test_a_caught_failure_in_a_huge_command_undoes_all_of_it():
    """Too many objects would have to be saved to undo only the nested command."""
    code = "for n in range(%d): self.groups[str(n)] = []\nwith contextlib.suppress(KeyError): self.run('{}[0]')"
    bank = Bank()
    with pytest.raises(RuntimeError, match="send smaller batches"):
        bank.run(code % (MAX_SAVED_OBJECTS + 1))
    assert not bank.groups
    bank.run(code % MAX_SAVED_OBJECTS)
    assert len(bank.groups) == MAX_SAVED_OBJECTS


def test_the_decimal_context_is_not_that_of_the_caller():
    """Neither the thread nor an earlier command changes it."""
    bank, third = Bank(), "result = str(decimal.Decimal(1) / 3)"
    with decimal.localcontext(prec=3):
        assert bank.run(f"decimal.getcontext().prec = 2; {third}") == "0.33"
        assert bank.run(third) == bank.ask(third) == "0." + "3" * 28
        assert decimal.getcontext().prec == 3


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("ann.history.append(uuid.uuid4().int >> 70)",) * 2,
        ("self.accounts['bob'].balance += 1", "self.accounts['eve'].balance += 1"),
        ("self.orders.reverse()", ""),
        ("ann.seats.add(1)", "ann.seats.add(2)"),
    ],
)
def test_different_writes_have_different_hashes(one, other):
    """The value, its key and the order of a list count."""
    hashes = []
    for code in (one, other):
        bank = Bank()
        bank.clock.octopii_environment.effects.sums = {}
        bank.run(code)
        hashes.append(
            {key: value % 2**64 for key, value in bank.clock.octopii_environment.effects.sums.items() if value % 2**64}
        )
    assert hashes[0] != hashes[1]


def test_entries_of_cluster_version_1_replay_as_they_ran():
    """A set of integers in a dataclass had its built-in order. The state carries over to version 2."""
    plain, run, _ = on_node(Plain, cluster_version=1)
    run("ann.seats = {8, 1}; self.groups['a'].append(1)")
    assert run("result = repr(list(ann.seats))") == "[8, 1]"
    ClockDriver(plain).set_cluster_version(2, {})
    assert run("self.basket.prices.append(2); result = repr(list(ann.seats))") == "[1, 8]"
    assert (plain.groups, plain.basket) == ({"a": [1]}, Basket([1, 2]))


@pytest.mark.parametrize("cluster_version", [1, CLUSTER_VERSION])
def test_heapq_does_not_reach_into_a_snapshot(cluster_version):
    """An item that it pops is changed after the snapshot was taken."""
    cls = type(Plain)("Book", (Plain,), {"__annotations__": {"asks": list[Account]}, "asks": [Account(5)]})
    book, run, _ = on_node(cls, cluster_version)
    run("")
    before, view = saved(book), book.snapshot()
    run("heappop(self.asks).balance -= 1")
    assert b"".join(SnapshotChunks(view)) == before


def test_a_snapshot_of_the_user_may_copy_shallowly():
    """Later commands do not change the items that it shares."""

    class Own(Plain):
        def snapshot(self):
            accounts = dict(self.accounts)
            return lambda: b"%d" % accounts["ann"].balance

    own = Own()
    view = own.snapshot()
    own.run("ann.balance = 0")
    assert b"".join(SnapshotChunks(view)) == b"100"


@pytest.mark.slow
def test_a_snapshot_is_written_on_another_thread_while_commands_run():
    """It is the state of its moment."""
    bank, found, interval = Bank(), [], sys.getswitchinterval()
    bank.run("self.accounts = {str(n): Account(n, [n], {n}) for n in range(3000)}")
    expected, view = saved(bank), bank.snapshot()
    writer = threading.Thread(target=lambda: found.append(b"".join(SnapshotChunks(view))))
    sys.setswitchinterval(1e-5)
    try:
        writer.start()
        for n in range(2999, 0, -7):
            bank.run(f"it = self.accounts['{n}']; it.history.append(1); it.seats.pop(); it.balance = 0")
        writer.join()
    finally:
        sys.setswitchinterval(interval)
    assert found == [expected]


def test_copies_and_removed_values_are_independent():
    """They are ordinary objects, and a state machine that is dropped leaves nothing behind."""
    bank = Bank()
    twin, ann, bob = copy.deepcopy(bank), bank.accounts["ann"], bank.accounts["bob"]
    bank.run("del self.accounts['ann']")
    ann.history.append("anything")
    twin.run("ann.history.pop()")
    assert dataclasses.asdict(twin.accounts["ann"]) == {"balance": 100, "history": [1], "seats": set()}
    assert (id(ann) in RECORDS, id(bob) in RECORDS) == (False, True)
    del bank
    gc.collect()
    assert id(bob) not in RECORDS


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"ids": itertools.count()}, "ids changes when it is used.*annotated int"),
        ({"orders": dataclasses.field(default_factory=list)}, "write the default itself"),
    ],
)
def test_habits_from_other_classes_are_refused_with_a_remedy(body, text):
    """The first instance raises the error."""
    with pytest.raises(TypeError, match=text):
        type(Bank)("Shop", (Bank,), body)()


def test_a_record_is_checked_at_the_end_without_the_keyword():
    """Its lists may hold a value of another type in between."""
    plain = Plain()
    plain.run("ann.history[1] *= 1.6; ann.history[1] = round(ann.history[1])")
    with pytest.raises(TypeError, match="Expected `int`"):
        plain.run("ann.history.append(7); ann.history.append(0.5)")
    plain.run("ann.history.append(4)")
    assert plain.accounts["ann"].history == [1, 3, 4]


def test_a_query_may_cache_in_an_undeclared_attribute():
    """The attribute is gone when the query ends."""
    plain = Plain()
    assert plain.ask("ann.label = 'Ann'; result = ann.label") == "Ann"
    assert not hasattr(plain.accounts["ann"], "label")


def test_a_loop_of_nested_commands_saves_each_new_object_once(monkeypatch):
    """Objects that have not changed since the last nested command are not copied again."""
    bank, visits, slots = Bank(), [], pending.slots
    monkeypatch.setattr(pending, "slots", lambda value: visits.append(value) or slots(value))
    bank.run("for n in range(100):\n with contextlib.suppress(KeyError): self.run(f'self.groups[str({n})] = []')")
    assert len(visits) <= 100


def test_a_union_within_a_union_is_undone():
    class Shelf(TypedStateMachine, transactional=True):
        items: Annotated[list[int] | dict[str, int], "either"] | None = [1]

        @command
        def add_and_fail(self) -> None:
            self.items.append(2)
            raise CommandError("full")

    shelf = Shelf()
    with pytest.raises(CommandError, match="full"):
        shelf.add_and_fail()
    assert shelf.items == [1]
