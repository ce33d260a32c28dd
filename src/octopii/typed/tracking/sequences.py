"""The lists and deques of the state.

The hash of immutable items covers each pair of neighbours, and so their order. Mutable items do not know their index,
so their hash is that of an unordered collection.
"""

import operator
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice, pairwise
from typing import Any, Self, SupportsIndex

from xxhash import xxh3_64_intdigest

from octopii.typed.tracking.nodes import NODE_SLOTS, Container, Slots, Step, encode, sum_hashes, sum_hashes_in_steps

_START = b"start"
"""The left neighbour of the first item."""

_Write = tuple[Sequence[int], list[Any], list[Any]]
"""The indexes of the new items, the old items, and the new ones."""


class SequenceNode(Container):
    """The common part of lists and deques."""

    __slots__ = ()
    _has_keys = False

    def _copy(self: Any) -> Any:
        return self.copy()

    def _copy_before(self: Any, steps: list[Step]) -> Any:
        items = list(self)
        for function, *arguments in steps:
            if function == self._splice:
                start, stop, old_items = arguments
                items[start:stop] = old_items
            else:
                for index, old in zip(*arguments):
                    items[index] = old
        return items

    def _slots(self: Any) -> Iterable[tuple[Any, Any]]:
        return enumerate(self)

    def _difference(self, before: list[_Write]) -> tuple[Slots, Slots]:
        indexes, old, new = before[0]
        if len(before) == 1 and not (old and new):  # one insertion or removal: nothing has moved
            return list(enumerate(old)), list(zip(indexes, new))
        counts: dict[int, int] = {}
        values: dict[int, Any] = {}
        last_indexes: dict[int, int] = {}
        shift = 0
        for indexes, old, new in before:
            shift += abs(len(new) - len(old))
            for value in old:
                values[key := id(value)] = value
                counts[key] = counts.get(key, 0) - 1
            for index, key in zip(indexes, map(id, new)):
                last_indexes[key] = index
                counts[key] = counts.get(key, 0) + 1
        removed = [(None, values[key]) for key, count in counts.items() if count < 0 for _ in range(-count)]
        wanted = {key: count for key, count in counts.items() if count > 0}
        return removed, self._find(wanted, [last_indexes[key] for key in wanted], shift) if wanted else []

    def _written(self: Any, steps: list[Step]) -> tuple[Slots, Slots]:
        if not self._type.is_flat:
            return self._change.removed, self._change.added
        # A step has the old items, but only the place of the new ones, which later writes may have moved. So the writes
        # are taken back and then repeated, which costs what they have cost. A copy would cost the whole length.
        removed: list[Any] = []
        added: list[Any] = []
        repeats = []
        for function, *arguments in steps:
            if function == self._splice:
                ranges = [arguments]
            else:
                ranges = [[index, index + 1, [old]] for index, old in zip(*arguments)]
            for start, stop, old_items in ranges:
                new_items = self._read(start, stop)
                self._write(start, stop, old_items)
                repeats.append((start, start + len(old_items), new_items))
                removed += old_items
                added += new_items
        for start, stop, new_items in reversed(repeats):
            self._write(start, stop, new_items)
        return [(None, item) for item in removed], [(None, item) for item in added]

    def _find(self: Any, wanted: dict[int, int], indexes: list[int], shift: int) -> Slots:
        """Find items by `id`, each a number of times. They have moved by at most `shift` from `indexes`."""
        found: dict[int, Any] = {}
        missing, searched = sum(wanted.values()), 0
        for index in [*sorted(indexes), None]:
            start, stop = (0, len(self)) if index is None else (max(searched, index - shift), index + shift + 1)
            for at, value in enumerate(self._read(start, stop), start):
                if wanted.get(id(value)) and at not in found:
                    wanted[id(value)] -= 1
                    found[at] = value
            if len(found) == missing:
                break
            searched = stop
        return list(found.items())

    def _replace(self, key: Any, value: Any) -> None:
        self._plain.__setitem__(self, key, value)

    def _compute_hash(self: Any) -> int:
        if self._type.is_flat:
            return sum_hashes_in_steps(pairwise(chain((_START,), self)), len(self))
        return super()._compute_hash()

    # --- all writes go through these ---

    def _splice(self: Any, start: int, stop: int, new: list[Any]) -> None:
        """Replace a range with items that have been checked."""
        change = self._touch(self._type.is_flat)
        old = self._read(start, stop) if start < stop else []
        if self._type.is_flat:
            left, right = self[start - 1] if start else _START, [self[stop]] if stop < len(self) else []
            difference = sum_hashes(pairwise([left, *new, *right]))
            self._add_hash(difference - sum_hashes(pairwise([left, *old, *right])) if old or right else difference)
        else:
            change.before = change.before or []
            change.before.append((range(start, start + len(new)), old, new))
        self._write(start, stop, new)
        self._tracker.journal.append((self._splice, start, start + len(new), old))

    def _assign(self: Any, indexes: Sequence[int], new: list[Any]) -> None:
        """Replace single items with ones that have been checked."""
        change, put = self._touch(self._type.is_flat), self._plain.__setitem__
        old = [self[index] for index in indexes]
        if self._type.is_flat:
            pairs = {*indexes, *[index + 1 for index in indexes]} - {len(self)}
            old_hash = self._hash_pairs(pairs)
        else:
            change.before = change.before or []
            change.before.append((indexes, old, new))
        for index, value in zip(indexes, new):
            put(self, index, value)
        if self._type.is_flat:
            self._add_hash(self._hash_pairs(pairs) - old_hash)
        self._tracker.journal.append((self._assign, indexes, old))

    def _hash_pairs(self: Any, indexes: Iterable[int]) -> int:
        return sum_hashes([(self[index - 1] if index else _START, self[index]) for index in indexes])

    def _rearrange(self: Any, function: Callable[[Any], object]) -> None:
        """Let a function move, repeat or remove the items of a plain copy, and take over the result."""
        items = self._copy()
        function(items)
        self._splice(0, len(self), list(items))

    def _index(self: Any, index: SupportsIndex, method: str, *arguments: Any) -> int:
        """Return an index from the left. For an invalid one, the built-in `method` raises its usual error."""
        at, length = operator.index(index), len(self)
        if not -length <= at < length:
            getattr(self._plain, method)(self, index, *arguments)
        return at % length

    # --- the methods of both ---

    def __setitem__(self, index: Any, value: Any) -> None:
        self._assign([self._index(index, "__setitem__", value)], [self._stored(value)])

    def __delitem__(self, index: Any) -> None:
        at = self._index(index, "__delitem__")
        self._splice(at, at + 1, [])

    def insert(self: Any, index: SupportsIndex, value: Any, /) -> None:
        """Store a value before `index`."""
        at = slice(operator.index(index)).indices(len(self))[1]
        self._splice(at, at, [self._stored(value)])

    def remove(self: Any, value: Any, /) -> None:
        """Remove the first item that equals `value`."""
        try:
            at = self.index(value)
        except ValueError:
            self._plain().remove(value)  # raises the usual error
        self._splice(at, at + 1, [])

    def clear(self: Any) -> None:
        """Remove all items."""
        self._splice(0, len(self), [])

    def reverse(self) -> None:
        """Reverse the order."""
        self._rearrange(self._plain.reverse)

    def __iadd__(self: Any, values: Iterable[Any]) -> Any:
        self.extend(values)
        return self

    def __imul__(self, count: SupportsIndex) -> Self:
        self._rearrange(lambda items: items.__imul__(count))
        return self


