"""The dicts of the state: dict, defaultdict, Counter and OrderedDict."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from itertools import chain
from threading import get_ident
from typing import Any, NamedTuple, Self

from xxhash import xxh3_64_intdigest

from octopii.typed.fields import views
from octopii.typed.tracking.nodes import (
    MISSING,
    NODE_SLOTS,
    Container,
    Slots,
    Step,
    encode,
    stored_key,
    sum_hashes_in_steps,
)

MIN_ORDER_KEYS = 16
"""Length up to which the list of inserted keys is never compacted."""

_SLOTS = (*NODE_SLOTS, "_order", "_views")


class _Front(NamedTuple):
    """In the list of inserted keys: this key was moved to the front."""

    key: Any


class DictNode(Container, dict[Any, Any]):
    """The common part of dicts. `_base` is the built-in type that stores the items.

    A dict cannot tell where a key is, so an undo could not put a removed key back in its place. From its first removal
    on, it therefore lists each key that it inserts in `_order`. The last occurrence of a key counts.
    """

    __slots__ = ()
    _base: Any = dict
    _order: Any
    _views: views.SnapshotViews | None

    @classmethod
    def _wrap(cls, items: Any) -> Any:
        node = cls._base.__new__(cls)
        node._order = node._views = None
        node._fill(items)
        return node

    def _fill(self, items: Any) -> None:
        dict.update(self, items)

    def _copy(self) -> Any:
        return self.copy()

    def _copy_before(self, steps: list[Step]) -> Any:
        """A key that was removed or moved comes last."""
        contents = self._copy()
        for _, key, old, _ in (step for step in steps if step[0] == self._undo):
            if old is MISSING:
                del contents[key]
            else:
                contents[key] = old
        return contents

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        rebuilt = contents.copy()
        for key, value in contents.items():
            rebuilt[key] = function(value)
        return rebuilt

    def _slots(self) -> Iterable[tuple[Any, Any]]:
        return self.items()

    def _difference(self, before: dict[Any, Any]) -> tuple[Slots, Slots]:
        removed, added, exact_key = [], [], self._type.exact_key
        for key, old in before.items():
            if old is not MISSING:
                removed.append((key, old))
            if key in self:
                added.append((key if type(key) is exact_key else stored_key(self, key), self[key]))
        return removed, added

    def _written(self, steps: list[Step]) -> tuple[Slots, Slots]:
        return self._difference({step[1]: step[2] for step in steps if step[0] == self._undo})

    def _replace(self, key: Any, value: Any) -> None:
        if self._views is not None:
            self._views.before_change(self, key)
        self._base.__setitem__(self, key, value)

    def _compute_hash(self) -> int:
        return sum_hashes_in_steps(self.items(), len(self)) if self._type.is_flat else super()._compute_hash()

    # --- all writes go through these ---

    def _record(self, key: Any, old: Any, new: Any) -> None:
        change = self._touch((is_flat := self._type.is_flat) or not self._tracker.changed)
        if is_flat:
            added = 0 if new is MISSING else xxh3_64_intdigest(encode((key, new)))
            self._add_hash(added if old is MISSING else added - xxh3_64_intdigest(encode((key, old))))
        elif change is None:
            self._tracker.dict_writes.append((self, key, old, new))
        elif change.before is None:
            change.before = {key: old}
        else:
            change.before.setdefault(key, old)
        if self._views is not None:
            self._views.before_change(self, key, is_removal=new is MISSING)
        self._tracker.journal.append((self._undo, key, old, new))

    def _undo(self, key: Any, old: Any, new: Any) -> None:
        self._record(key, new, old)
        if old is MISSING:
            self._base.__delitem__(self, key)
            if self._order is not None:
                self._order.pop()
        else:
            self._base.__setitem__(self, key, old)
            if new is MISSING:
                self._displace(key)

    def _remember_order(self: Any) -> None:
        """Call this before a key loses its place."""
        if self._order is None or len(self._order) > 2 * len(self) + MIN_ORDER_KEYS:
            self._touch(True)
            if self._order is not None:
                self._tracker.journal.append((setattr, self, "_order", self._order))
            self._order = list(self)

    def _displace(self, key: Any) -> None:
        self._tracker.displaced.setdefault(id(self), (self, set()))[1].add(key)

    def _restore_order(self, displaced: set[Any]) -> None:
        """Insert all keys again, from the first displaced one on."""
        displaced = {key for key in displaced if key in self}
        front: dict[Any, None] = {}
        back: dict[Any, None] = {}
        for key in reversed(self._order):
            if not displaced:
                break
            if type(key) is _Front:
                if key.key in self and key.key not in back:
                    front[key.key] = None
            elif key in self and key not in front:
                back[key] = None
                displaced.discard(key)
        for key in [*(front if displaced else ()), *reversed(back)]:
            value = self[key]
            if self._views is not None:
                self._views.before_change(self, key, is_removal=True)
            self._base.__delitem__(self, key)
            self._replace(key, value)

    # --- the methods of dict ---

    def __setitem__(self, key: Any, value: Any) -> None:
        declared_type = self._type
        converted = declared_type.key.convert(key)
        old = self.get(converted, MISSING)
        if old is value and not declared_type.is_flat:  # as after `+=`
            return
        value = self._stored(value)
        key = converted if old is MISSING or declared_type.exact_key else stored_key(self, converted)
        self._record(key, old, value)
        self._base.__setitem__(self, key, value)
        if old is MISSING:
            if self._order is not None:
                self._order.append(key)
            if len(self) == views.LARGE_CONTAINER_ITEMS:
                views.update_views(self)

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Remove and return a value."""
        value = self.get(key, MISSING)
        if value is MISSING:
            if default is MISSING:
                raise KeyError(key)
            return default
        self._remember_order()
        self._record(stored_key(self, key), value, MISSING)
        self._base.__delitem__(self, key)
        return value

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the last key and its value."""
        if self:
            key = next(reversed(self))
            self._remember_order()
            self._record(key, self[key], MISSING)
        return dict.popitem(self)

    def clear(self) -> None:
        """Remove all items."""
        self._remember_order()
        for key, value in self.items():
            self._record(key, value, MISSING)
        self._base.clear(self)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value at `key`, after storing `default` there if the key is missing."""
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, other: Any = (), /, **kwargs: Any) -> None:
        """Store many values. A generator may look at those so far."""
        for key, value in chain(dict(other).items() if hasattr(other, "keys") else other, kwargs.items()):
            self[key] = value

    def __ior__(self, other: Any) -> Self:  # type: ignore[misc]
        self.update(other)
        return self


