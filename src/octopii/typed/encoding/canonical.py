"""Gives a value the form that every member encodes alike. msgspec alone does not, in two cases:

- With `omit_defaults`, it leaves out a field only if the value is the very object of the default. A stored "EUR" may be
  that object on one member, and a copy on a member that has restored a snapshot.
- It writes a set within the key of a dict in the order of the process.

A restore must not use this module. A frozen struct that an earlier cluster version has stored with a copy of its
default has another hash. Snapshots keep that form, so all members have the same hash, whenever they were restored.
"""

import functools
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import datetime
from itertools import repeat
from typing import Any

import msgspec

from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS, find_layout
from octopii.typed.encoding.sorted_sets import SCALARS, SortedFrozenSet, SortedSet, encode_item
from octopii.typed.encoding.stored_types import dict_items

MAX_CANONICAL_DEPTH = 300
"""A value with more levels keeps its form. Python's own limit must not decide that, as it depends on the stack."""


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def omitted_defaults(cls: Any) -> dict[str, Any]:
    """Return the defaults of a struct with `omit_defaults` by field, and nothing for other classes."""
    if not (isinstance(cls, msgspec.StructMeta) and cls.__struct_config__.omit_defaults):
        return {}
    # Unlike `msgspec.structs.fields`, this resolves no annotations. The defaults belong to the last fields.
    return dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__)))


def canonical(value: Any) -> Any:
    """Return an equal value in which sets are sorted, and copies of defaults are replaced. `value` does not change."""
    try:
        return _convert(value, 0)
    except RecursionError:  # the encoder can go deeper, and skips a cycle through private attributes
        return value


def or_default(value: Any, default: Any) -> Any:
    """Return `default` in place of a value of the same class and encoding. So `Decimal("0.00")` never becomes 0."""
    # The encoding of a time lacks its zone, and the state copies a time on all members anyway.
    if value is default or type(value) is not type(default) or type(value) is datetime:
        return value
    try:
        return default if encode_item(value) == encode_item(default) else value
    except TypeError:  # it has a mutable part, such as a deque
        return value


def _convert(value: Any, depth: int) -> Any:
    if type(value) in SCALARS:
        return value
    depth += 1
    if depth > MAX_CANONICAL_DEPTH:
        raise RecursionError
    if isinstance(value, list):
        return [*map(_convert, value, repeat(depth))]
    if isinstance(value, deque):
        return deque(map(_convert, value, repeat(depth)), value.maxlen)
    if isinstance(value, set):
        # A struct omits only a plain empty set.
        return SortedSet(map(_convert, value, repeat(depth))) if value else set()
    if isinstance(value, frozenset):
        return SortedFrozenSet(map(_convert, value, repeat(depth)))
    if isinstance(value, dict):
        items = {_convert(key, depth): _convert(item, depth) for key, item in dict_items(value)}
        # The codec checks the factory of a value, and the properties of a record may use the methods of its fields.
        if isinstance(value, defaultdict):
            return defaultdict(value.default_factory, items)
        if isinstance(value, OrderedDict):
            return OrderedDict(items)
        return Counter(items) if isinstance(value, Counter) else items

    cls = value.__class__
    layout = find_layout(cls)
    if layout is None:
        return value
    defaults = omitted_defaults(cls)
    changed = {}
    fields = layout.read(value)
    for name, field in fields.items():
        if layout.is_undeclared(name):  # such attributes are not encoded, and may form cycles
            continue
        new = or_default(_convert(field, depth), defaults.get(name))
        if new is not field:
            changed[name] = new
    return layout.create(value, fields | changed) if changed else value
