"""Stable names and declared errors of typed state machines."""

from datetime import datetime
from typing import Any

import msgspec
import pytest

from octopii.errors import CommandError
from octopii.state_machine import ClockDriver
from octopii.typed import Method, TypedStateMachine, command, query
from octopii.typed.calls.arguments import MAX_ARGUMENTS_BYTES
from octopii.version import DATE_RANGE_VERSION


class Part(msgspec.Struct):
    sku: str
    left: int


class OutOfStock(CommandError):
    def __init__(self, part: Part, *, wanted: int = 1) -> None:
        super().__init__(f"only {part.left} of {part.sku}, not {wanted}")
        self.part = part
        self.wanted = wanted


class Plain(CommandError):
    """An error without its own `__init__`."""


class Strange(CommandError):
    def __init__(self, thing, /, *, more: int = 1) -> None:  # type: ignore[no-untyped-def]
        super().__init__("strange")
        self.thing = thing


class Undeclared(OutOfStock):
    """A subclass that is not declared."""


class Store(TypedStateMachine, transactional=False):
    errors = (OutOfStock, Plain, Strange)

    stock: dict[str, int]

    @command(name="add")
    def put(self, sku: str, n: int) -> int:
        self.stock[sku] = self.stock.get(sku, 0) + n
        return self.stock[sku]

    @command(name="reserve/1")
    def take(self, sku: str, n: int) -> int:
        left = self.stock.get(sku, 0)
        if left < n:
            raise OutOfStock(Part(sku, left), wanted=n)
        return left - n

    @command
    def fail(self, how: str) -> None:
        raise {
            "plain": Plain("a", 2, None),
            "strange": Strange([1, {"a": 2}]),
            "cannot travel": Strange(object()),
            "too large": Strange("x" * MAX_ARGUMENTS_BYTES),
            "undeclared": Undeclared(Part("x", 1)),
            "other": CommandError("other"),
        }[how]

    @query(name="n")
    def count(self, sku: str) -> int:
        if sku not in self.stock:
            raise Plain(sku)
        return self.stock[sku]


def refused(method: Method[..., Any], call: bytes) -> CommandError:
    """Return the error that a caller gets for a rejected call: from the text and the encoded arguments."""
    with pytest.raises(CommandError) as caught:
        (Store().query if method.is_query else Store().apply)(call)
    travelled = CommandError(str(caught.value))
    travelled.encoded_error = caught.value.encoded_error
    return method.decode_error(travelled)


def test_a_stable_name_is_what_stands_in_the_log() -> None:
    """The log has the stable name, so the Python name and the place of a method may change."""
    assert msgspec.msgpack.decode(Store.put.encode("apple", 3)) == ["add", ["apple", 3]]
    state_machine = Store()
    assert Store.put.decode(state_machine.apply(msgspec.msgpack.encode(["add", ["apple", 3]]))) == 3
    assert Store.count.decode(state_machine.query(msgspec.msgpack.encode(["n", ["apple"]]))) == 3
    for name in ("put", "take", "count"):
        with pytest.raises(CommandError, match="there is no command"):
            state_machine.apply(msgspec.msgpack.encode([name, ["apple", 3]]))


CONTRACT = ["apply", "query", "snapshot", "restore", "compact", "clock", "rng", "migrate", "errors", "snapshot_version"]


@pytest.mark.parametrize("name", CONTRACT)
@pytest.mark.parametrize("decorator", [command, query])
def test_names_of_the_contract_are_refused_when_the_class_is_made(name: str, decorator: Any) -> None:
    """Methods cannot have names that the library uses, neither as Python names nor as stable ones."""

    def method(self: TypedStateMachine) -> None:
        return None

    with pytest.raises(TypeError, match=f"'{name}' is a name of StateMachine"):
        type("Machine", (TypedStateMachine,), {name: decorator(method)})
    with pytest.raises(TypeError, match=f"'{name}' is a name of StateMachine"):
        type("Machine", (TypedStateMachine,), {"fine": decorator(name=name)(method)})


