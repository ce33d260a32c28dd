"""The sets of the state. They iterate in sorted order, which is the same on every node."""

import weakref
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import chain, islice
from threading import get_ident
from typing import Any

from sortedcontainers import SortedList
from xxhash import xxh3_64_intdigest

from octopii.interpreter import caller_frame, is_at_augmented_assignment
from octopii.typed.encoding.nan import NAN_CLASSES, has_nan_rules
from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet, sort_key
from octopii.typed.fields import views
from octopii.typed.fields.values import PLAIN_CLASSES
from octopii.typed.tracking.nodes import NODE_SLOTS, Container, Slots, Step, encode, stored_key, sum_hashes_in_steps

MIN_INDEXED_ITEMS = 32
"""Size from which a set keeps its items sorted, once their order was needed. Smaller sets are sorted each time."""

PLAIN_CLASSES.update({SortedSet: set, SortedFrozenSet: frozenset})


class _Cursor:
    """An iteration that has not ended. It reads ahead by as many items as it has returned."""

    def __init__(self, items: Iterator[Any]) -> None:
        self.items = items

    def chunks(self) -> Iterator[list[Any]]:
        size = 1
        while chunk := list(islice(self.items, size)):
            yield chunk
            size *= 2


class _Index:
    """The items of a set in order, as long as they are all of the type `cls`."""

    def __init__(self, items: list[Any]) -> None:
        self.cls = type(items[0])
        self.items = SortedList(items, key=sort_key(items))
        self.cursors: weakref.WeakSet[_Cursor] = weakref.WeakSet()

    def __iter__(self) -> Iterator[Any]:
        self.cursors.add(cursor := _Cursor(iter(self.items)))
        return chain.from_iterable(cursor.chunks())

    def change(self, item: Any, is_added: bool) -> None:
        while self.cursors:  # a loop may change its set, and goes on with the items that it had
            cursor = self.cursors.pop()
            cursor.items = iter(list(cursor.items))
        (self.items.add if is_added else self.items.remove)(item)


def _in_place(name: str) -> Any:
    def operator(self: Any, other: Any) -> Any:
        if not isinstance(other, Iterable):
            return NotImplemented
        getattr(self, name)(other)
        return self

    return operator


