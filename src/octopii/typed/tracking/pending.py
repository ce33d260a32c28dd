"""Values that the running command has stored. They are still its own objects, so their writes are not tracked."""

import operator
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from octopii.interpreter import attribute_reference_count, referents
from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.sorted_sets import SCALARS, SortedFrozenSet, SortedSet
from octopii.typed.fields.values import plain_class
from octopii.typed.tracking.nodes import Step, find_node
from octopii.typed.tracking.sets import PendingSet

MAX_SAVED_OBJECTS = 1000
"""Pending objects that are copied before a nested command whose failure might be caught.

Each such call looks at all of them, so the cost of a loop grows with the square of this number.
"""


def slots(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return what a dict, sequence or record contains, with the keys; nothing for other values."""
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, list | deque):
        return enumerate(value)
    layout = find_layout(plain_class(value))
    return () if layout is None else layout.read(value).items()


class Savepoints:
    """Copies the pending values of one command before its nested commands. It reuses copies while nothing changes."""

    def __init__(self) -> None:
        self._count = 0  # of the values that have been visited
        self._steps: dict[int, Step] = {}
        self._last: list[Step] | None = None
        self._objects: list[Any] = []
        self._containers: list[Any] = []
        self._contents: tuple[list[int], list[Any]] = ([], [])

    def save(self, values: list[Any]) -> list[Step] | None:
        """Return the steps that reset pending values to what they are now, or None if they are too many."""
        if len(values) > MAX_SAVED_OBJECTS:
            return None
        if not self._is_unchanged():
            self._count, self._steps, self._objects, self._containers = 0, {}, [], []
        waiting, self._count = values[self._count :], len(values)
        while waiting and len(self._steps) <= MAX_SAVED_OBJECTS:
            value = waiting.pop()
            if type(value) not in SCALARS and id(value) not in self._steps and find_node(value) is None:
                self._copy(value)
                waiting += [item for _, item in slots(value)]
        self._contents = self._read_contents()
        self._last = list(self._steps.values()) if len(self._steps) <= MAX_SAVED_OBJECTS else None
        return self._last

    def is_current(self, steps: list[Step]) -> bool:
        """Whether these steps are the last ones of `save`, and would change nothing."""
        return steps is self._last and self._is_unchanged()

    def _is_unchanged(self) -> bool:
        lengths, references = self._read_contents()
        return lengths == self._contents[0] and all(map(operator.is_, references, self._contents[1]))

    def _copy(self, value: Any) -> None:
        if isinstance(value, dict | list | set | deque):
            self._steps[id(value)] = (_refill, value, value.copy())
            self._containers.append(value)
        elif (layout := find_layout(plain_class(value))) is not None and not layout.is_frozen:
            self._steps[id(value)] = (layout.write, value, layout.read(value))
            self._objects.append(value)
            self._containers.append(value if isinstance(value, bytearray) else getattr(value, "__dict__", ()))

    def _read_contents(self) -> tuple[list[int], list[Any]]:
        """Return what the copied values refer to, without a line of Python for each. Iteration adds keys and order."""
        references = [*referents(*self._objects, *self._containers), *chain.from_iterable(self._containers)]
        return [len(references), *map(len, self._containers)], references


def _refill(container: Any, items: Any) -> None:
    if _identities(container) != _identities(items):  # the outer command may be iterating over it
        container.clear()
        (container.extend if isinstance(container, deque | list) else container.update)(items)


def _identities(container: Any) -> Any:
    if isinstance(container, set):
        return set(map(id, container))
    return list(map(id, chain(container, container.values()) if isinstance(container, dict) else container))


def sort_sets(value: Any, cleanup: list[Step], seen: set[int]) -> Any:
    """Return `value` with sets that iterate in sorted order. `cleanup` gets the steps to run when the command ends."""
    if type(value) is set:
        return PendingSet(value)
    if type(value) is frozenset:
        return SortedFrozenSet(value)
    if type(value) in SCALARS or id(value) in seen or find_node(value) is not None:
        return value
    seen.add(id(value))
    replaced = {key: new for key, item in slots(value) if (new := sort_sets(item, cleanup, seen)) is not item}
    if not replaced:
        return value
    layout: Any = find_layout(plain_class(value))
    if isinstance(value, tuple):
        return layout.create(value, layout.read(value) | replaced)
    put = type(value).__setitem__ if layout is None else layout.put
    for key, new in replaced.items():
        put(value, key, new)
        if type(new) is PendingSet and attribute_reference_count(new, "target") == _UNSHARED:
            put(value, key, SortedSet(new.target))  # nothing else refers to the set, so a real set will do
    cleanup.append((_put_sets_back, value, put))
    return value


def _put_sets_back(value: Any, put: Callable[[Any, Any, Any], None]) -> None:
    for key, item in list(slots(value)):
        if type(item) is PendingSet:
            put(value, key, item.target)


_UNSHARED = attribute_reference_count(PendingSet(set()), "target")
