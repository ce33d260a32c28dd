"""Which values of a caller with other parameters or fields would be misread."""

import contextlib
from dataclasses import dataclass

import msgspec
import pytest

from octopii import command
from octopii.typed.call_marks import MAX_DESCRIPTION_BYTES, checked_head, split_checked, split_description
from octopii.typed.commands import decode_call
from octopii.typed.evolution.call_fields import FieldChecks, describe_caller, describe_fields
from octopii.typed.evolution.shapes import ShapeNode, encode_shape, shape_from_type
from octopii.typed.evolution.stored_values import require_known_fields
from octopii.typed.method import for_json
from tests.typed.edits import load

DATACLASS = "@dataclass(frozen=True)\nclass R"


def method(parameters, record=DATACLASS, field="pass", result="None"):
    """Return a command whose attribute `R` is the class of its record."""
    source = f"""
{record}:
    n: int
    {field}
class App(TypedStateMachine, transactional=True):
    @command
    def run(self, {parameters}) -> {result}: ...
App.run.R = R
"""
    return load(source).run


def misread(own, caller, *args, **kwargs):
    checks = FieldChecks(own, describe_fields(caller))
    return "; ".join(checks.find_misread(decode_call(caller.encode(*args, **kwargs))[1]))


@pytest.mark.parametrize(
    ("own", "caller", "given", "text"),
    [
        ("", "b: float = 0", {"b": 0.0}, ""),
        ("", "*, b: int = None", {}, ""),
        ("", "*, b: int = None", {"b": 0}, "no parameter b"),
        ("a: int", "a: int, b: int, c: int = 0", {"a": 1, "b": 0}, "no parameter b"),
        ("a: int", "a: int, b: int", {"a": 1, "b": 0}, "no parameter b"),
        ("a: int, b: int", "b: int, a: int", {"a": 1, "b": 2}, "b would arrive as a"),
        ("a: int", "renamed: int", {"renamed": 1}, ""),
        ("a: int = 0", "renamed: int = 1", {"renamed": 5}, ""),
        ("a: int = 0, b: int = 0", "b: int = 0", {}, ""),
        ("a: int = 3, b: int = 0", "b: int = 0", {}, "b would arrive as a"),
        ("b: int = 0", "a: int = 0, b: int = 0", {}, ""),
        ("b: int = 0", "a: int = 0, b: int = 0", {"a": 5}, "a would arrive as b"),
        ("b: int = 0", "a: int = 0, b: int = 0", {"b": 5}, "b at another position"),
        ("", "b: dict[str, set[int]] = {'y': {2, 1}, 'x': set()}", {}, ""),
    ],
)
def test_parameters(own, caller, given, text):
    """An added or moved parameter passes only at a default that changes nothing; a renamed one always does."""
    found = misread(method(own), method(caller), **given)
    assert text in found if text else not found


@pytest.mark.parametrize(
    ("record", "field"),
    [
        (DATACLASS, "tags: list[str] = field(default_factory=list)"),
        ("class R(Struct, array_like=True, tag=True)", "tags: list[str] = []"),
        ("class R(Struct, rename='upper')", "tags: list[str] | UnsetType = UNSET"),
        ("class R(TypedDict)", "tags: NotRequired[list[str]]"),
        ("class R(BaseModel)", "tags: list[str] = Field(default_factory=list)"),
    ],
)
def test_a_field_that_is_set_anywhere(record, field):
    """One record among others is enough, for each kind of record."""
    own, caller = method("old: dict[str, list[R | None]]", record), method("new: dict[str, list[R]]", record, field)
    assert not misread(own, caller, {"k": [caller.R(n=1)]})
    assert "no field r.tags" in misread(own, caller, {"k": [caller.R(n=1), caller.R(n=1, tags=["x"])]}).lower()


@dataclass
class Chain:
    inner: "Chain | None" = None


@dataclass
class NotedChain:
    inner: "NotedChain | None" = None
    note: str = ""


def test_a_field_of_a_recursive_record():
    """It is found at any depth, whatever the classes are called."""

    @command
    def own(self, chain: Chain) -> None: ...

    @command
    def caller(self, chain: NotedChain) -> None: ...

    assert not misread(own, caller, NotedChain(NotedChain()))
    assert "Chain.note" in misread(own, caller, NotedChain(NotedChain(note="x")))


def test_a_varying_default_counts_as_a_value():
    """Nothing tells it from a value that the caller has chosen."""
    caller = method("r: R", field="id: UUID = field(default_factory=__import__('uuid').uuid4)")
    assert "R.id" in misread(method("r: R"), caller, caller.R(1))


def test_describing_a_call_uses_up_no_default():
    """The ids of the caller's records would have gaps."""
    caller = method("r: R", field="id: int = field(default_factory=__import__('itertools').count(1).__next__)")
    describe_fields(caller)
    assert caller.R(0).id == 1


