"""Dicts, lists, sets and deques of the state. They check stored values.

Between two commands, every value in the state is *canonical*: it is what a snapshot would restore, and nothing outside
of the state refers to it. A command that stores a mutable value, or reads one, gets a working copy. When the command
ends, `ChangeTracker.canonicalize` replaces the working copy with a canonical one. So commands are plain Python code,
and their cost depends on the values they touch, not on the size of the state.
"""

import functools
from collections import deque
from collections.abc import Callable, ItemsView, Iterable, Iterator, ValuesView
from typing import Any, Final, SupportsIndex

from octopii.typed.tracking.nodes import StateIsReadOnly
from octopii.typed.version1.values import DeclaredType, encode


class ChangeTracker:
    """The values that the running command works with. Each state machine has one tracker."""

    __slots__ = ("_working", "is_running", "is_writable", "touched")

    def __init__(self) -> None:
        self.is_running: bool = False
        """Whether a command is running."""
        self.is_writable: bool = True
        """Whether the state may be changed. In a cluster only commands may, otherwise everything except queries."""
        self.touched: list[tuple[Callable[[Any, Any, Any], None], Any, DeclaredType, Any, bytes | None, Any]] = []
        """The working copies that `canonicalize` has to replace."""
        self._working: dict[int, Any] = {}

    def require_command(self) -> None:
        """Raise `StateIsReadOnly` unless the state may be changed now."""
        if not self.is_writable:
            raise StateIsReadOnly(
                "only a command can change the state, so that all nodes change alike: use `await node.call(...)`"
            )

    def store(self, put: Callable[[Any, Any, Any], None], key: Any, declared_type: DeclaredType, value: Any) -> Any:
        """Return what to store at `key` for `value`. Raises `TypeError` if the type does not match.

        The command may keep modifying a mutable value until it ends. Then `put(key, value, canonical)` is called.
        """
        if not self.is_writable:
            self.require_command()
        canonical = declared_type.convert(value)
        if not declared_type.is_mutable or canonical is None:
            return canonical
        self.touched.append((put, key, declared_type, value, None, canonical))
        self._working[id(value)] = value
        return value

    def working_copy(
        self, put: Callable[[Any, Any, Any], None], key: Any, declared_type: DeclaredType, value: Any
    ) -> Any:
        """Return what a command gets when it reads `value`, which is stored at `key`."""
        if value is None or id(value) in self._working:
            return value
        if declared_type.container is not None:
            return value if hasattr(value, "_tracker") else wrap_container(declared_type, self, value)
        if not self.is_writable:
            return value
        payload = declared_type.encode(value)
        working = declared_type.decode(payload)
        self.touched.append((put, key, declared_type, working, payload, value))
        self._working[id(working)] = working
        return working

    def forget(self) -> None:
        """Drop all working copies, because the whole state is replaced."""
        self.touched, self._working = [], {}

    def canonicalize(self) -> None:
        """Replace all working copies of the command with canonical values.

        Raises `TypeError` if a value no longer matches its type. That value is reset to its last canonical one.
        """
        if not self.touched:
            return
        touched, self.touched, self._working = self.touched, [], {}
        refused: Exception | None = None
        for put, key, declared_type, working, payload, canonical in touched:
            try:
                if payload is None or declared_type.encode(working) != payload:
                    canonical = declared_type.convert(working)
            except Exception as error:  # noqa: BLE001  (user code may run here; the rest must still be converted)
                refused = refused or error
            put(key, working, canonical)
        if refused is not None:
            raise refused


def wrap_container(
    declared_type: DeclaredType,
    tracker: ChangeTracker,
    items: Any = (),
    *,
    maxlen: int | None = None,
) -> Any:
    """Return a container of the state with `items`, which are canonical.

    `maxlen` is that of a deque.
    """
    if declared_type.container is deque:
        return TrackedDeque(declared_type, tracker, items, maxlen)
    if declared_type.container is set:
        return TrackedSet(declared_type, tracker, items)
    if declared_type.container is dict:
        kind = MutableValueDict if declared_type.item.is_mutable else TrackedDict
        return kind(declared_type, tracker, items)
    return TrackedList(declared_type, tracker, items)


def shallow_copy(container: Any) -> Any:
    """Return a shallow copy of a container of the state, as its built-in type."""
    if isinstance(container, MutableValueDict):
        # `dict.copy` would call the overridden methods.
        return dict(zip(dict.__iter__(container), dict.values(container)))
    if isinstance(container, dict):
        return dict.copy(container)
    if isinstance(container, list):
        return list.copy(container)
    return deque(deque.__iter__(container)) if isinstance(container, deque) else set().union(container)


