"""A value arrives and stays as it was, or the call fails. Earlier entries replay as they ran."""

import contextlib
import dataclasses
import enum
import functools
import itertools
import math
import threading
from collections import deque
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Generic, NamedTuple, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest

from octopii import ApplyFailed, CommandError, TypedStateMachine, command, query, task
from octopii.machines.composite import CompositeStateMachine
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.testing.scratch import TemporaryDirectories
from octopii.version import CLUSTER_VERSION
from tests.support.tracing import calls_of
from tests.typed.record_classes import Colour, Part, Size

T = TypeVar("T")
COUNTER = itertools.count()
EAST = datetime(2027, 4, 1, 0, 30, tzinfo=timezone(timedelta(hours=2)))


@dataclasses.dataclass
class Ticket:
    number: int
    rides: int = dataclasses.field(init=False, compare=False)

    def __post_init__(self):
        self.rides = 10


@dataclasses.dataclass
class Meter:
    name: str

    def __post_init__(self):
        self.reading, self.notes, self.owners, self._created = 0, [], [self], next(COUNTER)


@dataclasses.dataclass
class Price:
    amount: Decimal

    def __post_init__(self):
        self.amount = self.amount.quantize(Decimal("0.01"))


@dataclasses.dataclass
class Doubled:
    count: int

    @property
    def count(self):
        return self._count

    @count.setter
    def count(self, value):
        self._count = 2 * value


@dataclasses.dataclass(frozen=True, eq=False)
class Checked:
    ratio: float = 0.0
    at: datetime | None = None
    ids: frozenset[UUID] = frozenset()
    name: str = ""
    prices: dict[Decimal, Part] | None = None

    def __post_init__(self):
        assert not self.ratio < 0


@dataclasses.dataclass(frozen=True)
class SparePart(Part):
    def __eq__(self, other):
        return self.name == other.name

    __hash__ = Part.__hash__


class Point(NamedTuple):
    x: float
    y: float


class Span(NamedTuple):
    x: float
    y: float


class Options(TypedDict, total=False):
    colour: Colour


class Event(msgspec.Struct, tag=True, rename="camel"):
    seat_count: int = 0


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


def changed(record, **fields):
    vars(record).update(fields)
    return record


def machine(hint, action=None, *, transactional=True, version=CLUSTER_VERSION):
    """Return a state machine that follows a log, and its warnings."""

    class Refused(CommandError):
        def __init__(self, value: hint, note=None):
            super().__init__("refused")

    class Box(TypedStateMachine, transactional=transactional):
        errors = (Refused,)
        count: int = 0

        @command
        def take(self, value: hint) -> None:
            self.count += 1

        @command
        def give(self) -> hint:
            self.count += 1
            return action(self)

        @query
        def show(self) -> hint:
            return action(self)

    made, warnings = Box(), []
    if version is not None:
        ClockDriver(made, on_warning=warnings.append).set_cluster_version(version, None)
    return made, warnings


def run(made, method, *args):
    method = getattr(type(made), method)
    return method.decode((made.query if method.is_query else made.apply)(method.encode(*args)))


CHANGED = [
    (Ticket, changed(Ticket(1), rides=3), r"Ticket\.rides would be changed by Ticket\.__post_init__.*property"),
    (Meter, changed(Meter("a"), reading=3), r"Meter\.reading would be changed"),
    (Meter, changed(Meter("a"), notes=[Part("a")]), r"Meter\.notes would be changed"),
    (Doubled, Doubled(1), r"Doubled\.count would be changed by Doubled\.count\.setter"),
    (Part, SparePart("a"), "an instance of SparePart would become one of Part; use Part itself"),
    (set[Part], {Part("a"), SparePart("b")}, "an instance of SparePart would become one of Part"),
    (dict[Part, int], {SparePart("a"): 1}, "an instance of SparePart would become one of Part"),
    (deque[Point], deque([Span(1, 2)]), "an instance of Span would become one of Point"),
    (Colour, Size.LARGE, "a member of Size would become one of Colour"),
    (Options, {"colour": Size.LARGE}, "a member of Size would become one of Colour"),
    (Page[Colour], Page[Colour].model_construct(items=[Size.LARGE]), r"in Page\[Colour\]\.items, a member of Size"),
    (Options, {"color": 1}, "has no field 'color'"),
    (Part, {"name": "a", "usd": 1}, "Part has no field 'usd'"),
    (Event, {"type": "Event", "seat_count": 1}, "Event has no field 'seat_count'"),
]


