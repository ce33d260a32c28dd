"""A value that a command stores is restored unchanged from a snapshot, or rejected when it is stored."""

import copy
import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from octopii.errors import CommandError
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.typed import TypedStateMachine, command, query
from octopii.typed.fields import values

_FOR_COMMANDS = (Counter, OrderedDict, defaultdict, timedelta, ZoneInfo)  # names that the code of commands uses


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Frozen(msgspec.Struct, frozen=True):
    price: float
    tags: tuple[str, ...] = ()


class Open(msgspec.Struct):
    price: float
    tags: list[str] = []


@dataclass
class Plain:
    count: int
    more: dict[str, float] = field(default_factory=dict)


@dataclass
class Derived(Plain):
    extra: int = 0


Small = Annotated[int, msgspec.Meta(ge=0, le=9)]


class State(TypedStateMachine, transactional=False):
    """One field of each type, and a command that runs code from a test."""

    total: float = 0
    count: int = 0
    small: Small = 0
    note: str | None = None
    when: datetime = datetime(2020, 1, 1)
    colour: Colour = Colour.RED
    struct: Open = Open(0)
    plain: Plain = Plain(0)
    stock: dict[str, int]
    prices: dict[str, float]
    limits: dict[str, Small]
    structs: dict[str, Open]
    frozen: list[Frozen]
    plains: list[Plain]
    pairs: dict[tuple[int, int], Colour]
    nested: dict[str, dict[int, list[float]]]
    rows: list[list[Open]]
    words: set[str]
    numbers: set[int]
    groups: dict[str, set[int]]
    recent: deque[float] = deque(maxlen=3)
    waiting: deque[Plain]


class Sample(State):
    """Its command runs code from a test."""

    @command
    def run(self, code: str) -> str:
        names: dict[str, Any] = {**globals(), "self": self}
        exec(code, names)
        return repr(plain(names.get("result")))


def look(state_machine: Any) -> str:
    """Return all of the state that a command can see, in the same order."""
    return repr([(name, plain(getattr(state_machine, name))) for name in State.__annotations__])


def plain(value: Any) -> Any:
    """Return the value with the names of all its types."""
    if isinstance(value, dict):
        return "dict", [(plain(key), plain(item)) for key, item in value.items()]
    for kind in (set, frozenset, list, deque, tuple):
        if isinstance(value, kind):
            return kind.__name__, [plain(item) for item in value], getattr(value, "maxlen", None)
    return type(value).__name__, repr(value)


def run(state_machine: Sample, code: str) -> str | type[Exception]:
    """Return the result of a command with this code, or the type of its exception."""
    try:
        return Sample.run.decode(state_machine.apply(Sample.run.encode(code)))
    except Exception as error:  # noqa: BLE001  (whatever it is, all replicas have to raise the same)
        return type(error)


def restored(state_machine: TypedStateMachine) -> Any:
    made = type(state_machine)()
    made.restore(memoryview(b"".join(SnapshotChunks(state_machine.snapshot()))))
    return made


REFUSED = {
    "self.stock['a'] = True": r"stock cannot hold True: Expected `int`, got `bool`.*its declared type, int",
    "self.count = 1.5": r"count cannot hold 1\.5",
    "self.words.add(None)": r"words cannot hold None",
    "self.limits.update(a=10)": r"limits cannot hold 10: Expected `int` <= 9",
    "self.small = -1": r"small cannot hold -1",
    "self.count = 1 << 64": r"count cannot hold 184467\d+: can't serialize",
    "self.words.add('\\ud800')": r"words cannot hold '\\ud800'",
    "self.stock[1] = 1": r"stock cannot hold 1: Expected `str`",
    "self.plains.append(Derived(1))": r"plains cannot hold Derived.*return it as Plain",
    "self.stock = defaultdict(int)": r"stock cannot hold defaultdict",
    "self.stock = Counter('a')": r"stock cannot hold Counter",
    "self.nested['a'] = OrderedDict()": r"nested cannot hold OrderedDict",
    "self.nested['a'] = {1: (1.0,)}": r"nested cannot hold {1: \(1\.0,\)}: a snapshot would return it as {1: \[1\.0\]}",
    "self.recent = deque([1.0])": r"recent has maxlen=3, which cannot change",
    "self.structs['a'].tags.append(1)": r"structs cannot hold Open.*Expected `str`",
    "self.plain.count = None": r"plain cannot hold Plain",
    "self.last = 1": r"Sample does not declare last.*`last: <type>`",
    "del self.count": r"count is a field of the state and cannot be deleted",
}