class TrackedList(SequenceNode, list[Any]):
    """A list of the state."""

    __slots__ = NODE_SLOTS
    _plain = list

    @classmethod
    def _wrap(cls, items: Any) -> Any:
        node = list.__new__(cls)
        list.extend(node, items)
        return node

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        return list(map(function, contents))

    def _read(self, start: int, stop: int) -> list[Any]:
        return self[start:stop]

    def _write(self, start: int, stop: int, new: list[Any]) -> None:
        list.__setitem__(self, slice(start, stop), new)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return list, (), None, iter(self)

    def __setitem__(self, index: Any, value: Any) -> None:
        if not isinstance(index, slice):
            super().__setitem__(index, value)
            return
        new = list(map(self._stored, value))
        indexes = range(len(self))[index]
        if indexes.step == 1:
            self._splice(indexes.start, indexes.start + len(indexes), new)
        elif len(indexes) == len(new):
            self._assign(indexes, new)
        else:
            raise ValueError(f"attempt to assign sequence of size {len(new)} to extended slice of size {len(indexes)}")

    def __delitem__(self, index: Any) -> None:
        if not isinstance(index, slice):
            super().__delitem__(index)
        elif index.step in (None, 1):
            self[index] = []
        else:
            self._rearrange(lambda items: operator.delitem(items, index))

    def append(self, value: Any, /) -> None:
        """Store a value at the end."""
        length, value = len(self), self._stored(value)
        if not self._type.is_flat:
            self._splice(length, length, [value])
            return
        self._touch(True)  # the most frequent write, at half the cost of `_splice`
        self._add_hash(xxh3_64_intdigest(encode((self[-1] if length else _START, value))))
        list.append(self, value)
        self._tracker.journal.append((self._splice, length, length + 1, []))

    def extend(self, values: Iterable[Any], /) -> None:
        """Store many values at the end."""
        if isinstance(values, list | tuple | range):
            self[len(self) :] = values
        else:
            for value in values:  # a generator may look at the items so far
                self.append(value)

    def pop(self, index: SupportsIndex = -1, /) -> Any:
        """Remove and return a value."""
        at = self._index(index, "pop")
        value = self[at]
        self._splice(at, at + 1, [])
        return value

    def sort(self, *, key: Any = None, reverse: bool = False) -> None:
        """Sort the items."""
        self._rearrange(lambda items: items.sort(key=key, reverse=reverse))


