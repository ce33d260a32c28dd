"""Encodes arguments and results so that their bytes do not depend on the process.

Sets are sorted. So are dicts, by key, unless the class is transactional or the declared type has an order of its own.
Items and keys with NaN follow all others, in the order of their encoding.
"""

import contextlib
from collections import OrderedDict, abc
from decimal import InvalidOperation
from itertools import filterfalse
from typing import Any, Final

import msgspec
from msgspec import inspect as declared

from octopii.machine_api.outbox import is_in_effect
from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.hints import split_hint, type_nodes
from octopii.typed.encoding.nan import has_nan, has_nan_rules, may_have_nan
from octopii.typed.encoding.pydantic_models import is_model
from octopii.typed.encoding.sorted_sets import SCALARS, encode_item, map_fields, sort_key, with_sorted_sets
from octopii.typed.encoding.stored_types import OrderedItems, dict_items
from octopii.version import DB_REMEDIES_VERSION


def _is_set(value: Any) -> bool:
    return isinstance(value, abc.Set) and not isinstance(value, abc.MappingView)


class _NanKey:
    """Stands for a key with NaN. A frozenset in the key has to become a sorted list, which cannot be a key itself."""

    def __init__(self, key: Any) -> None:
        self.key = key


def _built_in(value: Any) -> Any:
    """Convert a bytearray or a set of the state, or a `_NanKey`."""
    if isinstance(value, bytearray):
        return bytes(value)
    if _is_set(value):
        return set(value)
    if isinstance(value, _NanKey):
        return with_sorted_sets(value.key)
    text = f"Encoding objects of type {type(value).__name__} is unsupported where another type is declared"
    if isinstance(value, abc.Iterator) and is_in_effect(DB_REMEDIES_VERSION):
        text += ": make a list of it, with list(...), or with fetchall() for a cursor"
    raise TypeError(text)


encode_sorted: Final = msgspec.msgpack.Encoder(order="deterministic", enc_hook=_built_in).encode
"""The encoder of cluster version 1. It raises `TypeError` for keys other than text, and for sets without an order."""

_encode = msgspec.msgpack.Encoder(enc_hook=_built_in).encode

_HAVE_ORDER = (
    declared.DictType, declared.TypedDictType, declared.CollectionType, declared.TupleType, declared.NamedTupleType,
    declared.AnyType, declared.RawType,
)  # fmt: skip
_POST_INITS = ("__post_init__", "__attrs_post_init__")


def _may_sort_nan(node: declared.Type) -> bool:
    if isinstance(node, declared.DictType | declared.SetType | declared.FrozenSetType):
        parts = type_nodes(node.key_type if isinstance(node, declared.DictType) else node.item_type)
        return any(isinstance(part, declared.FloatType | declared.DecimalType) for part in parts)
    return isinstance(node, declared.AnyType)


class OrderedCodec(Codec):
    """A codec for arguments or results."""

    def __init__(self, hint: Any, complaint: str) -> None:
        super().__init__(hint, complaint)
        kinds = set(map(type, self.types))
        self.needs_version_2: Final = self.stored.dump is not None
        self.has_dicts: Final = self.needs_version_2 or not kinds.isdisjoint(
            (declared.DictType, declared.TypedDictType, declared.AnyType)
        )
        self.is_sortable: Final = not self.needs_version_2 and declared.FrozenSetType not in kinds
        """Whether `encode_sorted` is right where it succeeds. It sorts with `<`, which is no order for frozensets."""
        self.may_sort_nan: Final = any(map(_may_sort_nan, self.types))
        """Whether a key or set item can have NaN. Other types do not pay for the search."""
        self._is_flat_dict = (
            not self.needs_version_2
            and split_hint(hint).origin is dict
            and sum(isinstance(node, _HAVE_ORDER) for node in self.types) == 1
        )
        runs_user_code = any(hasattr(getattr(node, "cls", None), name) for node in self.types for name in _POST_INITS)
        self.decode_for_sorting: Final = self.decode if runs_user_code else self.decode_unsorted
        """The fastest decoder for a value that is sorted afterwards."""

    def encode_ordered(self, value: Any, keeps_order: bool) -> bytes:
        """Encode a value with sorted sets, and with sorted dicts unless it `keeps_order`. Raises `TypeError`."""
        if keeps_order and self._is_flat_dict and not isinstance(value, OrderedDict):
            return _encode(value)
        if self.stored.dump is not None:
            value = self.stored.dump(value)

        try:
            payload = None
            if self.is_sortable and not (keeps_order and self.has_dicts):
                try:
                    payload = encode_sorted(value)
                except TypeError:
                    pass  # it has other keys or items than msgspec can sort
            if payload is None:
                payload = _encode(_ordered(value, keeps_order))
            if not (self.may_sort_nan and may_have_nan(payload) and has_nan_rules()):
                return payload
        except InvalidOperation:  # a `Decimal` that is NaN refuses `<`
            if not has_nan_rules():
                raise
        return _encode(_ordered(value, keeps_order, with_nan=True))


def _ordered(root: Any, keeps_order: bool, *, with_nan: bool = False) -> Any:
    """Return a value that is encoded like `root`, but with sorted sets, and with sorted dicts unless it `keeps_order`.

    The walk goes by the values, not by the declared types: a set may be passed for a list, and anything for `Any`.
    Lists and dicts are read without the overridden methods of a subclass. If `with_nan` is true, the keys and set items
    that contain NaN are sorted after all others.
    """
    sort = _sorted_with_nan if with_nan else _sorted

    def visit(value: Any) -> Any:
        if type(value) in SCALARS:
            return value

        if isinstance(value, list | tuple):
            items = list.copy(value) if isinstance(value, list) else value
            return items if SCALARS.issuperset(map(type, items)) else [*map(visit, items)]

        if isinstance(value, dict):
            if not keeps_order and type(value) is not OrderedItems:
                # `OrderedItems` is never sorted: it stands for a declared type whose order is part of its value.
                pairs = {key: visit(dict.__getitem__(value, key)) for key in sort(dict.keys(value))}
            elif SCALARS.issuperset(map(type, dict.values(value))) and not isinstance(value, OrderedDict):
                # The dict keeps its order, and its values contain nothing to sort. An `OrderedDict` needs a copy even
                # then, because msgspec would encode it in the order of insertion, and ignore `move_to_end`.
                pairs = value
            else:
                pairs = {key: visit(item) for key, item in dict_items(value)}
            if with_nan:
                return {_NanKey(key) if has_nan(key) else key: item for key, item in pairs.items()}
            return pairs

        if _is_set(value):
            # A set that a command has only just stored is a proxy, whose `__class__` is not its type. `sort_key` fails
            # for a proxy, so it gets a list. A command of an earlier cluster version has to replay as it ran.
            if value.__class__ is not type(value) and has_nan_rules():
                value = list(value)
            return visit(sort(value))

        if is_model(type(value)):
            # A model where its class is declared has been dumped before the walk. The encoder refuses any other model.
            return value
        return map_fields(visit, value)

    return visit(root)


def _sorted(items: abc.Collection[Any]) -> list[Any]:
    """Sort in ascending order as far as the items have one, and otherwise as a sorted set does."""
    found = sorted(items, key=sort_key(items))
    with contextlib.suppress(TypeError):
        return sorted(found)
    return found


def _sorted_with_nan(items: abc.Collection[Any]) -> list[Any]:
    return _sorted(list(filterfalse(has_nan, items))) + sorted(filter(has_nan, items), key=encode_item)
