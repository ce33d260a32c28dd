"""Which values of a caller with other parameters or fields would be misread."""

from dataclasses import dataclass

import pytest

from octopii import command
from octopii.typed.call_marks import MAX_DESCRIPTION_BYTES, checked_head
from octopii.typed.commands import decode_call
from octopii.typed.evolution.call_fields import FieldChecks, describe_fields
from tests.typed.edits import load

DATACLASS = "@dataclass(frozen=True)\nclass R"


def method(parameters, record=DATACLASS, field="pass"):
    """Return a command whose attribute `R` is the class of its record."""
    source = f"""
{record}:
    n: int
    {field}
class App(TypedStateMachine, transactional=True):
    @command
    def run(self, {parameters}) -> None: ...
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