@pytest.mark.parametrize("code", REFUSED)
def test_what_would_not_come_back_is_refused_by_the_command_that_stores_it(code: str) -> None:
    """The error has field, value and remedy. The state keeps its old value and can be restored."""
    state_machine = Sample()
    run(state_machine, "self.structs['a'] = Open(1.5, ['x'])")
    before = look(state_machine)
    with pytest.raises(TypeError, match=REFUSED[code]):
        state_machine.apply(Sample.run.encode(code))
    assert look(state_machine) == before == look(restored(state_machine))


def test_a_value_that_is_spoilt_after_it_was_stored_is_refused_too() -> None:
    """Values are checked again at the end of the command. The state keeps the valid value."""
    state_machine = Sample()
    with pytest.raises(TypeError, match=r"structs cannot hold Open.*Expected `float`"):
        state_machine.apply(Sample.run.encode("item = self.structs['a'] = Open(1); item.price = 'much'"))
    assert state_machine.structs == {"a": Open(1.0)}
    assert look(state_machine) == look(restored(state_machine))


@dataclass
class Line:
    count: int

    def __post_init__(self) -> None:
        assert self.count > 0


class Orders(TypedStateMachine, transactional=False):
    lines: list[list[Line]]
    numbers: list[list[int]]

    @command
    def empty_a_line(self) -> None:
        self.lines.append([line := Line(1)])
        line.count = 0

    @command
    def make_a_cycle(self) -> None:
        self.numbers.append(numbers := [1])
        numbers.append(numbers)


@pytest.mark.parametrize(("name", "error"), [("empty_a_line", AssertionError), ("make_a_cycle", RecursionError)])
def test_a_spoilt_value_does_not_stay_whatever_its_check_raises(name: str, error: type[Exception]) -> None:
    """Otherwise no later snapshot could be written or restored."""
    state_machine = Orders()
    with pytest.raises(error):
        state_machine.apply(getattr(Orders, name).encode())
    for each in (state_machine, restored(state_machine)):
        assert (each.lines, each.numbers) in [([[Line(1)]], []), ([], [[1]])]