class TrackedSet(Container, SortedSet):  # type: ignore[misc]
    """A set of the state."""

    __slots__ = (*NODE_SLOTS, "_index", "_views")
    _plain = set
    _has_keys = False
    _index: _Index | None
    _views: views.SnapshotViews | None

    def __new__(cls, *items: Any) -> Any:
        """Return a set that is not tracked."""
        return SortedSet(*items)

    @classmethod
    def _wrap(cls, items: Any) -> Any:
        node = set.__new__(cls)
        set.update(node, items)
        node._index = node._views = None
        return node

    def _copy(self) -> Any:
        return SortedSet(self)

    def _copy_before(self, steps: list[Step]) -> Any:
        contents = self._copy()
        for _, item, is_added in steps:
            (contents.add if is_added else contents.remove)(item)
        return contents

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        return contents

    def _slots(self) -> Iterable[tuple[Any, Any]]:
        return ()

    def _written(self, steps: list[Step]) -> tuple[Slots, Slots]:
        # Each step is the opposite of its write.
        removed = [(None, item) for _, item, is_added in steps if is_added]
        return removed, [(None, item) for _, item, is_added in steps if not is_added]

    def _compute_hash(self) -> int:
        return sum_hashes_in_steps(set.__iter__(self), len(self))

    def _write(self, item: Any, is_added: bool) -> None:
        """Add a checked item that is missing, or remove one of the items. All writes go through here."""
        self._touch(True)
        if self._type.is_flat:
            term = xxh3_64_intdigest(encode(item))
            self._add_hash(term if is_added else -term)
        if self._index is not None:
            # The index finds an item with `==`, so it could not remove NaN.
            is_nan = type(item) in NAN_CLASSES and item != item and has_nan_rules()
            if type(item) is self._index.cls and not is_nan:
                self._index.change(item, is_added)
            else:
                self._index = None
        if self._views is not None:
            self._views.before_change(self, item, is_removal=not is_added)
        (set.add if is_added else set.remove)(self, item)
        self._tracker.journal.append((self._write, item, not is_added))

    def __iter__(self) -> Iterator[Any]:
        if len(self) < MIN_INDEXED_ITEMS or self._tracker.thread != get_ident():
            return super().__iter__()
        if self._index is None:
            items = list(set.__iter__(self))
            if len(set(map(type, items))) > 1:
                return super().__iter__()
            self._index = _Index(items)
        return iter(self._index)

    def add(self, item: Any, /) -> None:
        """Store an item."""
        item = self._type.item.convert(item)
        if item not in self:
            self._write(item, True)
            if len(self) == views.LARGE_CONTAINER_ITEMS:
                views.update_views(self)

    def discard(self, item: Any, /) -> None:
        """Remove an item if it is there."""
        if item in self:
            self._write(stored_key(self, frozenset(item) if isinstance(item, set) else item), False)

    def remove(self, item: Any, /) -> None:
        """Remove an item."""
        if item not in self:
            raise KeyError(item)
        self.discard(item)

    def pop(self) -> Any:
        """Remove and return the first item."""
        if not self:
            raise KeyError("pop from an empty set")
        item = next(iter(self)) if self._index is None else self._index.items[0]
        self._write(item, False)
        return item

    def clear(self) -> None:
        """Remove all items."""
        for item in list(set.__iter__(self)):
            self._write(item, False)

    def update(self, *others: Iterable[Any]) -> None:
        """Store many items."""
        for other in others:
            if isinstance(other, Set):  # its order differs between nodes, so an invalid item must not stop half-way
                other = list(map(self._type.item.convert, other))
            for item in other:
                self.add(item)

    def difference_update(self, *others: Iterable[Any]) -> None:
        """Remove the items that are in any of the others."""
        for other in others:
            for item in set.intersection(self, other):
                self.discard(item)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """Remove the items that are missing in one of the others."""
        self.difference_update(set.difference(self, set.intersection(self, *others)))

    def symmetric_difference_update(self, other: Iterable[Any], /) -> None:
        """Remove items that are in both sets, and add those that are only in `other`."""
        other = set(other)
        common = set.intersection(self, other)
        self.update(other - common)
        self.difference_update(common)

    __ior__ = _in_place("update")
    __isub__ = _in_place("difference_update")
    __iand__ = _in_place("intersection_update")
    __ixor__ = _in_place("symmetric_difference_update")


class PendingSet:
    """Stands for a built-in set that the running command has stored, and may still change through its own variable.

    It passes everything on to that set, but iterates in sorted order.
    """

    __slots__ = ("target",)

    def __init__(self, target: set[Any]) -> None:
        self.target = target

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return set

    def __iter__(self) -> Iterator[Any]:
        return iter(SortedSet(self.target))

    def __repr__(self) -> str:
        return repr(SortedSet(self.target))

    def __reduce_ex__(self, protocol: Any) -> Any:
        return SortedSet, (list(self),)

    def pop(self) -> Any:
        """Remove and return the first item."""
        item = SortedSet(self.target).pop()
        self.target.remove(item)
        return item


def _forward(name: str) -> Any:
    def forwarded(self: PendingSet, *arguments: Any) -> Any:
        result = getattr(self.target, name)(*[each.target if type(each) is PendingSet else each for each in arguments])
        if result is self.target:
            return self
        return SortedSet(result) if type(result) is set else result

    return forwarded


def _reflect(name: str) -> Any:
    """Return the method that Python calls for `other | pending`, but also for `other |= pending`."""
    forwarded = _forward(f"__r{name}__")

    def reflected(self: PendingSet, other: Any) -> Any:
        if isinstance(other, set) and is_at_augmented_assignment(caller_frame(), _SYMBOLS[name]):
            return getattr(other, f"__i{name}__")(self.target)
        return forwarded(self, other)

    return reflected


_SYMBOLS = {"or": "|", "and": "&", "sub": "-", "xor": "^"}
for _name in _SYMBOLS:
    setattr(PendingSet, f"__r{_name}__", _reflect(_name))
for _name in vars(set).keys() - vars(PendingSet).keys() - {"__new__", "__init__", "__getattribute__"}:
    setattr(PendingSet, _name, None if _name == "__hash__" else _forward(_name))
PLAIN_CLASSES[PendingSet] = set