@pytest.mark.parametrize(("hint", "value", "text"), CHANGED)
def test_a_transactional_class_refuses_a_value_that_would_change(hint, value, text):
    """The error names the parameter and the field, and the call has no effect: on a node and in a unit test."""
    for version, send in (CLUSTER_VERSION, run), (None, lambda made, name, *args: getattr(made, name)(*args)):
        made, _ = machine(hint, lambda _: value, version=version)
        with pytest.raises(TypeError, match=rf"Box\.take\(\): value: .*{text}"):
            send(made, "take", value)
        for name in "give", "show":
            with pytest.raises(TypeError, match=rf"the result of Box\.{name}\(\): .*{text}"):
                send(made, name)
        assert made.count == 0


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Ticket, Ticket(1)),
        (Meter, Meter("a")),
        (Checked, Checked(1, EAST, [str(UUID(int=1)), UUID(int=1)], Colour.RED.name)),
        (Checked, Checked(math.nan, prices={10.1: Part("a"), 9.1: Part("b")})),
        (frozenset[Checked], [Checked(2), Checked(1.5), Checked(1.5, name="a")]),
        (list[Part], (Part("a"), {"name": "b"})),
        (Price, {"amount": "1.5"}),
        (Event, {"type": "Event", "seatCount": 1}),
        (set[Point], {(1, 2), Point(3, 4)}),
        (tuple[tuple[int, int], int, Colour], (Point(1, 2), Size.LARGE, 2)),
        (Colour, enum.Enum("Colour", "RED GREEN").RED),
        (Page[int], Page[int](items=[1])),
        (Page, Page[int](items=[1])),
    ],
)
def test_a_conversion_to_the_declared_type_is_no_change(hint, value):
    """Neither is what `__post_init__` sets to the same value, nor a class whose module was loaded twice."""
    made, warnings = machine(hint, lambda _: value)
    run(made, "take", value)
    run(made, "give")
    assert (made.count, warnings) == (2, [])


def test_other_classes_send_such_an_argument_and_warn_once(caplog):
    """Their programs keep working."""
    made, _ = machine(Colour, transactional=False)
    for _ in range(2):
        run(made, "take", Size.LARGE)
    assert caplog.text.count("Box.take(): value: a member of Size would become one of Colour") == 1


@pytest.mark.parametrize(("transactional", "version"), [(False, CLUSTER_VERSION), (True, 2)])
def test_other_classes_and_earlier_entries_keep_their_results_and_warn(transactional, version):
    """Release 1.1 has returned the same."""
    made, warnings = machine(Colour, lambda _: Size.LARGE, transactional=transactional, version=version)
    assert run(made, "give") is run(made, "show") is Colour.GREEN
    assert ["a member of Size" in text for text in warnings] == [True, True]


@pytest.mark.parametrize(
    ("version", "arguments", "is_refused"),
    [
        (CLUSTER_VERSION, [Size.LARGE], True),
        (3, [Size.LARGE], True),
        (None, [Size.LARGE], True),
        (2, [Size.LARGE], False),
        (CLUSTER_VERSION, [1, Decimal(1)], False),
    ],
)
def test_a_declared_error_is_checked_like_a_result(version, arguments, is_refused):
    """A parameter without an annotation only causes a warning, because many callers just catch the class."""

    def fail(own):
        raise own.errors[0](*arguments)

    made, warnings = machine(Colour, fail, version=version)
    with pytest.raises(TypeError if is_refused else CommandError, match=r"Refused\(\): value" if is_refused else None):
        made.give() if version is None else run(made, "give")
    assert len(warnings) == (not is_refused)


def test_a_long_list_is_compared_with_no_more_calls_than_a_short_one():
    """All values of one field are compared together."""

    def count_calls(size):
        made = machine(list[Point], lambda _: [Point(1.0, 2.0)] * size)[0]
        run(made, "show")
        return calls_of(run, made, "show")

    assert count_calls(100) <= count_calls(1)


# --- the state --------------------------------------------------------------------------------------------------


@task
def punch(ticket: Ticket) -> None:
    """Is never run."""


