"""Each migration gets enums in the form that it has chosen, whether it runs alone or after others."""

import itertools
import re
from contextlib import nullcontext

import pytest

from octopii import migrates
from octopii.state_machine import restore_snapshot
from octopii.testing import migrate_state
from tests.typed.edits import load, written, written_by_1_0

STATUS = "class Status(str, Enum): OPEN = 'open'; PAID = 'paid'\n"
RIGHT = "class Right(Flag): READ = 1; WRITE = 2\n"
ORDERS = "orders: dict[int, Status] = {1: Status.OPEN, 2: Status.PAID}"
MEMBERS, NAMES = "enums=[Status]", "enums='names'"


def program(fields, *steps, types=STATUS):
    """Return a class. Each step has the options of a migration, and statements that change `state` in place."""
    source = f"{types}\nclass App(Replicated):\n    snapshot_version = {len(steps) + 1}\n    {fields}\n"
    for version, (options, body) in enumerate(steps, 1):
        source += f"    @migrates(from_version={version}, {options})\n"
        source += f"    def step{version}(self, state):\n        {body}\n        return state\n"
    return load(source)


def seen(old, *steps, options, value="state['orders']", fields=None, types=STATUS, old_types=None):
    """Return the text of a value, as a last migration with these options gets it after the other steps."""
    last = (options, f"state['seen'] = repr({value})")
    new = program(f"{fields or old}\n    seen: str = ''", *steps, last, types=types)
    return migrate_state(new(), program(old, types=old_types or types)()).seen


AS_MEMBERS = "{1: <Status.OPEN: 'open'>, 2: <Status.PAID: 'paid'>}"
AS_NAMES = "{1: 'OPEN', 2: 'PAID'}"
FORMS = {MEMBERS: AS_MEMBERS, NAMES: AS_NAMES}


# --- one migration --------------------------------------------------------------------------------------------------


def keeping(options, condition):
    body = f"state['paid'] = [number for number, x in state.pop('orders').items() if {condition}]"
    return program("paid: list[int]", (options, body))()


@pytest.mark.parametrize("condition", ["x is Status.PAID", "x == 'paid'", "x in {Status.PAID}", "x.name == 'PAID'"])
def test_a_listed_enum_compares_as_in_the_rest_of_the_class(condition):
    assert migrate_state(keeping(MEMBERS, condition), program(ORDERS)()).paid == [2]


@pytest.mark.parametrize("old", [ORDERS, "orders: dict[int, Status]"], ids=["filled", "empty"])
def test_a_migration_of_an_enum_has_to_choose(old):
    with pytest.raises(ValueError, match=r'App\.step1\(\) .* enums=\[Status\] .* enums="names"'):
        migrate_state(keeping("", "x is Status.PAID"), program(old)())


def test_a_state_without_an_enum_needs_no_choice():
    new = program("status: Status = Status.OPEN", ("", "state['status'] = Status(state['status'])"))
    assert migrate_state(new(), program("status: str = 'paid'")()).status.name == "PAID"


def test_a_released_migration_opens_an_old_snapshot_with_names():
    restore_snapshot(new := keeping("", "x == 'PAID'"), version=1, data=written(program(ORDERS)()))
    assert new.paid == [2]


@pytest.mark.parametrize("enums", ["name", "members", [int], {"Status": int}, re.RegexFlag])
def test_another_choice_is_refused(enums):
    with pytest.raises(TypeError, match=r'such as \[Status\], or "names"'):
        migrates(from_version=1, enums=enums)


NESTED = f"""{STATUS}{RIGHT}
@dataclass(frozen=True)
class Key:
    status: Status
    note: str = "PAID"
class Model(BaseModel):
    status: Status = Status.OPEN
"""


@pytest.mark.parametrize("earlier", [[], [(NAMES, "pass")], [("enums=[Status, Right]", "pass")]])
@pytest.mark.parametrize(
    ("hint", "value", "plain"),
    [
        ("Status | None", "Status.PAID", "Status.PAID"),
        ("dict[Status, list[Status]]", "{Status.PAID: [Status.OPEN]}", "{Status.PAID: [Status.OPEN]}"),
        ("set[Status]", "{Status.PAID}", "{Status.PAID}"),
        ("tuple[str, Status]", "('paid', Status.PAID)", "('paid', Status.PAID)"),
        ("deque[Status]", "deque([Status.PAID])", "deque([Status.PAID])"),
        ("list[Key]", "[Key(Status.PAID)]", "[dict(status=Status.PAID, note='PAID')]"),
        ("list[Model]", "[Model()]", "[dict(status=Status.OPEN)]"),
        ("list[Right]", "[Right(0), Right.READ | Right.WRITE]", "[Right(0), Right(3)]"),
        ("frozenset[str]", "frozenset({'READ'})", "frozenset({'READ'})"),
    ],
)
def test_members_arrive_and_return_within_any_type(hint, value, plain, earlier):
    field = f"x: {hint} = {value}"
    last = ("enums=[Status, Right]", f"assert repr(state['x']) == repr({plain}), state")
    old = program(field, types=NESTED)()
    new = migrate_state(program(field, *earlier, last, types=NESTED)(), old)
    assert bytes(written(new)) == bytes(written(old))