def _guarded(base: type, name: str) -> Any:
    """Return a method that removes values. It only has to check that the state may be changed."""
    method = getattr(base, name)

    @functools.wraps(method)
    def guarded(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._tracker.is_writable:
            self._tracker.require_command()
        return method(self, *args, **kwargs)

    return guarded


# --- dicts ------------------------------------------------------------------------------------------------------


class TrackedDict(dict[Any, Any]):
    """A dict with immutable values. Reads are those of `dict`."""

    __slots__ = ("_declared_type", "_tracker")
    plain = dict

    def __init__(self, declared_type: DeclaredType, tracker: ChangeTracker, items: Any = ()) -> None:
        super().__init__()
        dict.update(self, items)
        self._declared_type, self._tracker = declared_type, tracker

    def __reduce__(self) -> Any:
        return dict, (dict(self),)

    def __setitem__(self, key: Any, value: Any) -> None:
        declared_type, tracker = self._declared_type, self._tracker
        item = declared_type.item
        if type(key) is not declared_type.key.unchecked:
            key = declared_type.key.convert(key)
        if item.is_mutable or not tracker.is_writable:
            value = tracker.store(self._put, key, item, value)
        elif type(value) is not item.unchecked:
            value = item.convert(value)
        dict.__setitem__(self, key, value)

    def _put(self, key: Any, working: Any, canonical: Any) -> None:
        if dict.get(self, key) is working:
            dict.__setitem__(self, key, canonical)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value at `key`, after storing `default` there if the key is missing."""
        if key not in self:
            self[key] = default
        return self[key]

    def update(self, *args: Any, **kwargs: Any) -> None:
        """Store many values."""
        for key, value in dict(*args, **kwargs).items():
            self[key] = value

    def __ior__(self, other: Any) -> "TrackedDict":  # type: ignore[misc]
        self.update(other)
        return self

    def __delitem__(self, key: Any) -> None:
        self._tracker.require_command()
        dict.__delitem__(self, key)

    def pop(self, key: Any, *default: Any) -> Any:
        """Remove and return a value."""
        self._tracker.require_command()
        return dict.pop(self, key, *default)

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the last key and its value."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def clear(self) -> None:
        """Remove all items."""
        self._tracker.require_command()
        dict.clear(self)


class _Items(ItemsView[Any, Any]):
    _mapping: "MutableValueDict"

    def __reversed__(self) -> Iterator[tuple[Any, Any]]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


class _Values(ValuesView[Any]):
    _mapping: "MutableValueDict"

    def __reversed__(self) -> Iterator[Any]:
        return (self._mapping[key] for key in reversed(self._mapping))


class MutableValueDict(TrackedDict):
    """A dict with mutable values. Each value is working when it is read."""

    __slots__ = ()

    def _working_copy(self, key: Any, value: Any) -> Any:
        working = self._tracker.working_copy(self._put, key, self._declared_type.item, value)
        if working is not value:
            dict.__setitem__(self, key, working)
        return working

    def __getitem__(self, key: Any) -> Any:
        return self._working_copy(key, dict.__getitem__(self, key))

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value at `key`, or `default`."""
        return self[key] if key in self else default  # noqa: SIM401  (this is `get` itself)

    def pop(self, key: Any, *default: Any) -> Any:
        """Remove and return a value."""
        if key not in self:
            return super().pop(key, *default)
        value = self[key]
        super().pop(key)
        return value

    def __iter__(self) -> Iterator[Any]:  # without it, dict(self) would bypass __getitem__
        return dict.__iter__(self)

    def items(self) -> Any:
        """Return a view of keys and values."""
        return _Items(self)

    def values(self) -> Any:
        """Return a view of the values."""
        return _Values(self)

    def copy(self) -> dict[Any, Any]:
        """Return a plain copy, which is not part of the state."""
        return dict(self)

    def __or__(self, other: Any) -> Any:
        return dict(self) | other

    def __ror__(self, other: Any) -> Any:
        return other | dict(self)


# --- lists and deques -------------------------------------------------------------------------------------------


class _Sequence:
    """The common part of lists and deques. `plain` is the built-in base type."""

    __slots__ = ()
    plain: Any
    _declared_type: DeclaredType
    _tracker: ChangeTracker

    def __reduce__(self) -> Any:
        return self.plain, (self.plain(self),)

    def _store(self, index: int, value: Any) -> Any:
        return self._tracker.store(self._put, index, self._declared_type.item, value)

    def _put(self, index: int, working: Any, canonical: Any) -> None:
        """Replace `working`, which was stored at `index` and may have moved since."""
        if index < len(self) and self.plain.__getitem__(self, index) is working:  # type: ignore[arg-type]
            self.plain.__setitem__(self, index, canonical)
            return
        for at, value in enumerate(self.plain.__iter__(self)):
            if value is working:
                self.plain.__setitem__(self, at, canonical)
                return

    def append(self, value: Any) -> None:
        """Store a value at the end."""
        self.plain.append(self, self._store(len(self), value))  # type: ignore[arg-type]

    def extend(self, values: Iterable[Any]) -> None:
        """Store many values at the end."""
        for value in list(values):
            self.append(value)

    def insert(self, index: SupportsIndex, value: Any) -> None:
        """Store a value before `index`."""
        at = range(len(self) + 1)[max(-len(self) - 1, min(index.__index__(), len(self)))]  # type: ignore[arg-type]
        self.plain.insert(self, index, self._store(at, value))

    def __iadd__(self, values: Any) -> Any:
        self.extend(values)
        return self

    # --- reading: only mutable values are working ---

    def _working_copy(self, index: int) -> Any:
        value = self.plain.__getitem__(self, index)
        declared_type = self._declared_type.item
        assert declared_type is not None
        if not declared_type.is_mutable:
            return value
        working = self._tracker.working_copy(self._put, index, declared_type, value)
        if working is not value:
            self.plain.__setitem__(self, index, working)
        return working

    def __iter__(self) -> Iterator[Any]:
        if not self._declared_type.item.is_mutable:
            return self.plain.__iter__(self)  # type: ignore[no-any-return]
        return self._working_copies()

    def _working_copies(self) -> Iterator[Any]:
        index = 0
        while index < len(self):  # type: ignore[arg-type]
            yield self._working_copy(index)
            index += 1

    def __reversed__(self) -> Iterator[Any]:
        return (self._working_copy(index) for index in reversed(range(len(self))))  # type: ignore[arg-type]

    def copy(self) -> Any:
        """Return a plain copy, which is not part of the state."""
        return self.plain(self)

    def __add__(self, other: Any) -> Any:
        return self.plain(self) + other

    def __mul__(self, count: Any) -> Any:
        return self.plain(self) * count

    __rmul__ = __mul__


class TrackedList(_Sequence, list[Any]):
    """A list of the state."""

    __slots__ = ("_declared_type", "_tracker")
    plain = list

    def __init__(self, declared_type: DeclaredType, tracker: ChangeTracker, items: Any = ()) -> None:
        list.__init__(self)
        list.extend(self, items)
        self._declared_type, self._tracker = declared_type, tracker

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self._working_copy(at) for at in range(len(self))[index]]
        return self._working_copy(range(len(self))[index] if index < 0 else index)

    def __setitem__(self, index: Any, value: Any) -> None:
        if isinstance(index, slice):
            values = list(value)
            places = range(len(self))[index]
            list.__setitem__(
                self, index, [self._store(places.start + n * places.step, v) for n, v in enumerate(values)]
            )
        else:
            list.__setitem__(self, index, self._store(range(len(self))[index], value))

    def pop(self, index: SupportsIndex = -1) -> Any:
        """Remove and return a value."""
        self._tracker.require_command()
        value = self[index]
        list.pop(self, index)
        return value

    __delitem__: Final = _guarded(list, "__delitem__")
    remove: Final = _guarded(list, "remove")
    clear: Final = _guarded(list, "clear")
    sort: Final = _guarded(list, "sort")
    reverse: Final = _guarded(list, "reverse")
    __imul__: Final = _guarded(list, "__imul__")