def test_common_calls_cost_nothing():
    """Without parameters nothing is sent, and the arguments of a caller that has nothing more are not looked into."""
    assert describe_fields(method("")) == b""
    own = method("r: R, a: int = 0", field="note: str = ''")
    assert not FieldChecks(own, describe_fields(own))
    assert not FieldChecks(own, describe_fields(method("r: R | None = None")))


@pytest.mark.parametrize("described", [b"\xc1", b"\x90", b"\x91\x01"])
def test_a_corrupt_description(described):
    """It raises the one error that a node turns into a refusal."""
    with pytest.raises(ValueError, match="corrupt"):
        FieldChecks(method("r: R"), described)


def test_too_many_fields_leave_the_numbering_checked():
    """Only the fields are left out of a description that is too large."""
    assert checked_head(b"n", bytes(MAX_DESCRIPTION_BYTES)) == checked_head(b"n")


RECORDS = [
    DATACLASS,
    "class R(Struct, array_like=True, tag=True)",
    "class R(Struct, rename='upper', tag=True, omit_defaults=True)",
    "class R(BaseModel)",
]


def checks_for_json(own, caller):
    description, _ = split_checked(describe_caller(for_json(caller, print, "standby")))
    return FieldChecks(own, split_description(description)[1])


@pytest.mark.parametrize("record", RECORDS)
def test_a_standby_with_another_default_of_a_field(record):
    """Only a value at that default is refused, because the JSON may have lacked it."""
    own, caller = (method("r: list[R]", record, f"size: int = {size}") for size in (10, 100))

    def find(method, **fields):
        return checks_for_json(method, caller).find_misread(decode_call(caller.encode([caller.R(n=1, **fields)]))[1])

    assert "default for size" in find(own)[0].lower()
    assert find(own, size=5) == find(caller) == []


@pytest.mark.parametrize("record", RECORDS)
def test_a_result_with_a_field_that_the_caller_lacks(record):
    """The leader sees it in the types, and the caller in the result. The reverse loses nothing."""
    old, new = (method("", record, field, "dict[str, R | None]") for field in ("pass", "note: str = ''"))
    with pytest.raises(ValueError, match=r"R\.note is missing"):
        checks_for_json(new, old)
    assert not checks_for_json(old, new)
    result = new._result.encode({"a": None, "b": new.R(n=1, note="x")}, None)
    with pytest.raises(msgspec.ValidationError, match=r"(?i)lack R\.(note|2)$"):
        require_known_fields(result, shape_from_type(old.result_type))
    require_known_fields(result, shape_from_type(new.result_type))


@pytest.mark.parametrize(("old", "new"), [("int", "int | None"), ("Literal['a']", "Literal['a', 'b']")])
def test_a_command_whose_result_may_not_fit_the_caller(old, new):
    """Afterwards, the caller could only say that the command was applied."""
    with pytest.raises(ValueError, match="the result was"):
        checks_for_json(method("", result=new), method("", result=old))


def test_a_query_whose_result_leaves_out_a_default_that_has_changed():
    """The result would not show that the standby fills in another value."""
    record = "import msgspec\nfrom octopii import query as command\nclass R(msgspec.Struct, omit_defaults=True)"
    old, new = (method("", record, f"limit: int = {limit}", "R") for limit in (100, 10))
    assert old.is_query
    with pytest.raises(ValueError, match="another default"):
        checks_for_json(new, old)
    assert not checks_for_json(old, old)


def test_types_that_are_too_large_to_describe_have_to_be_equal(monkeypatch):
    """They do not go unchecked."""
    monkeypatch.setattr("octopii.typed.evolution.call_fields.MAX_DESCRIPTION_BYTES", 40)
    assert not checks_for_json(method("r: R", result="R"), method("r: R", result="R"))
    with pytest.raises(ValueError, match="other types"):
        checks_for_json(method("r: R", result="R"), method("r: R", field="note: str = ''", result="R"))


def test_a_corrupt_shape_of_a_result():
    """No byte of it makes the leader's check raise anything else than a refusal, and no nesting keeps it busy."""
    field = "e: tuple[Enum('E', 'a b'), Literal['x']] | None = None"
    own, caller = method("", field=field, result="list[R]"), method("", field=field, result="list[R | None]")
    described = split_description(split_checked(describe_caller(for_json(caller, print, "active")))[0])[1]
    for at in range(0, len(described), 3):
        with contextlib.suppress(ValueError):
            FieldChecks(own, described[:at] + bytes([described[at] ^ 1 << at % 5]) + described[at + 1 :])
    doubling = [*(ShapeNode("tuple", items=(at, at)) for at in range(1, 20)), ShapeNode("int")]
    with pytest.raises(ValueError, match="too large"):
        FieldChecks(own, msgspec.msgpack.encode([({}, {}), ({encode_shape(doubling).decode("latin-1"): 0}, {-1: 0})]))