def test_a_name_is_given_once() -> None:
    """Two methods with the same stable name are an error, also if one is inherited."""
    with pytest.raises(TypeError, match="two methods named 'add'"):

        class Doubled(Store):
            @command
            def add(self) -> None:
                return None

    with pytest.raises(TypeError, match="two methods named 'n'"):

        class Mixed(TypedStateMachine, transactional=False):
            @command(name="n")
            def one(self) -> None:
                return None

            @query(name="n")
            def other(self) -> None:
                return None


def test_an_override_takes_its_bases_place() -> None:
    """The method of the subclass runs, under its own name. If it is not a command any more, it cannot be called."""

    class Other(Store):
        fail = None  # type: ignore[assignment]

        @command(name="reserve/2")
        def take(self, sku: str, n: int) -> int:
            return -1

    state_machine = Other()
    assert state_machine.apply(Other.take.encode("x", 1)) == msgspec.msgpack.encode(-1)
    for name in ("reserve/1", "fail"):
        with pytest.raises(CommandError, match="there is no command"):
            state_machine.apply(msgspec.msgpack.encode([name, []]))


@pytest.mark.parametrize(("options", "text"), [({"name": ""}, "name must be"), ({"since": 0}, "since must be")])
def test_unfit_options_are_refused(options: dict[str, Any], text: str) -> None:
    """A name cannot be empty, and a version is an integer from 1 on."""
    with pytest.raises(TypeError, match=text):
        command(**options)(lambda self: None)


def test_a_declared_error_reaches_the_caller_as_itself() -> None:
    """The caller gets the same type, text, arguments and attributes."""
    error = refused(Store.take, Store.take.encode("apple", 2))
    assert type(error) is OutOfStock
    assert (error.part, error.wanted, str(error)) == (Part("apple", 0), 2, "only 0 of apple, not 2")
    plain = refused(Store.count, Store.count.encode("pear"))
    assert type(plain) is Plain
    assert plain.args == ("pear",)
    assert refused(Store.fail, Store.fail.encode("plain")).args == ("a", 2, None)
    strange = refused(Store.fail, Store.fail.encode("strange"))
    assert isinstance(strange, Strange)
    assert strange.thing == [1, {"a": 2}]


@pytest.mark.parametrize("how", ["cannot travel", "too large", "undeclared", "other"])
def test_what_cannot_travel_is_a_command_error_with_the_text(how: str) -> None:
    """If an argument cannot be encoded or the class is not declared, the caller gets only the text."""
    error = refused(Store.fail, Store.fail.encode(how))
    assert type(error) is CommandError
    assert str(error) in ("strange", "only 1 of x, not 1", "other")


def test_a_caller_that_does_not_know_the_error_gets_its_text() -> None:
    """Another version of the program may lack the class, or have another `__init__` for it."""
    error = CommandError("the text")
    for declared in [("Removed", b"\x90"), ("OutOfStock", b"\x90"), ("OutOfStock", b"\xc1"), ("Strange", b"\x00")]:
        error.encoded_error = declared
        assert Store.take.decode_error(error) is error


def test_an_inherited_method_may_raise_what_the_subclass_declares() -> None:
    """The errors are those of the class through which the method was called."""

    class Late(CommandError):
        pass

    class Strict(Store):
        errors = (*Store.errors, Late)  # type: ignore[assignment]

    error = CommandError("late")
    error.encoded_error = ("Late", b"\x90")
    assert type(Strict.take.decode_error(error)) is Late
    assert type(Store.take.decode_error(error)) is CommandError