class Depot(TypedStateMachine, transactional=True):
    ticket: Ticket = Ticket(1)
    price: Price = Price(Decimal(1))
    parts: list[Part]
    colour: Colour = Colour.RED
    days: list[date]

    @functools.cached_property
    def day_count(self):
        return len(self.days)

    @command
    def run(self, code: str) -> None:
        exec(code, {**globals(), "self": self, "suppress": contextlib.suppress})

    @command
    def book(self, at: datetime, *, seats: set[int] = frozenset(), fee: float = 0) -> str:
        self.days.append(at.date())
        return f"{at.date()} {list(seats)} {fee}"

    @query
    def hour(self, at: datetime) -> int:
        return at.hour

    @query
    def hour_in_the_east(self) -> int:
        return self.hour(EAST)


def depot(version, cls=Depot):
    made, warnings = cls(), []
    ClockDriver(made, on_warning=warnings.append).set_cluster_version(version, None)
    return made, warnings


def saved(made):
    return b"".join(SnapshotChunks(made.snapshot()))


WRITES = {
    "self.ticket.rides -= 1": r"Depot\.ticket: Ticket\.rides would be changed by Ticket\.__post_init__",
    "self.parts.append(SparePart('a'))": r"Depot\.parts: an instance of SparePart would become one of Part",
    "self.colour = Size.LARGE": r"Depot\.colour: a member of Size would become one of Colour",
    "punch.enqueue(changed(Ticket(1), rides=3))": r"Ticket\.rides would be changed",
}


@pytest.mark.parametrize("code", WRITES)
def test_a_write_that_would_not_stay_fails_from_version_3(code):
    """`==` sees no difference in these cases. Under version 2, the command succeeds with a warning."""
    made, _ = depot(3)
    before = saved(made)
    with pytest.raises(TypeError, match=WRITES[code]):
        run(made, "run", code)
    assert saved(made) == before
    made, warnings = depot(2)
    run(made, "run", code)
    assert warnings
    assert made.ticket.rides == 10


@pytest.mark.slow
def test_a_node_refuses_such_a_write_and_such_a_job(octopii_cluster):
    """Its commands run with another outbox than those of a unit test."""
    client = octopii_cluster(Depot, nodes=1).client
    for code, text in WRITES.items():
        with pytest.raises(ApplyFailed, match=text):
            client.call(Depot.run, code)


@pytest.mark.parametrize(("version", "amount"), [(2, "1.5"), (3, "1.50"), (CLUSTER_VERSION, "1.50")])
def test_an_equal_value_from_post_init_is_stored_as_a_restore_would(version, amount):
    """Otherwise a restored replica has other digits than a live one."""
    made, _ = depot(version)
    run(made, "run", "self.price.amount = Decimal('1.5')")
    assert str(made.price.amount) == amount


def test_an_undeclared_record_is_compared_field_by_field():
    """`__post_init__` would put the first one back."""

    @dataclasses.dataclass
    class Gauge:
        name: str

        def __post_init__(self):
            self.first = Part("a")

    made = type(Depot)("Plant", (Depot,), {"__annotations__": {"gauge": Gauge}, "gauge": Gauge("a")})()
    with pytest.raises(TypeError, match=r"would lose Gauge\.first"):
        made.run("self.gauge.first = Part('a', 3)")


def test_an_initial_state_is_that_of_release_1_1(caplog):
    """Earlier entries begin with it. So `__init__` is only warned, and its calls get their arguments as they are."""

    class Seeded(Depot):
        def __init__(self):
            self.colour = Size.LARGE
            self.book(EAST)

    made = Seeded()
    assert (made.colour.name, made.days) == ("GREEN", [date(2027, 4, 1)])
    assert "Seeded.colour: a member of Size" in caplog.text


# --- direct calls and caches ------------------------------------------------------------------------------------


def test_a_direct_call_gets_its_arguments_as_a_node_does():
    """Times are in UTC, sets are sorted, and defaults have their declared types."""
    on_node = Depot.book.decode(Depot().apply(Depot.book.encode(EAST, seats={8, 1})))
    assert Depot().book(EAST, seats={8, 1}) == on_node == "2027-03-31 [1, 8] 0.0"
    assert Depot().hour(EAST) == EAST.astimezone(UTC).hour
    with pytest.raises(TypeError, match=r"Depot\.hour\(\)"):
        Depot().hour(5)