class TrackedDeque(_Sequence, deque[Any]):
    """A deque of the state. Its `maxlen` is that of the first deque that the field had."""

    __slots__ = ("_declared_type", "_tracker")
    plain = deque

    def __init__(
        self, declared_type: DeclaredType, tracker: ChangeTracker, items: Any = (), maxlen: int | None = None
    ) -> None:
        deque.__init__(self, maxlen=maxlen)
        deque.extend(self, items)
        self._declared_type, self._tracker = declared_type, tracker

    def __reduce__(self) -> Any:
        return deque, (list(self), self.maxlen)

    def __repr__(self) -> str:
        return repr(self.copy())

    def __getitem__(self, index: Any) -> Any:
        return self._working_copy(range(len(self))[index])

    def __setitem__(self, index: Any, value: Any) -> None:
        at = range(len(self))[index]
        deque.__setitem__(self, at, self._store(at, value))

    def copy(self) -> Any:
        """Return a plain copy, which is not part of the state."""
        return deque(self, self.maxlen)

    def appendleft(self, value: Any) -> None:
        """Store a value at the front."""
        deque.appendleft(self, self._store(0, value))

    def extendleft(self, values: Iterable[Any]) -> None:
        """Store many values at the front, one after the other."""
        for value in list(values):
            self.appendleft(value)

    def pop(self) -> Any:  # type: ignore[override]
        """Remove and return a value."""
        self._tracker.require_command()
        value = self[-1] if self else None
        deque.pop(self)
        return value

    def popleft(self) -> Any:
        """Remove and return the first value."""
        self._tracker.require_command()
        value = self[0] if self else None
        deque.popleft(self)
        return value

    __delitem__: Final = _guarded(deque, "__delitem__")
    remove: Final = _guarded(deque, "remove")
    clear: Final = _guarded(deque, "clear")
    reverse: Final = _guarded(deque, "reverse")
    rotate: Final = _guarded(deque, "rotate")
    __imul__: Final = _guarded(deque, "__imul__")


