"""A `Replicated` class refuses the losses of which a class without transactions only warns, and nothing else."""

import enum
import itertools
import os
import secrets
import time as system_time
import uuid
import weakref
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from octopii import CommandError, Replicated, TypedStateMachine, command, migrates, query
from octopii.state_machine import ClockDriver
from octopii.testing import migrate_state
from octopii.typed.classes import describe_classes
from octopii.version import FIRST_INSTANCE_VERSION
from tests.typed.edits import edited, load

BERLIN = ZoneInfo("Europe/Berlin")


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass
class Period:
    start: datetime


@dataclass(frozen=True)
class FrozenPeriod:
    start: datetime


class PeriodModel(BaseModel):
    start: datetime


class Event(BaseModel):
    details: dict[str, Any] = {}


class Extra(BaseModel, extra="allow"):
    pass


class Invoice(BaseModel, use_enum_values=True):
    status: Status = Status.OPEN


class Summer(tzinfo):
    """Like the zones of pytz and dateutil, it has no offset without a date."""

    def utcoffset(self, moment):
        return moment and timedelta(hours=4 < moment.month < 10)


class NeedsDate(tzinfo):
    def utcoffset(self, moment):
        return timedelta(hours=moment.month)


class tzlocal(Summer):  # noqa: N801
    """As dateutil's, on a host with daylight saving time."""


def storing(hint, value, base=Replicated):
    """Let a command store a value, and return what the state has afterwards."""

    class Holder(base, transactional=True):
        values: list[hint]

        @command
        def store(self) -> None:
            self.values.append(value)

    state_machine = Holder()
    state_machine.store()
    return state_machine.values[0]


# --- transactions -----------------------------------------------------------------------------------------------------


def test_failed_command_changes_nothing():
    """No keyword is needed."""

    class Bank(Replicated):
        balance: int = 100

        @command
        def transfer(self) -> None:
            self.balance -= 30
            raise CommandError("no such account")

    bank = Bank()
    with pytest.raises(CommandError):
        bank.transfer()
    assert bank.balance == 100


def test_keyword_cannot_turn_transactions_off():
    """The refusals rely on undoing the command."""
    with pytest.raises(TypeError, match="Bank: the commands of a Replicated class are transactions"):

        class Bank(Replicated, transactional=False):
            pass


def test_base_class_is_no_alias_of_the_class():
    """Callers compare their class with these names."""

    class Bank(Replicated):
        pass

    assert describe_classes(Bank())[0].aliases == []


# --- stored values ----------------------------------------------------------------------------------------------------

PLACES = {
    datetime: lambda moment: moment,
    datetime | None: lambda moment: moment,
    Period: Period,
    FrozenPeriod: FrozenPeriod,
    PeriodModel: lambda moment: PeriodModel(start=moment),
    Event: lambda moment: Event(details={"at": moment}),
    Extra: lambda moment: Extra(at=moment),
    tuple[datetime, ...]: lambda moment: (moment.astimezone(UTC), moment),
    tuple[int, datetime]: lambda moment: (1, moment),
    dict[datetime, int]: lambda moment: {moment: 1},
    set[datetime]: lambda moment: {moment},
}


@pytest.mark.parametrize("hint", PLACES)
def test_zone_is_refused_wherever_it_is_stored(hint):
    """London is at UTC in November."""
    with pytest.raises(TypeError, match=r"would be stored as UTC.*Store value.astimezone\(UTC\)"):
        storing(hint, PLACES[hint](datetime(2027, 11, 20, tzinfo=ZoneInfo("Europe/London"))))


def test_zone_is_refused_in_an_assignment_to_a_stored_record():
    """The record keeps its time."""

    class Calendar(Replicated):
        periods: list[Period]

        @command
        def move(self) -> None:
            self.periods[0].start = self.periods[0].start.astimezone(BERLIN)

    calendar = Calendar()
    calendar.periods.append(Period(datetime(2027, 3, 1, tzinfo=UTC)))
    with pytest.raises(TypeError, match="would be stored as UTC"):
        calendar.move()
    assert calendar.periods[0].start.tzinfo is UTC


