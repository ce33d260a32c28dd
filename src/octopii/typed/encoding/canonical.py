"""Gives a value the form that every member encodes alike. msgspec alone does not, in two cases:

- With `omit_defaults`, it leaves out a field only if the value is the very object of the default. A stored "EUR" may be
  that object on one member, and a copy on a member that has restored a snapshot.
- It writes a set within the key of a dict in the order of the process.

A restore must not use this module. A frozen struct that an earlier cluster version has stored with a copy of its
default has another hash. Snapshots keep that form, so all members have the same hash, whenever they were restored.
"""

import functools
from collections import defaultdict, deque
from typing import Any

import msgspec

from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS, find_layout
from octopii.typed.encoding.sorted_sets import SCALARS, SortedFrozenSet, SortedSet, encode_item
from octopii.typed.encoding.stored_types import dict_items


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def omitted_defaults(cls: Any) -> dict[str, Any]:
    """Return the defaults of a struct with `omit_defaults` by field, and nothing for other classes."""
    if not (isinstance(cls, msgspec.StructMeta) and cls.__struct_config__.omit_defaults):
        return {}
    # Unlike `msgspec.structs.fields`, this resolves no annotations. The defaults belong to the last fields.
    return dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__)))


def canonical(value: Any, default: Any = None) -> Any:
    """Return an equal value in which sets are sorted, and copies of defaults are replaced. `value` does not change.

    The result is `default` itself if both have the same class and encoding. So `Decimal("0.00")` never becomes 0.
    """
    if type(value) not in SCALARS:
        value = _with_canonical_parts(value)
    may_be_copy = value is not default and type(value) is type(default)
    return default if may_be_copy and encode_item(value) == encode_item(default) else value


def _with_canonical_parts(value: Any) -> Any:
    if isinstance(value, list):
        return [*map(canonical, value)]
    if isinstance(value, deque):
        return deque(map(canonical, value), value.maxlen)
    if isinstance(value, set):
        return SortedSet(map(canonical, value))
    if isinstance(value, frozenset):
        return SortedFrozenSet(map(canonical, value))
    if isinstance(value, dict):
        items = {canonical(key): canonical(item) for key, item in dict_items(value)}
        # The codec knows the declared class of a dict, but it checks the factory of the value.
        return defaultdict(value.default_factory, items) if isinstance(value, defaultdict) else items

    cls = value.__class__
    layout = find_layout(cls)
    if layout is None:
        return value
    defaults = omitted_defaults(cls)
    changed = {}
    fields = layout.read(value)
    for name, field in fields.items():
        # Undeclared attributes are not encoded, and may form cycles.
        if not layout.is_undeclared(name) and (new := canonical(field, defaults.get(name))) is not field:
            changed[name] = new
    return layout.create(value, fields | changed) if changed else value
