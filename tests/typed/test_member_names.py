"""A migration that compares a name with its member or value keeps its answer, warns, and may be refused."""

import re
from contextlib import nullcontext

import pytest

from octopii.machine_api.snapshot_options import RESTORE, RestoreOptions
from octopii.state_machine import SnapshotChunks, restore_snapshot
from octopii.testing import migrate_state
from tests.typed.edits import load

TEXT = "class Status(str, Enum): OPEN = 'open'; PAID = 'paid'"
PLAIN = "class Status(Enum): OPEN = 'open'; PAID = 'paid'"
NUMBERS = "class Status(IntEnum): OPEN = 1; PAID = 2"
FROM_ZERO = "class Status(IntEnum): PAID = 0; OPEN = 1"
SWAPPED = "class Status(str, Enum): OPEN = 'PAID'; PAID = 'OPEN'"

OLD = """
class App(TypedStateMachine, transactional=False):
    orders: list[Status] = list(Status)
"""
NEW = """
from copy import deepcopy
from pickle import dumps, loads
class App(TypedStateMachine, transactional=False):
    snapshot_version = 2
    orders: list[str]
    @migrates(from_version=1, enums="names")
    def keep(self, state):
        print("run")
        return dict(orders=[x for x in state["orders"] if {}])
"""


def kept(enum, condition, *, new_enum=None, before_switch=False):
    new = load((new_enum or enum) + NEW.format(condition))()
    data = bytes(SnapshotChunks(load(enum + OLD)().snapshot()))
    with RESTORE.given(
        new.clock.octopii_environment, RestoreOptions(is_before_switch=before_switch, needs_enum_choice=True)
    ):
        restore_snapshot(new, version=1, data=memoryview(data))
    return new.orders


def warns():
    return pytest.warns(RuntimeWarning, match="write 'PAID' instead of")


mistakes = pytest.mark.parametrize(
    ("enum", "condition"),
    [
        (TEXT, "x == Status.PAID"),
        (TEXT, "x == 'paid'"),
        (TEXT, "'paid' == x"),
        (TEXT, "not x != 'paid'"),
        (TEXT, "x in ('paid', 'sent')"),
        (TEXT, "deepcopy(x) == 'paid'"),
        (TEXT, "loads(dumps(x, protocol=0)) == 'paid'"),
        (TEXT, "x == 'paid' and 1 / 0"),
        (PLAIN, "Status.PAID == x"),
        (PLAIN, "not x != Status.PAID"),
        (PLAIN, "x in {Status.PAID}"),
        (NUMBERS, "x == Status.PAID"),
        (NUMBERS, "x == 2"),
    ],
)


@mistakes
def test_a_mistaken_comparison_warns_and_stays_false(enum, condition):
    """The warning has the right spelling."""
    with warns():
        assert kept(enum, condition) == []


@mistakes
def test_a_mistake_that_decides_the_outcome_is_refused_before_a_switch(enum, condition):
    """That includes one that bypasses a branch which raises."""
    with warns(), pytest.raises(ValueError, match="decides the migrated state"):
        kept(enum, condition, before_switch=True)


@pytest.mark.parametrize("condition", ["x in ('paid', 'PAID')", "x == 'paid' or x == 'PAID'"])
def test_a_comparison_with_both_spellings_is_not_refused(condition):
    """The second run has the same result."""
    with warns():
        assert kept(TEXT, condition, before_switch=True) == ["PAID"]


@pytest.mark.parametrize(
    ("enum", "condition"),
    [
        (TEXT, "x == 'PAID'"),
        (TEXT, "x.lower() == 'paid'"),
        (TEXT, "type(x)(x.lower()) == 'paid'"),
        (TEXT, "Status[x] == Status.PAID"),
        (TEXT, "getattr(x, 'value', x) == 'PAID'"),
        (NUMBERS, "x not in (True, None, 'OPEN')"),
        (SWAPPED, "x == 'PAID'"),
        ("class Status(str, Enum): OPEN = 'OPEN'; PAID = 'PAID'", "x == Status.PAID"),
    ],
)
def test_a_correct_migration_runs_once_without_a_warning(enum, condition, capsys):
    """A value may be the name of the same member, or of another."""
    assert kept(enum, condition, before_switch=True) == ["PAID"]
    assert capsys.readouterr().out == "run\n"


@pytest.mark.parametrize(("enum", "expectation"), [(TEXT, warns), (NUMBERS, nullcontext)])
def test_a_renamed_member_is_known_by_its_text_but_not_by_its_number(enum, expectation):
    """A number moves to another member if one is inserted."""
    with expectation():
        kept(enum, "x == Status.DONE", new_enum=enum.replace("PAID", "DONE"))


@pytest.mark.parametrize("empty", ["(None, 0, '')", "(0, '', None)", "[0, None]", "('', 0)"])
def test_a_filter_of_empty_values_runs_once_without_a_warning(empty, capsys):
    """It keeps the member whose value is 0, as its author expects."""
    assert kept(FROM_ZERO, f"x not in {empty}", before_switch=True) == ["PAID", "OPEN"]
    assert capsys.readouterr().out == "run\n"