@pytest.mark.parametrize("month", [6, 11])
@pytest.mark.parametrize(
    "zone", [*map(ZoneInfo, ["Europe/London", "Africa/Abidjan", "Etc/GMT+5", "GMT"]), Summer(), NeedsDate()]
)
def test_zone_is_refused_at_any_date(zone, month):
    """A program that passes its tests in winter must not fail in summer."""
    with pytest.raises(TypeError, match="would be stored as UTC"):
        storing(datetime, datetime(2027, month, 20, tzinfo=zone))


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("UTC"), ZoneInfo("Etc/UTC"), timezone(timedelta(hours=2)), tzlocal()])
def test_utc_and_fixed_offsets_are_stored_as_utc(zone):
    """`astimezone(UTC)` is the remedy that the message names."""
    stored = storing(datetime, moment := datetime(2027, 6, 20, tzinfo=zone))
    assert (stored, stored.tzinfo) == (moment, UTC)


def test_time_of_day_with_a_zone_is_refused():
    """Its copy would be naive, and equal all the same."""
    with pytest.raises(TypeError, match="a time of day cannot keep its zone"):
        storing(time, time(9, tzinfo=BERLIN))


def test_argument_with_a_zone_arrives_as_utc():
    """The caller converts it, so the command stores no zone."""

    class Calendar(Replicated):
        starts: list[datetime]

        @command
        def add(self, start: datetime) -> None:
            self.starts.append(start)

    calendar = Calendar()
    calendar.add(datetime(2027, 3, 1, tzinfo=BERLIN))
    assert [each.isoformat() for each in calendar.starts] == ["2027-02-28T23:00:00+00:00"]


def test_enum_member_that_would_become_text_is_refused():
    """Pydantic does not convert the default."""
    with pytest.raises(TypeError, match="a Status would be stored as its plain value"):
        storing(Invoice, Invoice())
    assert storing(Invoice, Invoice(status="open")).status == "open"


@pytest.mark.parametrize(
    ("hint", "value"), [(datetime, datetime(2027, 3, 1, tzinfo=BERLIN)), (Invoice, Invoice())], ids=["zone", "enum"]
)
def test_keyword_refuses_the_same_losses(hint, value):
    with pytest.raises(TypeError, match="would be stored as"):
        storing(hint, value, TypedStateMachine)


class Opening(TypedStateMachine, transactional=True):
    start: datetime = datetime(2027, 3, 1, tzinfo=BERLIN)


def test_keyword_accepts_a_zone_in_the_initial_state():
    """Stored logs begin with that state."""
    assert Opening().start.month == 2


def test_keyword_accepts_a_zone_in_an_initial_state_that_a_command_creates():
    class Calendar(Replicated):
        @command
        def first_month(self) -> int:
            return Opening().start.month

    assert Calendar().first_month() == 2


def test_zone_in_the_initial_state_is_refused():
    """It would be lost like one from a command."""

    class Calendar(Replicated):
        start: datetime = datetime(2027, 3, 1, tzinfo=BERLIN)

    with pytest.raises(TypeError, match=r"Calendar\.start: a time with a ZoneInfo"):
        Calendar()


def test_subclass_of_a_record_in_the_initial_state_is_refused():
    """A command refuses it with either base class."""

    @dataclass(frozen=True)
    class Named(FrozenPeriod):
        name: str = "March"

        def __eq__(self, other):
            return self.start == other.start

    class Calendar(Replicated):
        period: FrozenPeriod | None = None

        def __init__(self):
            self.period = Named(datetime(2027, 3, 1, tzinfo=UTC))

    with pytest.raises(TypeError, match="Named"):
        Calendar()


def test_own_restore_loads_what_a_command_could_not_store():
    """The snapshot may be older than the base class."""

    class Calendar(Replicated):
        starts: list[datetime]

        def snapshot(self):
            return b""

        def restore(self, data):
            self.starts = [datetime(2027, 3, 1, tzinfo=BERLIN)]

    calendar = Calendar()
    calendar.restore(memoryview(b""))
    assert len(calendar.starts) == 1


# --- the initial state ------------------------------------------------------------------------------------------------


@dataclass
class Key:
    secret: str = field(default_factory=secrets.token_hex)


class FromInit(Replicated):
    value: str = ""

    def __init__(self):
        self.value = secrets.token_hex()


class Token(BaseModel):
    secrets: deque[str]


class FromModel(Replicated):
    value: dict[str, Token]

    def __init__(self):
        self.value["first"] = Token(secrets=deque([secrets.token_hex()]))


class FromDefault(Replicated):
    value: str = secrets.token_hex()


class FromClock(Replicated):
    value: int = system_time.perf_counter_ns()


class FromRecord(Replicated):
    value: Key = Key()


class Seeded(Replicated):
    value: dict[str, Key] = {"first": Key()}


