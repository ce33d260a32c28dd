"""Records with derived attributes, new defaults or untrackable parts are alike on live and restored replicas."""

import dataclasses
import struct
from collections import defaultdict

import msgspec
import pytest

from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.typed import TypedStateMachine, command
from octopii.typed.encoding.sorted_sets import SortedSet


@dataclasses.dataclass(unsafe_hash=True)
class Line:
    count: int


@dataclasses.dataclass
class Book:
    lines: list[Line]

    def __post_init__(self):
        self.sides, self.seen = {"buy": self.lines}, []
        for line in self.lines:
            line.book = self


@dataclasses.dataclass
class Tally:
    counts: dict[str, int]

    def __post_init__(self):
        self.counts = defaultdict(int, self.counts)


class Priced(msgspec.Struct):
    count: int
    fee: float = 0


class Base(TypedStateMachine, transactional=False):
    @command
    def run(self, code: str) -> str:
        return repr(eval(code, {"it": self.it, "self": self, "Line": Line, "struct": struct}))


def declared(hint, default, **options):
    return type(Base)("Unusual", (Base,), {"__annotations__": {"it": hint}, "it": default}, **options)


def restored(cls, snapshot):
    state_machine = cls()
    state_machine.restore(memoryview(b"".join(SnapshotChunks(snapshot))))
    return state_machine


def effect(state_machine, code):
    state_machine.clock.octopii_environment.effects.sums = writes = {}
    return state_machine.run(code), sum(writes.values()) % 2**64


@pytest.mark.parametrize(
    ("default", "code", "expected"),
    [
        (Book([]), "it.sides['buy'].append(Line(1))", Book([Line(1), Line(1)])),
        (Book([]), "it.seen.append(1), len(it.seen)", Book([])),
        (Book([Line(1), Line(2)]), "it.lines[0].book.lines.pop()", Book([])),
        (Tally({}), "it.counts.update(a=it.counts['a'] + 1)", Tally({"a": 2})),
    ],
)
def test_what_post_init_derives_is_tracked(default, code, expected):
    """Writes through it count, stay out of an earlier snapshot, and have the same hash after a restore."""
    cls = declared(type(default), default)
    live = cls()
    first = live.snapshot()
    for _ in range(2):
        assert effect(restored(cls, live.snapshot()), code) == effect(live, code)
    assert (live.it, restored(cls, first).it) == (expected, default)


def test_the_default_of_a_new_field_has_its_declared_type():
    """Otherwise the next restore would change the record and its hash."""
    cls = declared(list[Priced], [])
    live = restored(cls, declared(list[Line], [Line(1)])().snapshot())
    assert effect(restored(cls, live.snapshot()), "it.pop()") == effect(live, "it.pop()")


@pytest.mark.parametrize(
    ("hint", "default", "code"),
    [
        (bytearray, bytearray(1), "struct.pack_into('B', it, 0, 7)"),
        (set[Line], {Line(1)}, "setattr(next(iter(it)), 'count', 2)"),
    ],
)
def test_what_can_change_unnoticed_is_refused_or_saved_at_once(hint, default, code):
    """A transaction could not undo it. Without the keyword, it stays out of an earlier snapshot."""
    with pytest.raises(TypeError, match="can change unnoticed"):
        declared(hint, default, transactional=True)()
    live = declared(hint, default)()
    before = live.snapshot()
    live.run(code)
    assert restored(type(live), before).it == default


def test_cluster_version_1_begins_with_the_sets_of_release_1_0():
    """The order of colliding integers follows from the order of their insertion."""
    live = declared(frozenset[int], frozenset([16, 0]))()
    ClockDriver(live).set_cluster_version(1, {})
    assert Base.run.decode(live.apply(Base.run.encode("list(it)"))) == "[16, 0]"


def test_a_sorted_set_pops_its_first_item_after_any_change():
    """It remembers its order between two calls."""
    items = SortedSet(range(5, 10))
    popped = [items.pop()]
    for change in (lambda: items.add(1), lambda: items.discard(6), lambda: items.update([2])):
        change()
        popped.append(items.pop())
    assert popped == [5, 1, 7, 2]