@pytest.mark.parametrize("other", ["Color", "Status"])
def test_each_enum_needs_its_own_class(other):
    """The class of another enum does not do, even if it has the same members or the same name."""
    types = f"{STATUS}Other = Enum({other!r}, ['OPEN'])"
    with pytest.raises(ValueError, match="lists only Status for both"):
        seen(f"{ORDERS}\n    others: list[Other]", options=MEMBERS, types=types)


def test_an_enum_that_is_not_listed_is_refused():
    with pytest.raises(ValueError, match="gets the enum Right: add its class"):
        seen(f"{ORDERS}\n    rights: list[Right]", options=MEMBERS, types=STATUS + RIGHT)


def test_enums_with_one_name_are_told_apart_by_their_members():
    types = f"{STATUS}Other = Enum('Status', ['OPEN'])"
    old = f"{ORDERS}\n    other: Other = Other.OPEN"
    value = "(state['other'] is Other.OPEN, state['orders'][1] is Status.OPEN)"
    assert seen(old, options="enums=[Status, Other]", value=value, types=types) == "(True, True)"


def test_classes_that_cannot_be_told_apart_are_refused():
    with pytest.raises(ValueError, match="equally well"):
        seen(ORDERS, options="enums=[Status, Other]", types=f"{STATUS}Other = Status\n{STATUS}")


@pytest.mark.parametrize(
    ("types", "member"),
    [
        ("class Status(Enum): OPEN = 'open'; DONE = 'paid'", "Status.DONE"),
        ("class Status(Enum): PAID = 1; OPEN = 2", "Status.PAID"),
        ("class State(Enum): OPEN = 'open'; PAID = 'paid'\nStatus = State", "State.PAID"),
    ],
    ids=["renamed member", "other values", "renamed enum"],
)
def test_a_member_is_found_after_an_edit_of_its_enum(types, member):
    value, fields = f"state['orders'][2] is {member}", "orders: dict[int, Status]"
    assert seen(ORDERS, options=MEMBERS, value=value, fields=fields, types=types, old_types=STATUS) == "True"


CHANGED = STATUS.replace("Status", "OldStatus") + "class Status(Enum): OPEN = 1; DONE = 2"
CLOSE = "state['orders'] = {n: Status.DONE if x is OldStatus.PAID else x for n, x in state['orders'].items()}"


def test_a_member_that_the_class_has_lost_is_refused():
    with pytest.raises(ValueError, match=r"gets Status\.PAID, which Status lacks: list a class with the earlier"):
        seen(ORDERS, options=MEMBERS, fields="orders: dict[int, Status]", types=CHANGED, old_types=STATUS)


def test_a_snapshot_without_types_needs_them_for_members():
    data = written_by_1_0(load(f"{STATUS}class App(TypedStateMachine, transactional=False):\n    {ORDERS}")())
    with pytest.raises(ValueError, match=r'types={"orders"'):
        restore_snapshot(keeping(MEMBERS, "x is Status.PAID"), version=1, data=data)
    new = keeping(f"{MEMBERS}, types=dict(orders=dict[int, Status])", "x is Status.PAID")
    restore_snapshot(new, version=1, data=data)
    assert new.paid == [2]


@pytest.mark.parametrize(
    ("options", "value", "text"),
    [
        (MEMBERS, "Status.PAID", None),
        (MEMBERS, "'PAID'", "a node passes that member, Status.PAID"),
        ("enums=[]", "'paid'", None),
        ("", "'PAID'", "a deploy refuses the migration: add enums=[Status]"),
    ],
)
def test_migrate_state_compares_plain_values_with_the_choice(options, value, text):
    new = program(f"x: Status = Status.OPEN\n    def given(self): return dict(x={value})", (options, "pass"))()
    with pytest.warns(RuntimeWarning, match=re.escape(text)) if text else nullcontext():
        assert migrate_state(new, new.given(), from_version=1).x.name == "PAID"


# --- chains ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("choices", list(itertools.product(FORMS, repeat=3)), ids=str)
def test_each_migration_of_a_chain_gets_what_it_has_chosen(choices):
    steps = [(each, f"assert repr(state['orders']) == {FORMS[each]!r}") for each in choices[:-1]]
    assert seen(ORDERS, *steps, options=choices[-1]) == FORMS[choices[-1]]


@pytest.mark.parametrize(("first", "second"), list(itertools.product(FORMS, repeat=2)))
@pytest.mark.parametrize("made", ["Status.PAID", "'PAID'", "'paid'"])
def test_what_a_migration_stores_for_an_enum_arrives_in_the_form_of_the_next(made, first, second):
    assert seen(ORDERS, (first, f"state['orders'][2] = {made}"), options=second) == FORMS[second]


