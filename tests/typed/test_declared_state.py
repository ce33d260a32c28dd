"""The state that a class body declares, and what `__init__` may do with it."""

from collections import deque
from typing import Any

import msgspec
import pytest

from octopii import Replicated
from octopii.machines import CompositeStateMachine
from octopii.state_machine import SnapshotChunks
from octopii.typed import TypedStateMachine


class Point(msgspec.Struct, frozen=True):
    x: int
    y: int


class Base(TypedStateMachine, transactional=False):
    tags: set[str]
    limit: int
    points: "list[Later]"
    last: deque[tuple[int, str]]

    def __init__(self, limit: int = 3) -> None:
        self.limit = limit


class Wide(Base):
    pairs: dict[tuple[int, int], Point]
    note: str | None = None
    count: int = 5

    def __init__(self) -> None:
        super().__init__(7)
        self.count = 0


class Later(msgspec.Struct):
    n: int


def written(state_machine: TypedStateMachine) -> bytes:
    return b"".join(SnapshotChunks(state_machine.snapshot()))


def test_types_come_back_as_they_were() -> None:
    """Structs, tuples and deques are restored with their types, also from a base class and in blocks."""
    state_machine = Wide()
    state_machine.points.append(Later(1))
    state_machine.last.append((1, "a"))
    state_machine.pairs[1, 2] = Point(3, 4)
    state_machine.tags.add("t")
    state_machine.count, state_machine.note = 9, "n"
    copy = Wide()
    copy.restore(memoryview(written(state_machine)))
    own = {name: value for name, value in vars(copy).items() if name not in ("_init_arguments", "clock")}
    assert own == {
        "tags": {"t"},
        "limit": 7,
        "points": [Later(1)],
        "last": deque([(1, "a")]),
        "pairs": {(1, 2): Point(3, 4)},
        "count": 9,
        "note": "n",
    }


def test_a_field_that_was_added_gets_what_a_new_instance_has() -> None:
    """A snapshot of an earlier program lacks the field. It gets the value that a new instance has."""
    state_machine = Base(4)
    state_machine.points.append(Later(1))
    later = Wide()
    later.pairs[1, 2] = Point(3, 4)
    later.note, later.count = "old", 77
    later.restore(memoryview(written(state_machine)))
    assert (later.limit, later.points) == (4, [Later(1)])
    assert later.pairs == {}
    assert later.note is None
    assert later.count == 0


def test_init_sets_only_what_the_class_body_declares() -> None:
    """The first instance raises the error, not the first snapshot."""

    class Forgetful(TypedStateMachine, transactional=False):
        def __init__(self) -> None:
            self.cache = {}

    with pytest.raises(TypeError, match=r"Forgetful does not declare cache.*`cache: <type>` in the class body"):
        Forgetful()


@pytest.mark.parametrize("base", [Replicated, TypedStateMachine])
@pytest.mark.parametrize("is_part", [False, True])
def test_an_annotation_in_init_declares_nothing(base, is_part) -> None:
    class Shop(base):
        def __init__(self) -> None:
            self.stock: dict[str, int] = {}

    create = (lambda: CompositeStateMachine({"shop": Shop})) if is_part else Shop
    with pytest.raises(TypeError, match=r"Shop does not declare stock.*`stock: <type>` in the class body"):
        create()


def test_attributes_that_are_no_state_are_left_alone() -> None:
    """Properties store into declared fields. A class that writes its own snapshots may have any attribute."""

    class Behind(TypedStateMachine, transactional=False):
        real: int = 0

        def _set(self, value: int) -> None:
            self.real = value

        shown = property(lambda self: self.real, _set)

        def __init__(self) -> None:
            self.shown = 4

    class ByHand(TypedStateMachine, transactional=False):
        def __init__(self) -> None:
            self.anything = object()

        def snapshot(self) -> Any:
            return b"mine"

        def restore(self, data: memoryview) -> None:
            assert bytes(data) == b"mine"

    state_machine = Behind()
    copy = Behind()
    copy.real = 0
    copy.restore(memoryview(written(state_machine)))
    assert copy.real == 4
    ByHand().restore(memoryview(written(ByHand())))


def test_a_field_without_a_value_is_refused_at_construction() -> None:
    """An annotation alone gives no value, so a snapshot would lack the field."""

    class Half(TypedStateMachine, transactional=False):
        total: int

        def __init__(self, full: bool) -> None:
            if full:
                self.total = 1

    written(Half(True))
    with pytest.raises(TypeError, match=r"Half\.total has no value: give it a default in the class body, or set it"):
        Half(False)


def test_annotations_that_mean_nothing_are_named() -> None:
    """The error names a type that cannot be found or stored, or a reserved name."""

    class Local(msgspec.Struct):
        n: int

    class Hidden(TypedStateMachine, transactional=False):
        it: "list[Local]"

    with pytest.raises(TypeError, match=r"Hidden: cannot resolve an annotation.*Local.*module level"):
        Hidden()

    class Unfit(TypedStateMachine, transactional=False):
        it: complex = 1j

    with pytest.raises(TypeError, match=r"Unfit\.it cannot be part of a snapshot"):
        Unfit()

    class Taken(TypedStateMachine, transactional=False):
        compact: dict[str, int]  # type: ignore[assignment]

    with pytest.raises(TypeError, match=r"Taken\.compact: this is a name of StateMachine"):
        Taken()


def test_settings_of_a_class_may_be_annotated() -> None:
    """`snapshot_version` and the like are not part of the state, even with an annotation."""

    class Second(Wide):
        snapshot_version: int = 2

    assert b"snapshot_version" not in written(Second())