class Shadowing(Replicated):
    value: str = str(uuid.uuid4())
    uuid: str = ""


class Inherited(FromDefault):
    def __init__(self, name="shop"):
        pass


class Overridden(FromDefault):
    value = f"key-{uuid.uuid4()}"


@pytest.mark.parametrize(
    "cls", [FromInit, FromModel, FromDefault, FromClock, FromRecord, Seeded, Shadowing, Inherited, Overridden]
)
def test_generated_initial_value_is_refused_each_time(cls):
    """The message names the field and the remedy."""
    for _ in range(2):
        with pytest.raises(TypeError, match=rf"{cls.__name__}\.value begins with another value each time.*a command"):
            cls()


def test_generated_default_is_refused_beside_arguments():
    """Only `__init__` cannot be repeated then."""
    with pytest.raises(TypeError, match="begins with another value"):
        Inherited("bank")


def test_generated_value_is_refused_after_a_call_with_arguments():
    """That call could not be repeated, so it proves nothing."""

    class Shop(Replicated):
        secret: str = ""

        def __init__(self, name="shop"):
            self.secret = secrets.token_hex()

    Shop("bank")
    with pytest.raises(TypeError, match="begins with another value"):
        Shop()


IDS = itertools.count(1)
next_known_brand = IDS.__next__


def test_constant_initial_values_pass():
    """That includes calls, a date of these years, a replaced default, and a record that callers create."""
    limit = 5

    class Shop(FromDefault):
        opens: date = date(2027, 1, 4)
        sizes: frozenset[str] = frozenset("SML")
        most: int = max(limit, 1)
        first: int = next(IDS)
        root: Key = Key(str(next(IDS)))
        brand: int = next_known_brand()
        path: str = os.environ.get("PATH", secrets.token_hex())
        keys: list[Key]

        def __init__(self):
            self.value = "constant"

    assert Shop().value == "constant"


def test_arguments_without_init_are_refused():
    """The class looks like a dataclass, but they would set nothing."""

    class Hall(Replicated):
        seats: int = 100

    with pytest.raises(TypeError, match=r"Hall\(\) takes no arguments: define __init__"):
        Hall(seats=2)


def test_init_with_arguments_runs_once():
    """A generator would be empty the second time."""

    class Shop(Replicated):
        names: list[str]

        def __init__(self, names):
            self.names = list(names)

    assert Shop(name for name in "ab").names == ["a", "b"]


def test_init_is_repeated_only_for_the_first_instance():
    """Restores and tests create many."""
    calls = []

    class Shop(Replicated):
        def __init__(self):
            calls.append(None)

    for _ in range(3):
        Shop()
    assert len(calls) == 4


def test_init_runs_last_for_the_instance_that_is_returned():
    """What it registers, such as the function of a gauge, then belongs to the instance that serves."""
    registry = {}

    class Shop(Replicated):
        def __init__(self):
            registry["shop"] = self

    assert Shop() is registry["shop"]


def test_init_that_registers_only_once_registers_the_instance_that_is_returned():
    """A program needs that form for a gauge, whose name can be registered only once."""
    registry = {}

    class Shop(Replicated):
        orders: list[str]

        def __init__(self):
            registry.setdefault("orders", lambda: len(self.orders))

    Shop().orders.append("first")
    assert registry["orders"]() == 1


def test_init_that_registers_only_once_may_also_list_every_instance():
    """As with `atexit.register`."""
    registry = {}
    instances = []

    class Shop(Replicated):
        def __init__(self):
            registry.setdefault("shop", self)
            instances.append(self)

    assert Shop() is registry["shop"]


@pytest.mark.parametrize("register", [dict.setdefault, dict.__setitem__], ids=["first wins", "last wins"])
def test_weak_registration_belongs_to_the_instance_that_is_returned(register):
    """Django's signals hold their receivers weakly, and ignore a second one with the same `dispatch_uid`."""
    receivers = {}

    class Shop(Replicated):
        def __init__(self):
            register(receivers, "shop", weakref.WeakMethod(self.report))

        def report(self):
            pass

    shop = Shop()
    assert receivers["shop"]() == shop.report


def test_weak_list_of_all_instances_does_not_hide_a_replaced_registration():
    registry = {}
    instances = []

    class Shop(Replicated):
        def __init__(self):
            registry["shop"] = self
            instances.append(weakref.ref(self))

    assert Shop() is registry["shop"]