# --- sets -------------------------------------------------------------------------------------------------------


class SortedSet(set[Any]):
    """A set that iterates in the order of its items, and therefore in the same order in every process.

    The order of a plain set depends on its history and, for text, on the process.
    """

    __slots__ = ()
    plain = set

    def __iter__(self) -> Iterator[Any]:
        items = list(set.__iter__(self))
        kinds = set(map(type, items))
        items.sort(key=None if len(kinds) == 1 and kinds <= {int, str, bytes} else encode)
        return iter(items)

    def __reduce__(self) -> Any:
        return set, (list(self),)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"


def _derived(name: str) -> Any:
    method = getattr(set, name)

    @functools.wraps(method)
    def derived(self: SortedSet, *others: Any) -> Any:
        made = method(set().union(self), *others)
        return SortedSet(made) if isinstance(made, set) else made

    return derived


for _name in ("__and__", "__or__", "__sub__", "__xor__", "__rand__", "__ror__", "__rsub__", "__rxor__", "copy",
              "union", "intersection", "difference", "symmetric_difference"):  # fmt: skip
    setattr(SortedSet, _name, _derived(_name))


class TrackedSet(SortedSet):
    """A set of the state."""

    __slots__ = ("_declared_type", "_tracker")

    def __init__(self, declared_type: DeclaredType, tracker: ChangeTracker, items: Any = ()) -> None:
        set.__init__(self)
        set.update(self, items)
        self._declared_type, self._tracker = declared_type, tracker

    def add(self, value: Any) -> None:
        """Store a value."""
        self._tracker.require_command()
        value = self._declared_type.item.convert(value)
        set.add(self, value)

    def update(self, *others: Iterable[Any]) -> None:
        """Store many values."""
        for other in others:
            for value in list(other):
                self.add(value)

    def __ior__(self, other: Any) -> "TrackedSet":  # type: ignore[misc]
        self.update(other)
        return self

    def discard(self, value: Any) -> None:
        """Remove a value if it is there."""
        self._tracker.require_command()
        set.discard(self, value)

    def remove(self, value: Any) -> None:
        """Remove a value."""
        self._tracker.require_command()
        set.remove(self, value)

    def pop(self) -> Any:
        """Remove and return the first item in sorted order."""
        if not self:
            raise KeyError("pop from an empty set")
        value = next(iter(self))
        self.remove(value)
        return value

    def clear(self) -> None:
        """Remove all values."""
        self._tracker.require_command()
        set.clear(self)

    def difference_update(self, *others: Iterable[Any]) -> None:
        """Remove the values that are in any of the others."""
        for other in others:
            removed = set(other)
            self._tracker.require_command()
            set.difference_update(self, removed)

    def __isub__(self, other: Any) -> "TrackedSet":  # type: ignore[misc]
        self.difference_update(other)
        return self

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """Remove the values that are missing in one of the others."""
        self.difference_update(set().union(self).difference(set().union(self).intersection(*others)))

    def __iand__(self, other: Any) -> "TrackedSet":  # type: ignore[misc]
        self.intersection_update(other)
        return self

    def symmetric_difference_update(self, other: Iterable[Any]) -> None:
        """Remove values that are in both sets, and add those that are only in `other`."""
        for value in set(other):
            if value in self:
                self.remove(value)
            else:
                self.add(value)

    def __ixor__(self, other: Any) -> "TrackedSet":  # type: ignore[misc]
        self.symmetric_difference_update(other)
        return self
