"""State that `__init__` declares, as in 0.1."""

import threading
from collections import deque

import msgspec
import pytest

from octopii import TypedStateMachine, command


class Point(msgspec.Struct):
    x: int


def snapshot_bytes(state_machine):
    return b"".join(state_machine.snapshot()())


def test_annotations_in_init_declare_state():
    """Values of a class and its base return from a snapshot with their types. The warning points at the program."""

    class Base(TypedStateMachine):
        def __init__(self, limit=2):
            self.origin: Point = Point(0)
            if limit:
                self.last: deque[tuple[int, str]] = deque(maxlen=limit)

    class Shop(Base):
        count: int = 0

        def __init__(self):
            super().__init__()
            self.points: "dict[str, Point]" = {}  # noqa: UP037
            self.note: str = """a line
at the margin"""

        @command
        def set(self, x: int) -> None:
            self.origin.x = self.count = x
            self.last.append((x, "set"))
            self.points[str(x)] = Point(x)

    with pytest.warns(DeprecationWarning, match=r"Base: .*\(self.origin, self.last\).*class body") as caught:
        Base()
    assert caught[0].filename == __file__
    with pytest.warns(DeprecationWarning, match="self.origin, self.last, self.points, self.note"):
        shop, copy = Shop(), Shop()
    shop.set(1)
    shop.set(2)
    copy.restore(memoryview(snapshot_bytes(shop)))
    assert (copy.origin, copy.count, dict(copy.points)) == (Point(2), 2, {"1": Point(1), "2": Point(2)})
    copy.set(3)
    assert list(copy.last) == [(2, "set"), (3, "set")]


def test_classes_of_1_0_get_no_new_state():
    """An annotation declares nothing if it repeats the class body, or belongs to a property or to own snapshots."""

    class Plain(TypedStateMachine):
        total: int = 4

    class Repeats(Plain):
        shown = property(None, lambda self, value: setattr(self, "total", value))

        def __init__(self):
            self.total: float = 3
            self.shown: int = 4

    class ByHand(TypedStateMachine):
        def __init__(self):
            self.lock: threading.Lock = threading.Lock()

        def snapshot(self):
            return b""

    assert snapshot_bytes(Repeats()) == snapshot_bytes(Plain())
    assert not ByHand().lock.locked()


def test_a_snapshot_that_would_lack_the_state_of_0_1_is_reported():
    """0.1 saved these attributes in `super().snapshot()`, and 1.0 does not."""

    class Wraps(TypedStateMachine):
        def __init__(self):
            self.total: int = 0

        def snapshot(self):
            return super().snapshot()

    with pytest.warns(RuntimeWarning, match=r"does not save self\.total"):
        Wraps()


def test_without_source_the_error_names_the_class_body():
    """No type is guessed."""
    names = {"TypedStateMachine": TypedStateMachine}
    exec("class Shop(TypedStateMachine):\n def __init__(self):\n  self.total: int = 0", names)
    with pytest.raises(TypeError, match=r"does not declare total.*class body"):
        names["Shop"]()


def test_an_unknown_type_is_named():
    """The local names of a function are gone when the annotation is read."""

    class Shop(TypedStateMachine):
        def __init__(self):
            local = int
            self.total: local = 0

    with pytest.deprecated_call(), pytest.raises(TypeError, match=r"self\.total: name 'local' is not defined"):
        Shop()