def test_unfit_errors_are_refused_when_the_class_is_made() -> None:
    """A declared error must be a subclass of `CommandError` with a unique name and encodable arguments."""

    def declare(*errors: Any) -> None:
        type("Machine", (TypedStateMachine,), {"errors": errors})

    class Many(CommandError):
        def __init__(self, *things: int) -> None:
            super().__init__(*things)

    for unfit in (ValueError, CommandError, "OutOfStock"):
        with pytest.raises(TypeError, match="subclass of CommandError"):
            declare(unfit)
    with pytest.raises(TypeError, match="things is not supported"):
        declare(Many)
    with pytest.raises(TypeError, match="two classes named Plain"):
        declare(Plain, type("Plain", (CommandError,), {}))
    with pytest.raises(TypeError, match="must be a tuple"):
        type("Machine", (TypedStateMachine,), {"errors": [Plain]})


def test_options_are_for_queries_and_calls() -> None:
    """Queries have a consistency, and all calls have a timeout. The method itself does not change."""
    stale = Store.count.options(consistency="stale", timeout=2.0)
    assert (stale.consistency, stale.timeout, stale.name) == ("stale", 2.0, "n")
    assert (Store.count.consistency, Store.count.timeout) == ("linearizable", None)
    assert Store.take.options(timeout=1.0).timeout == 1.0
    with pytest.raises(ValueError, match="is a command"):
        Store.take.options(consistency="stale")


# --- arguments that do not fit --------------------------------------------------------------------------------------


class Queue(TypedStateMachine, transactional=False):
    jobs: list[str]

    @command
    def submit(self, payload: str) -> int:
        self.jobs.append(payload)
        return len(self.jobs)

    @query
    def waiting(self, timeout: int = 0) -> int:
        return len(self.jobs)


@pytest.mark.parametrize(
    ("args", "kwargs", "text"),
    [
        ((), {}, "Queue.submit(): missing a required argument: 'payload'"),
        (("a", "b"), {}, "Queue.submit(): too many positional arguments"),
        ((1,), {}, "Queue.submit(): payload: Expected `str`, got `int`"),
        ((1 << 64,), {}, "Queue.submit(): payload: an integer does not fit in 64 bits"),
        (("a",), {"colour": 1}, "Queue.submit(): got an unexpected keyword argument 'colour'"),
        (
            ("a",),
            {"timeout": 5},
            "Queue.submit(): got an unexpected keyword argument 'timeout'; "
            "all arguments go to the method; use Queue.submit.options(timeout=5) instead",
        ),
    ],
)
def test_arguments_that_do_not_fit_name_the_method(args: tuple[Any, ...], kwargs: dict[str, Any], text: str) -> None:
    """The error for an argument that belongs to `options` shows how to pass it."""
    with pytest.raises(TypeError) as caught:
        Queue.submit.encode(*args, **kwargs)
    assert str(caught.value) == text


def test_options_are_named_only_where_they_are_taken() -> None:
    """The error does not suggest a consistency for a command, or a parameter of the method itself."""
    with pytest.raises(TypeError, match=r"'consistency'$"):
        Queue.submit.encode("a", consistency="stale")  # type: ignore[call-arg]
    with pytest.raises(TypeError, match=r"use Queue\.waiting\.options\(consistency='stale'\) instead$"):
        Queue.waiting.encode(timeout=1, consistency="stale")  # type: ignore[call-arg]


def test_what_is_no_typed_call_is_told_where_calls_come_from() -> None:
    """Plain text is rejected, and the error says how to call the method."""
    with pytest.raises(CommandError, match=r"^not a typed call: .* use client\.call\("):
        Queue().apply(b"submit x")
    with pytest.raises(CommandError, match="not a typed call: "):
        Queue().query(b"waiting")


def test_arguments_are_bound_as_python_binds_them() -> None:
    """A required keyword may follow a default. Parameters that are positional or keywords only stay so."""

    class Adder(TypedStateMachine, transactional=False):
        @command
        def add(self, a: int, /, b: int = 20, *, c: int, d: int = 4000) -> int:
            return a + b + c + d

    assert Adder.add.decode(Adder().apply(Adder.add.encode(1, c=300))) == 4321
    assert Adder.add.encode(1, c=300) == Adder.add.encode(1, 20, c=300) == Adder.add.encode(1, d=4000, c=300, b=20)
    with pytest.raises(TypeError, match="too many positional"):
        Adder.add.encode(1, 2, 3)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="'a'"):
        Adder.add.encode(a=1, b=2, c=3)  # type: ignore[call-arg]