class TrackedDeque(SequenceNode, deque[Any]):
    """A deque of the state."""

    __slots__ = NODE_SLOTS
    _plain = deque

    @classmethod
    def _wrap(cls, items: Any) -> Any:
        node = deque.__new__(cls)
        deque.__init__(node, items, items.maxlen)
        return node

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        return deque(map(function, contents), self.maxlen)

    def _read(self, start: int, stop: int) -> list[Any]:
        length = len(self)
        if start < length - stop:
            return list(islice(self, start, stop))
        return list(islice(reversed(self), max(0, length - stop), max(0, length - start)))[::-1]

    def _write(self, start: int, stop: int, new: list[Any]) -> None:
        behind = len(self) - stop
        deque.rotate(self, behind)
        for _ in range(start, stop):
            deque.pop(self)
        deque.extend(self, new)
        deque.rotate(self, -behind)

    def append(self, value: Any, /) -> None:
        """Store a value at the end."""
        value = self._stored(value)
        if self.maxlen != 0:
            if len(self) == self.maxlen:
                self.popleft()
            self._splice(len(self), len(self), [value])

    def appendleft(self, value: Any, /) -> None:
        """Store a value at the front."""
        value = self._stored(value)
        if self.maxlen != 0:
            if len(self) == self.maxlen:
                self.pop()
            self._splice(0, 0, [value])

    def extend(self, values: Iterable[Any], /) -> None:
        """Store many values at the end."""
        for value in list(values) if values is self else values:
            self.append(value)

    def extendleft(self, values: Iterable[Any], /) -> None:
        """Store many values at the front, one after the other."""
        for value in list(values) if values is self else values:
            self.appendleft(value)

    def insert(self, index: SupportsIndex, value: Any, /) -> None:
        """Store a value before `index`."""
        if len(self) == self.maxlen:
            raise IndexError("deque already at its maximum size")
        super().insert(index, value)

    def pop(self) -> Any:  # type: ignore[override]
        """Remove and return the last value."""
        return self._pop_at(len(self) - 1)

    def popleft(self) -> Any:
        """Remove and return the first value."""
        return self._pop_at(0)

    def _pop_at(self, index: int) -> Any:
        if not self:
            raise IndexError("pop from an empty deque")
        value = self[index]
        self._splice(index, index + 1, [])
        return value

    def rotate(self, steps: SupportsIndex = 1, /) -> None:
        """Move items from the end to the front."""
        length = len(self)
        cut = -operator.index(steps) % (length or 1)
        start, stop, target = (0, cut, length - cut) if 2 * cut < length else (cut, length, 0)
        moved = self._read(start, stop)
        self._splice(start, stop, [])
        self._splice(target, target, moved)