def test_other_calls_get_their_arguments_as_they_are():
    """These are the calls of one method by another, and those of a class that is not transactional."""
    made = Depot()
    made.run("self.book(EAST)")
    assert (made.days, made.hour_in_the_east()) == ([date(2027, 4, 1)], 0)
    assert type(Depot)("Plain", (Depot,), {}, transactional=False)().hour(EAST) == 0


FAILS = "self.book(EAST); self.day_count; "


@pytest.mark.parametrize(("version", "count"), [(2, 1), (3, 0), (CLUSTER_VERSION, 0)])
@pytest.mark.parametrize(
    "code",
    [FAILS + "{}[0]", FAILS + "self.ticket.number = ''", f"with suppress(KeyError): self.run({FAILS + '{}[0]'!r})"],
)
def test_a_failure_clears_the_cached_properties_of_the_class(code, version, count):
    """The command may raise, store an invalid value, or be a nested one."""
    made, _ = depot(version)
    with contextlib.suppress(KeyError, TypeError):
        run(made, "run", code)
    assert (made.days, made.day_count) == ([], count)


def test_a_restore_clears_them_too():
    """A follower that gets a snapshot has the values of a new process."""
    made, other = Depot(), Depot()
    other.book(EAST)
    assert made.day_count == 0
    made.restore(memoryview(saved(other)))
    assert made.day_count == 1


def test_a_class_with_its_own_snapshots_keeps_them():
    """They may hold its state."""
    made = type(Depot)("Own", (Depot,), {"snapshot": lambda _: b""})()
    with pytest.raises(KeyError):
        made.run(FAILS + "{}[0]")
    assert made.day_count == 1


# --- derived fields, other attributes and initial states --------------------------------------------------------


@dataclasses.dataclass
class User:
    name: str
    xs: list[int] = dataclasses.field(default_factory=list)
    by: dict[str, int] = dataclasses.field(default_factory=dict)
    key: str = dataclasses.field(init=False, compare=False)
    total: int = dataclasses.field(init=False, compare=False)
    letters: list[str] = dataclasses.field(init=False, compare=False)
    credit: int = dataclasses.field(default=0, compare=False)

    def __post_init__(self):
        self.key, self.total, self.letters = self.name.lower(), sum([*self.xs, *self.by.values()]), list(self.name)
        if self.name == "closed" or len(self.xs) > 2:
            self.credit = 0


@dataclasses.dataclass
class Team:
    users: list[User]
    size: int = dataclasses.field(init=False, compare=False)

    def __post_init__(self):
        self.size = len(self.users)


class Club(Depot):
    user: User = User("A", [1], {"a": 0})
    team: Team = Team([User("A")])


@pytest.mark.parametrize(
    ("code", "check"),
    [
        ("self.user.name = 'Bob'", "(self.user.key, self.user.letters) == ('bob', ['B', 'o', 'b'])"),
        ("self.user.xs.insert(0, 4); self.user.by['a'] += 2", "self.user.total == 7"),
        ("self.user.xs = [2]; self.user.credit = 5", "(self.user.total, self.user.credit) == (2, 5)"),
        ("self.team.users[0].name = 'B'; self.team.users.insert(0, User('C'))", "self.team.users[1].key == 'b'"),
    ],
)
def test_a_derived_field_follows_its_source(code, check):
    """No command has written it, so nothing is lost."""
    made, warnings = depot(CLUSTER_VERSION, Club)
    run(made, "run", code)
    run(made, "run", f"assert {check}")
    assert not warnings


@pytest.mark.parametrize(
    "code",
    [
        "self.user.name = 'B'; self.user.key = 'own'",
        "self.user.name = 'B'; self.user.letters.append('x')",
        "self.user.name = 'closed'",
        "self.user.xs.extend([1, 2])",
        "self.team.users[0].key = 'own'; self.team.users.append(User('C'))",
    ],
)
def test_post_init_replaces_no_value_that_a_command_wrote(code):
    """That may be this command, or an earlier one."""
    made, _ = depot(CLUSTER_VERSION, Club)
    run(made, "run", "self.user.credit = 40")
    before = saved(made)
    with pytest.raises(TypeError, match=r"would be changed by User\.__post_init__"):
        run(made, "run", code)
    assert saved(made) == before


@dataclasses.dataclass
class Money:
    cents: int = 0