def test_copies_of_a_method_share_its_codecs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each use of an inherited method, or of `options`, makes a copy. Only the first one resolves the annotations."""

    class Base(TypedStateMachine, transactional=False):
        @command
        def first(self, numbers: list[int]) -> int:
            return numbers[0]

    class Derived(Base):
        """Inherits the method."""

    encoded = Derived.first.encode([1])
    assert Derived.first.decode(b"\x01") == 1
    monkeypatch.delattr("octopii.typed.calls.arguments.resolve_annotations")
    for method in Derived.first, Base.first.options(timeout=1.0):
        assert (method.encode([1]), method.decode(b"\x01")) == (encoded, 1)


@pytest.mark.parametrize("hint", [int, float, str, bytes, bool, None])
def test_plain_arguments_are_encoded_like_all_others(hint: Any) -> None:
    """Positional arguments of exactly their type take a short path, with the same bytes and the same errors."""

    def echo(_self: Any, value: Any) -> None: ...

    def outcome(*args: Any, **kwargs: Any) -> bytes | str:
        try:
            return method.encode(*args, **kwargs)
        except (TypeError, ValueError) as error:
            return repr(error)

    echo.__annotations__["value"] = hint
    method = command(echo)
    for value in 0, -(2**63), 2**64 - 1, 2**64, -0.0, float("nan"), "é", "\ud800", b"", bytearray(1), True, None:
        assert outcome(value) == outcome(value=value)


class Calendar(TypedStateMachine, transactional=False):
    @command
    def plan(self, starts_at: datetime) -> None:
        pass

    @command
    def note(self, entry: tuple[datetime, int | str]) -> None:
        pass

    @command
    def explain(self, text: str) -> str:
        try:
            Calendar.plan.encode(datetime.fromisoformat(text))
        except TypeError as error:
            return str(error)
        return ""


@pytest.mark.parametrize("text", ["0001-01-01T00:00:00+02:00", "9999-12-31T23:59:59-02:00"])
def test_a_date_at_the_edge_of_the_calendar_is_not_called_an_integer(text: str) -> None:
    """Dates are sent in UTC, where these have the years 0 and 10000."""
    with pytest.raises(TypeError, match=r"plan\(\): starts_at: .* in UTC, .* years 1 to 9999"):
        Calendar.plan.encode(datetime.fromisoformat(text))


def test_a_large_integer_beside_a_date_is_called_an_integer() -> None:
    """The date is not at fault."""
    with pytest.raises(TypeError, match="entry: an integer does not fit in 64 bits"):
        Calendar.note.encode((datetime.fromisoformat("2030-01-01T00:00:00+02:00"), 1 << 64))


def test_a_second_fault_behind_such_a_date_is_still_a_type_error() -> None:
    """The search for the cause meets a string that UTF-8 cannot encode."""
    with pytest.raises(TypeError, match="entry: date value out of range"):
        Calendar.note.encode((datetime.fromisoformat("0001-01-01T00:00:00+02:00"), "\ud800"))


@pytest.mark.parametrize(
    ("version", "ending"),
    [(DATE_RANGE_VERSION - 1, "starts_at: an integer does not fit in 64 bits"), (DATE_RANGE_VERSION, "1 to 9999")],
)
def test_the_error_for_such_a_date_changes_in_a_command_only_with_the_cluster_version(
    version: int, ending: str
) -> None:
    """A command may return or store the text, so all members and each replay need the same one."""
    calendar = Calendar()
    ClockDriver(calendar).set_cluster_version(version, None)
    text = Calendar.explain.decode(calendar.apply(Calendar.explain.encode("0001-01-01T00:00:00+02:00")))
    assert text.endswith(ending)