def test_init_that_cannot_be_repeated_fails_for_the_first_instance():
    """It would otherwise fail only in a deploy, where a restore runs it again for the value of an added field."""
    names = set()

    class Shop(Replicated):
        def __init__(self):
            if "orders" in names:
                raise ValueError("the gauge is already registered")
            names.add("orders")

    with pytest.raises(ValueError, match="already registered"):
        Shop()


def test_init_that_leaves_a_cycle_of_garbage_registers_the_instance_that_is_returned():
    """The cycle must not count as a registration of the first instance."""
    registry = {}

    class Shop(Replicated):
        def __init__(self):
            registry["shop"] = self
            cycle = [self]
            cycle.append(cycle)

    assert Shop() is registry["shop"]


def test_query_that_creates_an_instance_starts_no_garbage_collection(monkeypatch):
    """A query leaves no mark on the class, so each of its calls would walk through the whole state."""
    instances, collections = [], []

    class Flags(Replicated):
        limit: int = 5

        def __init__(self):
            instances.append(self)

    class Settings(Replicated):
        @query
        def default_limit(self) -> int:
            return Flags().limit

    settings = Settings()
    monkeypatch.setattr("gc.collect", lambda: collections.append("full"))
    assert settings.default_limit() == 5
    assert not collections


def settings_with_new_class(cluster_version):
    """Return an instance whose methods create the first instance of another class."""

    class Flags(Replicated):
        limit: int = 5

    class Settings(Replicated):
        limit: int = 0

        @command
        def reset(self) -> None:
            self.limit = Flags().limit

        @query
        def default_limit(self) -> int:
            return Flags().limit

    settings = Settings()
    ClockDriver(settings).set_cluster_version(cluster_version, None)
    return settings


def test_command_can_create_the_first_instance_of_a_class():
    """Octopii's own mark on that class is no change of a class attribute."""
    settings = settings_with_new_class(FIRST_INSTANCE_VERSION)
    settings.apply(type(settings).reset.encode())
    assert settings.limit == 5


def test_command_of_an_earlier_cluster_version_cannot_create_the_first_instance():
    """It replays as it ran, also on a member where a query has created an instance."""
    settings = settings_with_new_class(FIRST_INSTANCE_VERSION - 1)
    assert settings.default_limit() == 5
    with pytest.raises(TypeError, match="has_constant_init is changed but has no annotation"):
        settings.apply(type(settings).reset.encode())


def test_command_of_a_later_cluster_version_changes_no_earlier_replay():
    """An export replays the same entries twice in one process."""
    settings = settings_with_new_class(FIRST_INSTANCE_VERSION)
    settings.apply(type(settings).reset.encode())
    settings.clock.octopii_environment.cluster_version = FIRST_INSTANCE_VERSION - 1
    with pytest.raises(TypeError, match="has_constant_init"):
        settings.apply(type(settings).reset.encode())


def test_constructor_calls_no_hook():
    """The parts that `use_clock` needs may be attached later."""

    class Shop(Replicated):
        def use_clock(self, clock):
            raise AssertionError

    assert isinstance(Shop(), Shop)


def test_class_without_source_passes():
    """Its defaults cannot be seen."""
    assert load("class App(Replicated):\n    count: int = int('7')")().count == 7


# --- deploys ----------------------------------------------------------------------------------------------------------


def test_migration_gets_the_names_of_enum_members_and_may_store_a_zone():
    """The base class changes nothing about migrations."""

    class Old(TypedStateMachine, transactional=False):
        statuses: tuple[Status, ...] = (Status.PAID,)

    class New(Replicated):
        snapshot_version = 2
        paid: dict[str, datetime]

        @migrates(from_version=1, enums="names")
        def add_dates(self, state):
            return {"paid": {name.lower(): datetime(2027, 3, 1, tzinfo=BERLIN) for name in state["statuses"]}}

    assert list(migrate_state(New(), Old()).paid) == ["paid"]


CREDITS = """
@dataclass
class Account:
    credit: int = 0
    #method

class App(Replicated):
    accounts: list[Account]

    def __init__(self):
        self.accounts = [Account(500)]
"""


def test_rehearsal_refuses_an_overwrite_as_the_deploy_would():
    """So the mistake shows in a unit test."""
    old = load(CREDITS)()
    new = load(edited(CREDITS, "#method", "def __post_init__(self): self.credit = 10"))
    with pytest.raises(ValueError, match="would overwrite stored values of credit"):
        migrate_state(new(), old)