@pytest.mark.parametrize(
    ("options", "form"), [("enums=[Right]", "<Right.READ|WRITE: 3>"), (NAMES, "frozenset({'READ', 'WRITE'})")]
)
@pytest.mark.parametrize("step", [(NAMES, "state['x'] |= {'WRITE'}"), ("enums=[Right]", "state['x'] |= Right.WRITE")])
def test_a_changed_flag_arrives_in_the_form_of_the_next_migration(step, options, form):
    assert seen("x: Right = Right.READ", step, options=options, value="state['x']", types=RIGHT) == form


def test_a_flag_in_a_new_field_is_not_passed_as_a_set_of_names():
    step = ("", "state['x'] = frozenset({'READ'})")
    with pytest.raises(ValueError, match=r'types={"x"'):
        seen("n: int = 0", step, options="enums=[Right]", value="state.pop('x')", types=RIGHT)


@pytest.mark.parametrize(
    ("options", "form"), [(MEMBERS, "{1: <Status.OPEN: 1>, 2: <Status.DONE: 2>}"), (NAMES, "{1: 'OPEN', 2: 'DONE'}")]
)
def test_an_enum_may_change_between_two_migrations(options, form):
    """The first one lists a class with the earlier members, and passes one of them on."""
    step, fields = ("enums=[OldStatus]", CLOSE), "orders: dict[int, Status]"
    assert seen(ORDERS, step, options=options, fields=fields, types=CHANGED, old_types=STATUS) == form


TEXTS = "orders: dict[int, str] = {1: 'open', 2: 'paid'}"


@pytest.mark.parametrize("options", FORMS)
def test_text_stays_text_in_a_chain(options):
    assert seen(f"{TEXTS}\n    x: list[Status]", (NAMES, "pass"), options=options) == "{1: 'open', 2: 'paid'}"


def test_the_name_of_a_field_stays_text_in_a_chain():
    types = f"{STATUS}class Sums(TypedDict): paid: int"
    step = (NAMES, "state['sums'] = dict(paid=1)")
    fields = f"{ORDERS}\n    sums: Sums = Sums(paid=0)"
    assert seen(ORDERS, step, options=MEMBERS, value="state['sums']", fields=fields, types=types) == "{'paid': 1}"


@pytest.mark.parametrize("options", FORMS)
def test_text_that_may_have_become_an_enum_needs_its_type(options):
    """Either migration may be the one that changes the type. The remedy works for both."""
    with pytest.raises(ValueError, match=r"step2\(\) gets 'open' in the field 'orders', .* types={\"orders\""):
        seen(TEXTS, ("", "pass"), options=options, fields=ORDERS)
    for hint, form in {"Status": FORMS[options], "str": "{1: 'open', 2: 'paid'}"}.items():
        typed = f"{options}, types=dict(orders=dict[int, {hint}])"
        assert seen(TEXTS, ("", "pass"), options=typed, fields=ORDERS) == form


def test_types_that_the_earlier_result_does_not_fit_are_refused():
    with pytest.raises(ValueError, match=r"step2\(\) gets a state that does not fit its types"):
        seen(ORDERS, (NAMES, "pass"), options=f"{MEMBERS}, types=dict(orders=int)")


@pytest.mark.parametrize(
    ("old", "step"),
    [(ORDERS, (MEMBERS, "pass")), (ORDERS, (NAMES, "pass")), (TEXTS, ("", "state['orders'] = {1: Status.PAID}"))],
)
def test_a_later_migration_has_to_choose_too(old, step):
    with pytest.raises(ValueError, match=r"App\.step2\(\) .* enums=\[Status\]"):
        seen(old, step, options="", fields=ORDERS)


@pytest.mark.parametrize(
    ("old", "step"),
    [
        (ORDERS, (MEMBERS, "state['orders'] = {number: x.name for number, x in state['orders'].items()}")),
        (TEXTS, ("", "state['orders'] = {number: x.upper() for number, x in state['orders'].items()}")),
    ],
)
def test_a_later_migration_has_to_choose_if_it_gets_names_as_plain_text(old, step):
    with pytest.raises(ValueError, match=r"App\.step2\(\) .* enums=\[Status\]"):
        seen(old, step, options="", fields=ORDERS)
    assert seen(old, step, options=NAMES, fields=ORDERS) == AS_NAMES


def test_a_migration_after_the_last_enum_has_gone_needs_no_choice():
    step = (MEMBERS, "state['orders'] = {number: x.value for number, x in state['orders'].items()}")
    assert seen(ORDERS, step, options="", fields=TEXTS) == "{1: 'open', 2: 'paid'}"


@pytest.mark.parametrize(
    ("first", "second", "form"),
    [
        (("", "state['orders'][2] = Status.PAID"), "", "{1: 'OPEN', 2: <Status.PAID: 'paid'>}"),
        (("", "pass"), MEMBERS, AS_MEMBERS),
        ((MEMBERS, "pass"), "", AS_NAMES),
    ],
    ids=["both", "first", "second"],
)
def test_released_migrations_in_a_chain_get_what_they_got(first, second, form):
    new = program(f"{ORDERS}\n    seen: str = ''", first, (second, "state['seen'] = repr(state['orders'])"))()
    restore_snapshot(new, version=1, data=written(program(ORDERS)()))
    assert new.seen == form