@pytest.mark.parametrize(
    "condition",
    [
        "x == 0",
        "x == 1",
        "x in (None, 1, '')",
        "x in (None, Status.PAID, '')",
        "x in (False, 0, 'none')",
        "x in (None, 0, '') or x == 0",
        "x not in (None, 0, '') and x == 1",
        "x != 0 and loads(dumps(x)) not in (None, '')",
        "x != 0 and loads(dumps(x)) not in (None, 0, '')",
    ],
)
def test_a_mistaken_number_is_refused_unless_it_is_the_zero_of_such_a_filter(condition):
    """A filter excuses neither another comparison of its value, nor that of an equal value."""
    with pytest.warns(RuntimeWarning), pytest.raises(ValueError, match="decides the migrated state"):
        kept(FROM_ZERO, condition, before_switch=True)


def test_a_filter_of_empty_values_does_not_make_a_harmless_mistake_decisive():
    """The trial for the comparison with both spellings leaves the filter as it is."""
    with pytest.warns(RuntimeWarning, match="write 'OPEN' instead of 1"):
        assert kept(FROM_ZERO, "x not in (0, None) and x in (1, 'OPEN', 'PAID')", before_switch=True)


def test_a_migration_that_release_1_5_has_accepted_still_loads():
    """Here the mistake and the filter cancel out if both match. A node may have switched with this result."""
    with warns():
        assert kept(FROM_ZERO, "x not in (None, 0, '') and x == Status.PAID", before_switch=True) == []


@pytest.mark.parametrize(
    ("condition", "advice", "rewrite", "meant"),
    [
        ("x == 0", r"write (\S+) instead of 0", "x == {}", ["PAID"]),
        ("x is not None and x != 0", r"write `value in (.*?)`", "x not in {}", ["PAID", "OPEN"]),
    ],
)
def test_the_rewrite_in_a_refusal_does_what_the_author_has_meant(condition, advice, rewrite, meant):
    """A comparison with 0 may ask for a member, or for an empty value."""
    with warns(), pytest.raises(ValueError, match=advice) as refusal:
        kept(FROM_ZERO, condition, before_switch=True)
    rewritten = rewrite.format(re.search(advice, str(refusal.value))[1])
    assert kept(FROM_ZERO, rewritten, before_switch=True) == meant


def test_a_migration_that_raises_warns_too():
    """The mistake is probably the reason."""
    with warns(), pytest.raises(ValueError, match="not in list"):
        kept(TEXT, "state['orders'].index('paid')")


@pytest.mark.usefixtures("warnings_reach_the_log")
def test_the_warning_does_not_fail_a_program_that_makes_warnings_errors(caplog):
    """It is logged instead."""
    assert kept(TEXT, "x == 'paid'") == []
    assert "write 'PAID' instead of 'paid'" in caplog.text


RECORDS = """
class Order(NamedTuple):
    status: Status | None
    note: str = ""
class App(TypedStateMachine, transactional=False):
    snapshot_version = 2
    x: dict[Status, list[tuple[str, Order]]]
    keep = migrates(from_version=1, enums="names")(lambda self, state: state)
    def given(self): return dict(x={})
"""


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("{Status.PAID: []}", "no node passes instances of Status"),
        ("{'paid': []}", "a node passes its name, 'PAID'"),
        ("{'OPEN': [('', dict(status='paid'))]}", "a node passes its name, 'PAID'"),
        ("{'OPEN': [('', Order(None))]}", "no node passes instances of Order"),
        ("{'OPEN': [('paid', dict(status='PAID', note='paid'))]}", None),
    ],
)
def test_migrate_state_warns_of_plain_values_that_no_node_would_pass(value, text):
    """Text that only looks like the value of a member is fine where no enum is declared."""
    new = load(TEXT + RECORDS.format(value))()
    with pytest.warns(RuntimeWarning, match=re.escape(text)) if text else nullcontext():
        assert migrate_state(new, new.given(), from_version=1).x


def test_migrate_state_needs_the_version_of_plain_values():
    """Only an instance knows its own."""
    with pytest.raises(TypeError, match="needs from_version"):
        migrate_state(load(TEXT + OLD)(), {})


def test_the_member_for_a_name_works_in_every_form():
    """The warning recommends it for the forms that cannot be detected."""
    assert kept(TEXT, "Status[x] is Status.PAID and Status[x] in {Status.PAID}", before_switch=True) == ["PAID"]


def test_the_advice_on_empty_values_is_not_given_for_a_member_whose_value_is_zero():
    """Its author has asked for that member."""
    with warns() as caught:
        kept(FROM_ZERO, "x == Status.PAID")
    assert "empty value" not in str(caught[0].message)


def test_a_zero_is_taken_for_a_filter_if_the_value_is_also_compared_with_none():
    """The manual states this limit: the comparisons are those of `x not in (None, "", 0)`."""
    assert kept(FROM_ZERO, "x not in (None, '') and x == 0", before_switch=True) == []
