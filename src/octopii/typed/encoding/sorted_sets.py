"""Sets that iterate in the same order in every process.

The order of a built-in set depends on its history and, for text, on the process. These sets yield integers, text or
bytes in ascending order, and all other items in the order of their MessagePack encoding.
"""

import copy
import dataclasses
import functools
import heapq
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

import msgspec

SCALARS: Final = frozenset({int, str, bytes, float, bool, type(None), UUID, Decimal, datetime, date, time, timedelta})
"""Types whose values contain no other values."""


def _as_text(item: Any) -> Any:
    """Convert what a model may hold besides the types of msgspec: secrets, URLs, addresses and paths."""
    kind: Any = type(item)
    if kind.__str__ is object.__str__:
        raise TypeError(f"a set cannot sort items of type {kind.__name__}; use a frozen dataclass or a tuple")
    return item.get_secret_value() if hasattr(item, "get_secret_value") else str(item)


_encode = msgspec.msgpack.Encoder(enc_hook=_as_text).encode


def sort_key(items: Iterable[Any]) -> Callable[[Any], bytes] | None:
    """Return the `key` with which `sorted` gives the order of a set of these items."""
    kinds = set(map(type, _unsorted(items)))
    if len(kinds) == 1 and kinds <= {int, str, bytes}:
        return None
    return _encode if all(kind in SCALARS or issubclass(kind, Enum) for kind in kinds) else encode_item


def _unsorted(items: Iterable[Any]) -> Iterator[Any]:
    if isinstance(items, set):
        return set.__iter__(items)
    return frozenset.__iter__(items) if isinstance(items, frozenset) else iter(items)


def _sorted(items: Iterable[Any]) -> list[Any]:
    return sorted(_unsorted(items), key=sort_key(items))


def encode_item(item: Any) -> bytes:
    """Encode an immutable value, in every process alike."""
    return _encode(with_sorted_sets(item))


def with_sorted_sets(item: Any) -> Any:
    """Return what is encoded like an immutable value, with its sets in order."""
    if type(item) in SCALARS:
        return item
    if isinstance(item, set | frozenset):
        item = _sorted(item)
    if isinstance(item, tuple | list):
        return item if SCALARS.issuperset(map(type, item)) else [*map(with_sorted_sets, item)]
    return map_fields(with_sorted_sets, item)


def map_fields(function: Callable[[Any], Any], value: Any) -> Any:
    """Return what is encoded like `value` with `function` applied to its fields. A value without fields stays."""
    if isinstance(value, msgspec.Struct):
        value = copy.copy(value)
        for name in value.__struct_fields__:
            msgspec.structs.force_setattr(value, name, function(getattr(value, name)))
        return value
    names = _field_names(value.__class__)
    if names is None:
        return value
    unset = msgspec.UNSET
    return {name: function(field) for name in names if (field := getattr(value, name, unset)) is not unset}


@functools.lru_cache
def _field_names(cls: Any) -> list[str] | None:
    if issubclass(cls, Enum):
        return None
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__ if not field.name.startswith("_")]  # as msgspec does
    return list(cls.model_fields) if hasattr(cls, "__pydantic_validator__") else None


class SortedSet(set[Any]):
    """A set that iterates in sorted order. So do the sets that are made from it."""

    __slots__ = ("_heap",)
    _heap: Any
    """After a `pop`, if all items have one type: that type, their sort key, and a heap that may have removed items."""

    def __iter__(self) -> Iterator[Any]:
        return iter(_sorted(self))

    def __reduce__(self) -> Any:
        return SortedSet, (list(self),)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def pop(self) -> Any:
        """Remove and return the first item."""
        if not self:
            raise KeyError("pop from an empty set")
        if getattr(self, "_heap", None) is None:
            kinds, key = set(map(type, set.__iter__(self))), sort_key(self) or (lambda item: item)
            if kinds - {int, str, bytes, UUID} or len(kinds) > 1:  # then equal items may have different keys
                self.remove(item := min(set.__iter__(self), key=key))
                return item
            self._heap = kinds.pop(), key, sorted((key(item), item) for item in set.__iter__(self))
        while (item := heapq.heappop(self._heap[2])[1]) not in self:
            pass
        self.remove(item)
        return item

    def add(self, item: Any, /) -> None:
        """Add an item."""
        if getattr(self, "_heap", None) is not None and item not in self:
            kind, key, heap = self._heap
            if type(item) is kind:
                heapq.heappush(heap, (key(item), item))
            else:
                self._heap = None
        set.add(self, item)


def _adding(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def adding(self: SortedSet, *others: Any) -> Any:
        self._heap = None
        return method(self, *others)

    return adding


for _name in ("update", "symmetric_difference_update", "__ior__", "__ixor__"):
    setattr(SortedSet, _name, _adding(getattr(set, _name)))


class SortedFrozenSet(frozenset[Any]):
    """A frozenset that iterates in sorted order. So do the sets that are made from it."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(_sorted(self))

    def __reduce__(self) -> Any:
        return SortedFrozenSet, (list(self),)

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self))}}})" if self else "frozenset()"


def _derived(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def derived(self: Any, *others: Any) -> Any:
        made = method(self, *others)
        if made is NotImplemented:
            return made
        return SortedSet(made) if isinstance(made, set) else SortedFrozenSet(made)

    return derived


for _name in ("__and__", "__or__", "__sub__", "__xor__", "__rand__", "__ror__", "__rsub__", "__rxor__", "copy",
              "union", "intersection", "difference", "symmetric_difference"):  # fmt: skip
    setattr(SortedSet, _name, _derived(getattr(set, _name)))
    setattr(SortedFrozenSet, _name, _derived(getattr(frozenset, _name)))
