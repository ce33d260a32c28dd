"""A direct call has the outcome that a caller of a node gets, or it warns."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import BaseModel

from octopii import CommandError, TypedStateMachine, command, query
from octopii.client.api.operations import typed_result
from octopii.errors import MAX_ARGUMENTS_BYTES, QueueEmpty
from octopii.http.problems import problem_from_error
from octopii.machine_api.outbox import ACTIVE
from octopii.replica.apply.results import command_error_result
from octopii.state_machine import ClockDriver
from octopii.typed.method import for_json
from octopii.version import CLUSTER_VERSION, DIRECT_CALLS_VERSION, STRICT_KEYWORD_VERSION
from tests.typed.kiosk import ACCEPTED_TODAY, Kiosk, Order, Page, ShopError, SoldOut, Status

both_kinds = pytest.mark.parametrize("transactional", [True, False])


def returning(hint, value, transactional=True, decorator=query):
    class Shop(TypedStateMachine, transactional=transactional):
        @decorator
        def run(self) -> hint:
            return value

    return Shop


def raising(kind, *arguments, listed=(ShopError,), transactional=True):
    class Shop(TypedStateMachine, transactional=transactional):
        errors = listed

        @command
        def run(self) -> None:
            raise kind(*arguments)

    return Shop


def replicated(method, version=CLUSTER_VERSION, caller=None):
    """Return or raise what a caller gets from a replica."""
    shop = method.owner()
    ClockDriver(shop).set_cluster_version(version, None)
    try:
        result = (shop.query if method.is_query else shop.apply)(method.encode())
    except CommandError as error:
        result = command_error_result(error)
    return typed_result(caller or method, result)


def caught(function, *arguments, **options):
    with pytest.raises(CommandError) as raised:
        function(*arguments, **options)
    return raised.value


# --- results and arguments --------------------------------------------------------------------------------------------


class NotedOrder(Order):
    note: str = ""


@dataclass
class Item:
    name: str


class SpecialItem(Item):
    pass


@pytest.mark.parametrize(
    "shop",
    [
        returning(Order, NotedOrder()),
        returning(dict, {"revenue": Decimal(1)}),
        returning(list, [("a", 1)]),
        returning(Order, None),
        returning(int, 1 << 70),
        returning(Page[int], Page(items=["a"])),
        returning(Page[Item], Page(items=[SpecialItem("a")])),
        returning(int, None, transactional=False),
        returning(int, None, transactional=False, decorator=command),
    ],
)
def test_a_result_that_a_node_refuses_warns_with_its_message(shop):
    """The warning points at the line of the call."""
    with pytest.raises((TypeError, OverflowError)) as refusal:
        replicated(shop.run)
    with pytest.warns(RuntimeWarning, match=re.escape(str(refusal.value))) as warnings:
        shop().run()
    assert [each.filename for each in warnings] == [__file__]


def test_a_result_that_arrives_changed_warns():
    """Without transactions, a node only logs that."""
    with pytest.warns(RuntimeWarning, match="a Decimal in it would arrive changed"):
        returning(list, [Decimal(1)], transactional=False)().run()


def test_the_warning_fails_no_test_that_makes_errors_of_warnings(warnings_reach_the_log, caplog):
    """It is logged instead."""
    assert returning(int, "a")().run() == "a"
    assert "not its return type" in caplog.text


def test_a_wrong_argument_warns_without_transactions():
    """The method still gets the argument."""

    class Plain(TypedStateMachine, transactional=False):
        @query
        def show(self, count: int) -> str:
            return repr(count)

    with pytest.warns(RuntimeWarning, match="count: Expected `int`"):
        assert Plain().show("1") == "'1'"


def test_a_default_that_a_cluster_converts_does_not_warn(recwarn):
    """An empty tuple is the usual default of a sequence."""

    class Plain(TypedStateMachine, transactional=False):
        @query
        def count(self, tags: Sequence[str] = ()) -> int:
            return len(tags)

    assert Plain().count() == 0
    assert not recwarn.list


@pytest.mark.parametrize("hint", [Page[int], Page[int] | None])
def test_a_generic_model_needs_no_type_arguments(hint):
    """The annotation has them."""
    shop = returning(hint, Page(items=[1]))
    assert shop().run() == replicated(shop.run) == Page[int](items=[1])


@pytest.mark.parametrize("method", ACCEPTED_TODAY, ids=lambda method: method.__name__)
def test_a_rejection_becomes_a_success_only_with_the_cluster_version(method):
    """Release 1.4 has rejected these commands, so a replay does too."""
    assert getattr(Kiosk(), method.name)() == replicated(method) == replicated(method, DIRECT_CALLS_VERSION)
    with pytest.raises(TypeError):
        replicated(method, DIRECT_CALLS_VERSION - 1)


def test_a_member_is_stored_as_its_value_only_between_two_cluster_versions():
    for version in (DIRECT_CALLS_VERSION, STRICT_KEYWORD_VERSION - 1):
        assert replicated(Kiosk.store_order, version) is None
    for version in (DIRECT_CALLS_VERSION - 1, STRICT_KEYWORD_VERSION):
        with pytest.raises(TypeError):
            replicated(Kiosk.store_order, version)


def test_a_command_works_only_above_other_decorators():
    """Below one, a node would not find it, so a unit test must not pass."""

    def logged(function):
        return lambda self: function(self)

    class Shop(TypedStateMachine, transactional=False):
        @logged
        @command
        def hidden(self) -> None: ...

        @command
        @logged
        def found(self) -> None: ...

    assert Shop().found() == replicated(Shop.found)
    with pytest.raises(TypeError, match="not callable"):
        Shop().hidden()


# --- use_enum_values --------------------------------------------------------------------------------------------------


class Parcel(BaseModel, use_enum_values=True):
    status: Status | None = Status.NEW
    history: list[Status] = [Status.NEW]
    counts: dict[Status, int] = {Status.NEW: 1}


class WholeParcel(Parcel):
    _scans: int = 0  # so it is checked as a whole


@pytest.mark.parametrize("model", [Parcel, WholeParcel])
def test_a_model_with_enum_values_stores_members_as_values_without_transactions(model):
    """Otherwise a member that has restored a snapshot would have another state."""

    class Depot(TypedStateMachine, transactional=False):
        parcels: list[model]

        @command
        def add(self) -> None:
            self.parcels.append(model())

        @command
        def pay(self) -> None:
            self.parcels[0].status = Status.PAID
            self.parcels[0].history.append(Status.PAID)

    depot = Depot()
    depot.add()
    assert dict(depot.parcels[0]) == {"status": "new", "history": ["new"], "counts": {"new": 1}}
    depot.pay()
    assert dict(depot.parcels[0]) == {"status": "paid", "history": ["new", "paid"], "counts": {"new": 1}}


def test_a_string_field_refuses_a_member():
    """Only `use_enum_values` asks for the conversion."""
    kiosk = Kiosk()
    with pytest.raises(TypeError, match="cannot hold"):
        kiosk.done.append(Status.NEW)


# --- errors -----------------------------------------------------------------------------------------------------------


class Closed(ShopError):
    pass


class Variadic(ShopError):
    def __init__(self, *words):
        super().__init__(*words)


def local_error():
    class Local(ShopError):
        pass

    return Local


@pytest.mark.parametrize("kind", [SoldOut, Closed])
@both_kinds
def test_a_subclass_of_a_listed_error_keeps_its_class_and_arguments(kind, transactional):
    """The direct call does not warn, and leaves the error equal to a new one."""
    shop = raising(kind, 3, transactional=transactional)
    assert caught(shop().run) == caught(replicated, shop.run) == kind(3)


@pytest.mark.parametrize("argument", [Status.PAID, ("row", 1)])
def test_a_subclass_keeps_its_text_if_an_argument_arrives_changed(argument):
    """Callers got this text before they got the class."""
    error = caught(replicated, raising(Closed, argument).run)
    assert (type(error), str(error)) == (Closed, str(argument))


def test_a_subclass_waits_for_the_cluster_version():
    """Sessions keep the result, so all members need the same one."""
    assert caught(replicated, Kiosk.buy, DIRECT_CALLS_VERSION - 1) == CommandError("3")


@pytest.mark.parametrize("role", ["active", "standby"])
def test_a_subclass_is_a_plain_error_over_http(role):
    """Programs compare the name in the reply."""
    error = caught(replicated, Kiosk.buy, caller=for_json(Kiosk.buy, print, role))
    assert problem_from_error(error).encode() == problem_from_error(CommandError("3")).encode()


def test_a_caller_without_the_subclass_gets_the_base():
    """Its program may be older."""
    base = type("ShopError", (CommandError,), {})
    assert caught(replicated, Kiosk.buy, caller=raising(base, listed=(base,)).run) == base("3")


def test_subclasses_with_one_name_warn_and_arrive_as_their_base():
    """A caller must not get the wrong one."""
    for kind in [local_error(), local_error()]:
        shop = raising(kind, "no")
        with pytest.warns(RuntimeWarning, match="same name"):
            caught(shop().run)
        assert caught(replicated, shop.run) == ShopError("no")


@pytest.mark.parametrize(
    ("kind", "argument", "listed"),
    [
        (Closed, "no", ()),
        (Variadic, "no", (ShopError,)),
        (SoldOut, "three", (ShopError,)),
        (SoldOut, "three", (SoldOut,)),
        (Closed, 1 << 70, (ShopError,)),
        (Closed, QueueEmpty.TEXT, (ShopError,)),
        pytest.param(Closed, "x" * MAX_ARGUMENTS_BYTES, (ShopError,), id="large"),
    ],
)
@both_kinds
def test_an_error_that_loses_its_class_warns(kind, argument, listed, transactional):
    """It remains a rejection."""
    shop = raising(kind, argument, listed=listed, transactional=transactional)
    with pytest.warns(RuntimeWarning, match=f"callers cannot catch {kind.__name__}"):
        assert type(caught(shop().run)) is kind
    assert not isinstance(caught(replicated, shop.run), ShopError)


def test_the_check_of_a_result_is_not_part_of_the_command():
    """Or its copies could enqueue jobs, and calls from several threads would collide more often."""
    outboxes = []

    @dataclass
    class Ticket:
        def __post_init__(self):
            outboxes.append(ACTIVE.outbox)

    returning(Ticket, Ticket(), transactional=False, decorator=command)().run()
    assert len(outboxes) > 1
    assert all(outbox is None for outbox in outboxes)
