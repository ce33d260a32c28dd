"""Stored records and calls must not lack a field whose default factory would give each node another value."""

import pytest

from octopii.state_machine import restore_snapshot
from tests.typed import shapes as types
from tests.typed.edits import edited, load, written, written_by_1_0

HELPERS = """
import itertools, time as clock, uuid
@dataclass
class Limits:
    size: int = 2**31 - 1
    tags: set[str] = field(default_factory=set)
@dataclass
class Stamp:
    day: date = field(default_factory=date.today)
"""
REFUSAL = r"has no value for Rec.c, whose default factory .* constant default, .*@migrates"


def with_field(source, hint, factory):
    maker = "struct_field" if "Struct" in source else "field"
    return load(HELPERS + edited(source, "pass", f"c: {hint} = {maker}(default_factory={factory})"))


@pytest.mark.parametrize(
    ("hint", "factory"),
    [
        ("UUID", "uuid.uuid4"),
        ("list[str]", "lambda: [uuid.uuid4().hex]"),
        ("int", "itertools.count().__next__"),
        ("datetime", "lambda: datetime.now(UTC).replace(microsecond=0)"),
        ("int", "lambda: int(clock.time())"),
        ("str", "lambda: date.today().isoformat()"),
        ("dict[str, list[date]]", "lambda: {'at': [date.today()]}"),
        ("Stamp", "Stamp"),
    ],
)
def test_a_new_field_with_a_varying_factory_needs_a_migration(hint, factory):
    """The time counts as varying, even if two calls give the same. The state stays as it is."""
    state_machine = with_field(types.DATACLASS, hint, factory)()
    before = written(state_machine)
    with pytest.raises(ValueError, match=REFUSAL):
        state_machine.restore(written(load(types.DATACLASS)()))
    assert written(state_machine) == before


@pytest.mark.slow_variants
@pytest.mark.parametrize("write", [written, written_by_1_0])
@pytest.mark.parametrize("source", [types.DATACLASS, types.STRUCT, types.ARRAY])
def test_the_field_is_found_in_any_record_at_any_depth(source, write):
    """That includes a container that is split into blocks, and a snapshot without shapes."""
    inner = "{'a': [None] * 5000 + [(1, Rec(1))]}"
    source = edited(source, "list[Rec] = [Rec(1, 2)]", f"dict[str, list[tuple[int, Rec] | None]] = {inner}")
    with pytest.raises(ValueError, match=REFUSAL):
        with_field(source, "UUID", "uuid.uuid4")().restore(write(load(source)()))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("hint", "factory"),
    [
        ("list[int]", "list"),
        ("Counter[str]", "Counter"),
        ("dict[str, set[str]]", "lambda: {'a': {'b', 'c'}}"),
        ("Decimal", "lambda: Decimal('1.5')"),
        ("datetime", "lambda: datetime.fromtimestamp(0, UTC)"),
        ("Limits", "Limits"),
    ],
)
def test_a_constant_factory_needs_none(hint, factory):
    """Stored records get its value."""
    state_machine = with_field(types.DATACLASS, hint, factory)()
    expected = [each.c for each in state_machine.x]
    state_machine.restore(written(load(types.DATACLASS)()))
    assert [each.c for each in state_machine.x] == expected


def test_a_migration_has_to_set_the_field():
    """Without stored records, there is nothing to set."""

    def migrating(result):
        method = f"migrates(from_version=1)(lambda _, state: {{'x': {result}}})"
        return with_field(
            f"{types.DATACLASS}\n    snapshot_version = 2\n    convert = {method}", "UUID", "uuid.uuid4"
        )()

    data = written(load(types.DATACLASS)())
    with pytest.raises(ValueError, match=REFUSAL):
        restore_snapshot(migrating("state['x']"), version=1, data=data)
    restore_snapshot(migrated := migrating("[each | {'c': UUID(int=7)} for each in state['x']]"), version=1, data=data)
    assert migrated.x[0].c.int == 7
    migrated.restore(written(load(edited(types.DATACLASS, "Rec(1, 2)", ""))()))
    assert migrated.x == []
