"""Finds a `Decimal` with an absurd exponent in the argument of a command.

`Decimal("1e99999999999999999")` is only a few bytes long, but `f"{amount:.2f}"` and `int(amount)` write out all of its
digits. That would exhaust the memory of every node.

The search looks at the decoded argument, because a caller may pass a string in any form that `Decimal` parses. It
visits only the places whose declared type has a `Decimal`, and takes all values of one place together.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final

from msgspec import inspect as declared

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.hints import split_hint, type_nodes

MAX_EXPONENT: Final = 10_000
"""The highest `adjusted()` of a number other than zero. `int` takes milliseconds there, and grows quadratically."""

MIN_EXPONENT: Final = -1_000_026
"""The lowest `adjusted()`. Arithmetic in the default context of `decimal` gives this exponent when it underflows."""

_USUAL_EXPONENTS: Final = frozenset(range(-100, 101))
"""A set tests many numbers faster than a loop does. The `adjusted()` of NaN and infinity is 0."""

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)

_Read = Callable[[list[Any]], list[Any]]
"""Takes the values of a type, and returns those of one of its parts, such as a field."""


@dataclass
class _Place:
    """A type that is or contains a `Decimal`. `parts` are the types directly within it of which that is true too."""

    is_decimal: bool
    is_recursive: bool
    parts: "list[tuple[_Read, _Place]]" = field(default_factory=list)


def exponent_check(codec: Codec) -> Callable[[Any], str] | None:
    """Return a function that says why a decoded value is refused, or returns "". None for a type without `Decimal`."""
    if not _has_decimal(codec.info):
        return None
    nodes = [node for node in type_nodes(codec.info) if _has_decimal(node)]
    places = {id(node): _Place(isinstance(node, declared.DecimalType), _is_recursive(node)) for node in nodes}
    for node in nodes:
        places[id(node)].parts = [(read, places[id(part)]) for read, part in _parts(node) if id(part) in places]
    return partial(_search, places[id(codec.info)])


def _search(root: _Place, argument: Any) -> str:
    pending = [(root, [argument])]
    seen: set[int] = set()
    for place, values in pending:  # it grows
        if place.is_decimal and (reason := _check_exponents(values)):
            return reason
        if place.is_recursive:  # `__post_init__` may have made a cycle
            values = [value for value in values if id(value) not in seen]
            seen.update(map(id, values))
        if values:
            for read, part in place.parts:
                pending.append((part, read(values)))
    return ""


def _check_exponents(values: list[Any]) -> str:
    try:
        is_usual = _USUAL_EXPONENTS.issuperset(map(Decimal.adjusted, values))
    except TypeError:  # there are other values among them, such as None
        return _check_exponents([value for value in values if isinstance(value, Decimal)])
    if is_usual:
        return ""
    for value in values:
        exponent = value.adjusted()
        if exponent < MIN_EXPONENT or (exponent > MAX_EXPONENT and not value.is_zero()):
            return f"the exponent of a Decimal has to be from {MIN_EXPONENT} to {MAX_EXPONENT}, not {exponent}"
    return ""


def _has_decimal(node: declared.Type) -> bool:
    return any(isinstance(each, declared.DecimalType) for each in type_nodes(node))


def _is_recursive(node: declared.Type) -> bool:
    return any(each is node for each in type_nodes(getattr(node, "fields", ())))


def _parts(node: declared.Type) -> Iterator[tuple[_Read, declared.Type]]:
    """Yield the types directly within a type. Values of another type, such as a default of None, are passed over."""
    if isinstance(node, declared.Metadata):
        yield list, node.type
    elif isinstance(node, declared.UnionType):
        for member in node.types:
            yield _read_member(member), member
    elif isinstance(node, declared.CollectionType):
        yield _items, node.item_type
    elif isinstance(node, declared.TupleType):
        for position, item_type in enumerate(node.item_types):
            yield partial(_items_at, position), item_type
    elif isinstance(node, declared.DictType):
        yield partial(_dict_items, dict.keys), node.key_type
        yield partial(_dict_items, dict.values), node.value_type
    else:
        read = _entries if isinstance(node, declared.TypedDictType) else _attributes
        for each in getattr(node, "fields", ()):
            yield partial(read, each.name), each.type


def _read_member(member: declared.Type) -> _Read:
    """Keep the records of a union apart: a field of one may have the name of a property of another."""
    if isinstance(member, declared.Metadata):
        return _read_member(member.type)
    if not isinstance(member, declared.StructType | declared.DataclassType | declared.NamedTupleType):
        return list
    cls = split_hint(member.cls).origin
    return lambda values: [value for value in values if isinstance(value, cls)]


def _items(values: list[Any]) -> list[Any]:
    return [*chain.from_iterable([value for value in values if isinstance(value, _COLLECTIONS)])]


def _items_at(position: int, values: list[Any]) -> list[Any]:
    return [value[position] for value in values if isinstance(value, tuple) and position < len(value)]


def _dict_items(view: Callable[[Any], Iterable[Any]], values: list[Any]) -> list[Any]:
    return [*chain.from_iterable([view(value) for value in values if isinstance(value, dict)])]


def _entries(name: str, values: list[Any]) -> list[Any]:
    return [value.get(name) for value in values if isinstance(value, dict)]


def _attributes(name: str, values: list[Any]) -> list[Any]:
    try:
        return list(map(attrgetter(name), values))  # a quarter faster than the general way
    except AttributeError:
        return [getattr(value, name, None) for value in values]