class TrackedDict(DictNode):
    """A dict of the state."""

    __slots__ = _SLOTS
    _plain = dict

    def __reduce_ex__(self, protocol: Any) -> Any:
        return dict, (), None, None, iter(self.items())


class TrackedCounter(Counter[Any], DictNode):
    """A Counter of the state. Its methods are written in terms of those of `DictNode`."""

    __slots__ = _SLOTS
    _plain = Counter


class TrackedDefaultDict(DictNode, defaultdict[Any, Any]):
    """A defaultdict of the state. A query gets the default of a missing key without storing it."""

    __slots__ = _SLOTS
    _plain = _base = defaultdict

    @classmethod
    def _wrap(cls, items: Any) -> Any:
        node = super()._wrap(items)
        defaultdict.__init__(node, items.default_factory)
        return node

    @property
    def default_factory(self) -> Any:  # type: ignore[override]
        """The factory. It follows from the declared type, and cannot be set."""
        return super().default_factory

    def __missing__(self, key: Any) -> Any:
        value, tracker = self.default_factory(), self._tracker
        return self.setdefault(key, value) if tracker.is_writable and tracker.thread in (0, get_ident()) else value


class TrackedOrderedDict(DictNode, OrderedDict[Any, Any]):
    """An OrderedDict of the state."""

    __slots__ = _SLOTS
    _plain = _base = OrderedDict

    def _fill(self, items: Any) -> None:
        for key, value in items.items():
            OrderedDict.__setitem__(self, key, value)

    def popitem(self, last: bool = True) -> tuple[Any, Any]:
        """Remove and return the last or the first key and its value."""
        for key in reversed(self) if last else self:
            return key, self.pop(key)
        raise KeyError("dictionary is empty")

    def move_to_end(self: Any, key: Any, last: bool = True) -> None:
        """Move a key to the end or to the front."""
        self._touch(True)
        self._remember_order()
        OrderedDict.move_to_end(self, key, last)
        if self._views is not None:
            self._views.is_reordered = True
        key = stored_key(self, key)
        self._order.append(key if last else _Front(key))
        self._tracker.journal.append((self._undo_move, key))

    def _undo_move(self, key: Any) -> None:
        self._order.pop()
        self._displace(key)