@dataclasses.dataclass
class Basket:
    name: str = ""

    def __post_init__(self):
        self._total, self._count, self._items, self.tip = 0, 0, [], Money()
        self._lock, self._cache, self._length, self._is_stale = threading.Lock(), {}, None, True

    total = property(lambda self: self._total)
    items = property(lambda self: self._items)


@pytest.mark.parametrize("fields", [{"_total": 70}, {"_count": 1}, {"_items": [1]}, {"tip": Money(70)}])
def test_private_attributes_and_records_count_but_caches_do_not(fields):
    """They are no fields, so they are not sent."""
    made, _ = machine(Basket)
    run(made, "take", changed(Basket(), _cache={"a": 1}, _length=0, _is_stale=False))
    with pytest.raises(TypeError, match=r"would be changed by Basket\.__post_init__"):
        run(made, "take", changed(Basket(), **fields))


@dataclasses.dataclass
class Stamped:
    now = 0

    def __post_init__(self):
        self._loaded = self.now


@task
def archive(stamped: Stamped) -> None:
    """Do nothing."""


def test_private_attributes_never_fail_a_command(monkeypatch):
    """They depend on when a member has loaded the record, so the members would differ."""

    class Shelf(TypedStateMachine, transactional=True):
        items: list[Stamped]

        @command
        def add(self) -> None:
            self.items.append(Stamped())

        @command
        def take(self) -> Stamped:
            archive.enqueue(self.items[-1])
            return self.items.pop()

    shelf = Shelf()
    shelf.apply(Shelf.add.encode())
    monkeypatch.setattr(Stamped, "now", 1)
    shelf.apply(Shelf.take.encode())
    assert not shelf.items


@pytest.mark.parametrize("bases", [(Money,), ()])
def test_a_class_of_the_same_name_with_more_fields_is_another_one(bases):
    """Its further fields would be lost."""
    other = dataclasses.make_dataclass("Money", [("cents", int, 0), ("discount", int, 0)], bases=bases)
    with pytest.raises(TypeError, match="would become one of Money"):
        run(machine(Money)[0], "take", other(1, 50))


def test_a_factory_gives_the_initial_state_of_release_1_1(octopii_cluster):
    """Its direct calls are not converted, also if a wrapper calls it."""
    made = []

    def make():
        made.append(Depot())
        made[-1].book(EAST)
        return made[-1]

    octopii_cluster(make, nodes=1)
    TemporaryDirectories().provide(make)()
    CompositeStateMachine({"depot": make})
    assert [each.days for each in made] == [[date(2027, 4, 1)]] * 3


@pytest.mark.parametrize(("at", "count"), [(EAST, 1), (EAST.astimezone(UTC), 0)])
def test_a_replica_warns_of_an_instance_that_got_converted_arguments(at, count):
    """Under release 1.1, the same calls gave another initial state."""
    made = Depot()
    made.book(at, seats={1}, fee=0.0)
    warnings = depot(CLUSTER_VERSION, lambda: made)[1]
    assert ["Depot.book() got a converted value for at" in text for text in warnings] == [True] * count


def test_a_reset_of_the_initial_state_is_logged_once(caplog):
    """The value is checked when it is stored, and again at the end."""

    class Seeded(Depot):
        def __init__(self):
            self.ticket = changed(Ticket(1), rides=3)

    assert Seeded().ticket.rides == 10
    assert caplog.text.count("Ticket.rides would be changed") == 1


def test_a_direct_call_refuses_what_a_node_does():
    """A large integer does not fit, and a result needs an annotation in any class."""

    class Loose(TypedStateMachine, transactional=False):
        @command
        def give(self):
            return 1

    with pytest.raises(TypeError, match="64 bits"):
        machine(int, version=None)[0].take(1 << 70)
    with pytest.raises(TypeError, match="no return annotation"):
        Loose().give()


def test_the_error_names_the_field_that_a_long_record_would_lose():
    """Both values are cut off before that field."""

    @dataclasses.dataclass
    class Ticket:
        title: str
        slug: str = ""

        def __post_init__(self):
            self.slug = self.title[-1]

    class Desk(TypedStateMachine, transactional=True):
        ticket: Ticket = Ticket("a")

        @command
        def rename(self, title: str) -> None:
            self.ticket.title = title

    with pytest.raises(TypeError, match=r"Ticket\.slug"):
        Desk().rename("long " * 100 + "b")