KEPT = {
    "0 in a float": ["self.total = 0; self.prices['a'] = 0", "result = self.total"],
    "an int in a struct": ["self.frozen.append(Frozen(1)); self.structs['a'] = Open(2)"],
    "one object in two places": [
        "self.structs['a'] = self.structs['b'] = self.struct = one = Open(1, ['a']); self.rows.append([one, one])",
        "self.structs['a'].tags.append('b'); self.rows[0][0].price += 1",
    ],
    "a list that is changed after it was stored": [
        "bucket = []; self.nested['a'] = {1: bucket}; bucket.append(1)",
        "self.nested['a'][1].append(2)",
    ],
    "an object that moves": [
        "self.plains.extend([Plain(1), Plain(2), Plain(3)])",
        "self.waiting.append(self.plains.pop(0)); self.plains[0].count = 7",
        "for each in self.plains: each.count += 1",
        "self.plains.sort(key=lambda each: -each.count); self.plains.insert(1, Plain(9)); result = self.plains[::2]",
        "late = Plain(8); self.plains.append(late); self.plains.reverse(); late.count = 6",
        "self.waiting[-1].count = 5; self.waiting.rotate(); self.waiting.appendleft(self.plains[-1])",
    ],
    "the order of a set": [
        "self.numbers.update([8, 0, 16, 3, 24])",
        "self.numbers.discard(0); self.numbers.add(0); result = list(self.numbers - {3})",
        "self.groups.setdefault('a', set()).update([8, 0]); result = self.groups['a'].pop()",
        "self.words.update('hello world'); self.words.pop(); result = list(self.words | {'z'})",
    ],
    "the order of a dict": [
        "self.stock.update({f'{n}': n for n in range(9)})",
        "self.stock.pop('3'); self.stock.update({'3': 1, '1': 5}); result = self.stock.popitem()",
        "self.structs.update({f'{n}': Open(n) for n in range(9)}); result = self.structs.popitem()",
    ],
    "a bounded deque": ["self.recent.extend(range(5))", "self.recent.appendleft(9)"],
    "time zones": [
        "self.when = datetime(2024, 3, 31, 1, tzinfo=ZoneInfo('Europe/Berlin')); result = self.when.hour",
        "result = self.when + timedelta(days=1)",
    ],
    "a command that raises": [
        "self.structs['a'] = Open(1)",
        "self.structs['a'].tags.append('b'); self.stock['missing']",
        "result = self.structs['a']",
    ],
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", KEPT)
def test_a_restored_replica_behaves_as_one_that_kept_running(name: str) -> None:
    """Results and states are the same, whether a replica is restored before each command or never."""
    live, other = Sample(), Sample()
    for code in KEPT[name]:
        other = restored(other)
        assert run(live, code) == run(other, code)
        assert look(live) == look(other) == look(restored(live))


# --- any types, any commands ------------------------------------------------------------------------------------

scalars = st.one_of(
    st.none(), st.booleans(), st.integers(-3, 3), st.integers(), st.floats(), st.text(max_size=3), st.binary(max_size=2)
)  # fmt: skip
leaves: dict[Any, st.SearchStrategy[Any]] = {
    int: st.integers(-9, 9),
    float: st.floats(allow_nan=False) | st.integers(-3, 3),
    str: st.text(max_size=3),
    bool: st.booleans(),
    Small: st.integers(0, 9),
    Colour: st.sampled_from(Colour),
    Frozen: st.builds(Frozen, st.integers(0, 3)),
    Open: st.builds(Open, st.integers(0, 3), st.lists(st.just("t"), max_size=2)),
    Plain: st.builds(Plain, st.integers(0, 3), st.just({"a": 1})),
    tuple[int, float]: st.tuples(st.integers(0, 3), st.integers(0, 3)),
}
KEYS = (int, str, Colour, Frozen)


@st.composite
def types(draw: st.DrawFn, depth: int = 2) -> tuple[Any, st.SearchStrategy[Any]]:
    """Return a type, and a strategy for its values."""
    kind = draw(st.sampled_from(["leaf", "dict", "list", "set"] if depth else ["leaf"]))
    if kind == "leaf":
        hint = draw(st.sampled_from(list(leaves)))
        return hint, leaves[hint]
    if kind == "set":
        hint = draw(st.sampled_from(KEYS))
        return set[hint], st.sets(leaves[hint], max_size=4)  # type: ignore[valid-type]
    hint, values = draw(types(depth=depth - 1))
    if kind == "list":
        return list[hint], st.lists(values, max_size=3)  # type: ignore[valid-type]
    key = draw(st.sampled_from(KEYS))
    return dict[key, hint], st.dictionaries(leaves[key], values, max_size=3)  # type: ignore[valid-type]


def change(at: Any, path: list[int], action: int, value: Any) -> Any:
    """Select a container within the state, and change it in one of all possible ways."""
    for step in path:
        items = list(at.values()) if isinstance(at, dict) else list(at) if isinstance(at, list) else []
        if not items or not isinstance(items[step % len(items)], dict | list | set | Open | Plain):
            break
        at = items[step % len(items)]
    if isinstance(at, Open):
        at.price = value if action % 2 else at.price + 1
    elif isinstance(at, Plain):
        at.more["x"] = value if action % 2 else 1
    elif isinstance(at, dict) and at:
        key = list(at)[action % len(at)]
        actions: list[Any] = [
            partial(at.pop, key),
            partial(at.update, {key: value}),
            at.popitem,
            partial(at.setdefault, key),
        ]
        return actions[action % 4]()
    elif isinstance(at, list):
        actions = [partial(at.append, value), partial(at.insert, 1, value), at.reverse, at.copy]
        return actions[action % 4]()
    elif isinstance(at, set) and at:
        actions = [partial(at.add, value), at.pop, at.copy, partial(at.update, [value])]
        return actions[action % 4]()
    return at


class Step(msgspec.Struct, frozen=True):
    """The effect of one random command."""

    place: str
    path: list[int]
    action: int
    value: Any

    def __call__(self, state_machine: Any) -> Any:
        value = copy.deepcopy(self.value)
        if self.place == "append":
            state_machine.first.append(value)
            state_machine.first += [value]
        elif self.place == "set":
            state_machine.second["a"] = state_machine.second["b"] = value
        return change(
            state_machine.second if self.place in ("second", "set") else state_machine.first,
            self.path,
            self.action,
            value,
        )


@pytest.mark.slow
@given(data=st.data())
def test_any_state_is_the_same_live_replayed_and_restored(data: st.DataObject) -> None:
    """One replica never stops, one replays the log, and one is restored before each command."""
    compare_replicas(data)


def compare_replicas(data: st.DataObject) -> None:
    item, items = data.draw(types())
    other_item, other_items = data.draw(types())
    steps = data.draw(
        st.lists(
            st.builds(
                Step,
                st.sampled_from(["first", "second", "append", "set"]),
                st.lists(st.integers(0, 3), max_size=4),
                st.integers(0, 11),
                items | other_items | scalars,
            ),
            max_size=6,
        )
    )

    class Random(TypedStateMachine, transactional=False):
        first: list[item]  # type: ignore[valid-type]
        second: dict[str, other_item]  # type: ignore[valid-type]

        @command
        def run(self, number: int) -> str:
            return repr(plain(steps[number](self)))

    def step(state_machine: Random, number: int) -> Any:
        try:
            return state_machine.apply(Random.run.encode(number))
        except Exception as error:  # noqa: BLE001  (whatever it is, all replicas have to raise the same)
            return type(error)

    def seen(state_machine: Random) -> str:
        return repr((plain(state_machine.first), plain(state_machine.second)))

    live, replayed, other = Random(), Random(), Random()
    for number in range(len(steps)):
        other = restored(other)
        assert step(live, number) == step(other, number)
        assert seen(live) == seen(other)
    for number in range(len(steps)):
        step(replayed, number)
    assert seen(replayed) == seen(live) == seen(restored(live))


def _kept_as_it_is(_: Any, value: Any, may_recompute=None) -> Any:
    return value


FAULTS: dict[str, tuple[Any, str, Any]] = {
    "what is stored does not go through its declared type": (values.DeclaredType, "by_codec", _kept_as_it_is),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_comparison_of_replicas_finds_known_faults(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a known bug, a snapshot cannot be restored, or the restored replica differs."""
    monkeypatch.setattr(*FAULTS[fault])
    compare = settings(phases=[Phase.generate], database=None)(given(data=st.data())(compare_replicas))
    with pytest.raises((AssertionError, TypeError, ValueError, RecursionError, ExceptionGroup)):
        compare()


# --- declarations, queries, direct calls ------------------------------------------------------------------------


def declared(hint: Any) -> type[TypedStateMachine]:
    return type("Declared", (TypedStateMachine,), {"__annotations__": {"field": hint}, "__module__": __name__})


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (list[Any], "Any, which snapshots cannot restore; declare the type"),
        (list, r"a list needs item types, for example list\[int\]"),
        (Counter, r"a Counter needs item types, for example Counter\[str\]"),
    ],
)
def test_types_that_cannot_be_kept_are_refused_in_the_declaration(hint: Any, text: str) -> None:
    """Creating the first instance raises an error with the remedy."""
    with pytest.raises(TypeError, match=rf"Declared\.field.*{text}"):
        declared(hint)()


def test_results_are_of_their_declared_type() -> None:
    """An integer becomes a float on every replica if that is declared. Other wrong types raise an error."""

    class Results(TypedStateMachine, transactional=False):
        @command
        def half(self, of: int) -> float:
            return of // 2

        @command
        def name(self) -> str:
            return 5  # type: ignore[return-value]

    state_machine = Results()
    assert repr(Results.half.decode(state_machine.apply(Results.half.encode(4)))) == "2.0"
    assert state_machine.apply(Results.half.encode(4)) == msgspec.msgpack.encode(2.0)
    with pytest.raises(TypeError, match=r"Results\.name\(\) returned 5.*Expected `str`"):
        state_machine.apply(Results.name.encode())


def test_only_commands_change_the_state_of_a_running_node() -> None:
    """Direct changes by the program would be lost, so they raise an error. So do changes by queries."""

    class Inventory(TypedStateMachine, transactional=False):
        stock: dict[str, int]
        items: list[Open]

        @command
        def add(self, item: str, count: int) -> int:
            self.stock[item] = self.stock.get(item, 0) + count
            return self.stock[item]

        @command
        def add_twice(self, item: str) -> int:
            return self.add(item, 1) + self.add(item, 1)

        @query
        def spoil(self) -> None:
            self.stock["a"] = 1

        @query
        def count(self, item: str) -> int:
            return self.stock.get(item, 0)

        def compact(self) -> None:
            self.stock.clear()

    state_machine = Inventory()
    assert state_machine.add("pears", 1) == 1
    driver = ClockDriver(state_machine)
    with pytest.raises(
        RuntimeError, match=r"Inventory\.add\(\) was called.*`await node\.call\(Inventory\.add, \.\.\.\)`"
    ):
        state_machine.add("pears", 1)
    with pytest.raises(RuntimeError, match="only a command can change the state"):
        state_machine.stock["pears"] = 7
    driver.enter_entry(1, 1, 1.0)
    assert Inventory.add_twice.decode(state_machine.apply(Inventory.add_twice.encode("pears"))) == 5
    with pytest.raises(RuntimeError, match="only a command can change the state"):
        state_machine.stock["pears"] = 7
    with pytest.raises(RuntimeError, match="only a command can change the state"):
        state_machine.query(Inventory.spoil.encode())
    assert state_machine.count("pears") == 3
    state_machine.compact()
    assert state_machine.stock == {}
    with pytest.raises(CommandError):
        state_machine.apply(b"")


def test_a_snapshot_stays_as_it_was_while_commands_go_on() -> None:
    """Later commands do not change it, not even within nested containers and structs."""
    state_machine = Sample()
    run(state_machine, "self.nested['a'] = {1: [1]}; self.structs['a'] = Open(1); self.groups['a'] = {1}")
    run(state_machine, "self.nested['a'][1].append(2); self.rows.append([Open(3)])")
    before, view = look(state_machine), state_machine.snapshot()
    run(state_machine, "self.nested['a'][1].append(3); self.nested['a'][2] = []; self.groups['a'].add(5)")
    run(state_machine, "self.structs['a'].price = 9; self.rows[0].append(Open(4)); self.rows[0].pop(0)")
    old = Sample()
    old.restore(memoryview(b"".join(SnapshotChunks(view))))
    assert look(old) == before != look(state_machine)
