"""Finds what MessagePack would lose of a value without a word.

Where no type is declared, as in a `dict[str, Any]`, a `Decimal` arrives as text and a dataclass as a dict. A record
arrives without the fields that its declared class lacks, and a time of day without its zone.
"""

import datetime
import functools
from collections import abc
from collections.abc import Callable
from typing import Any, Final, Union

import msgspec

from octopii.typed.calls.zones import require_kept_zones
from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.hints import Conversion, split_hint, union_members
from octopii.typed.encoding.pydantic_models import Model, is_model
from octopii.typed.encoding.records import Record, record_from_class

_PLAIN: Final = (str, int, float, bytes, bytearray, type(None))


class LossCheck:
    """Checks values of the type of a codec. The fields of records count only if it `checks_fields`."""

    def __init__(self, codec: Codec, *, checks_fields: bool) -> None:
        self._hint = codec.hint
        self._checks_fields = checks_fields
        self._record: Callable[[Any, tuple[Any, ...]], Record | None] = functools.cache(_find_record)
        self.has_records: Final = any(self._record(getattr(node, "cls", None), ()) for node in codec.types)
        self.has_any: Final = any(isinstance(node, msgspec.inspect.AnyType) for node in codec.types)

    def check(self, value: Any) -> None:
        """Raise `TypeError` for a loss."""
        self._check(self._hint, value)

    def _check(self, hint: Any, value: Any) -> None:
        """Follow a value and its declared type together, down to each `Any` and each record.

        A value that does not have the type passes, because it may belong to another member of a union.
        """
        origin, arguments, metadata = split_hint(hint)
        if value is None or any(isinstance(one, Conversion) for one in metadata):
            return  # a `Conversion` has its own functions to store a value and to restore it
        if origin is Any:
            _require_plain(value)
        elif origin is Union:
            # A value may name its member: an object by its class, and the stored form of a model by the key "$type".
            # Then only that member counts, because the others may lack fields that the value rightly has.
            members = union_members(arguments)
            class_name = value.get("$type") if isinstance(value, dict) else type(value).__name__
            named_members = [one for one in members if getattr(split_hint(one).origin, "__name__", "") == class_name]
            for member in named_members or members:
                self._check(member, value)
        elif origin in _PLAIN:
            return
        elif record := self._record(origin, arguments if getattr(origin, "__parameters__", ()) else ()):
            self._check_record(record, value)
        elif _is_a(origin, abc.Mapping) and isinstance(value, abc.Mapping):
            keys_and_values = (list(value), list(value.values()))
            for item_hint, items in zip(arguments or (Any, Any), keys_and_values):
                for item in items:
                    self._check(item_hint, item)
        elif _is_array(origin) and _is_array(type(value)):
            if origin is tuple and arguments and arguments[-1] is not ...:
                item_hints = arguments  # `tuple[int, str]` has a type for each position
            else:
                item_hints = (arguments[:1] or (Any,)) * len(value)
            for item_hint, item in zip(item_hints, value):
                self._check(item_hint, item)

    def _check_record(self, record: Record, value: Any) -> None:
        """Check the fields of an instance of the declared class, or of a dict that stands for an instance."""
        cls = record.cls
        if isinstance(value, dict) and not issubclass(cls, tuple | msgspec.Struct):  # a struct has its own rule
            fields = value
        elif not is_model(cls) and not issubclass(cls, dict) and isinstance(value, cls):  # a model has checked itself
            actual = record
            if type(value) is not cls:  # a subclass may have fields that the declared class lacks
                actual = self._record(type(value), ()) or record
            fields = actual.read_stand_in(value)
        else:
            return
        for name, field in fields.items():
            if name in record.hints:
                self._check(record.hints[name], field)
            elif self._checks_fields and not (is_model(cls) and name in ("$unset", "$extra", "$type")):
                raise TypeError(f"{cls.__name__} has no field {name!r:.100}, so its value would be lost")


def _find_record(cls: Any, arguments: tuple[Any, ...]) -> Record | None:
    return Model(cls) if is_model(cls) else record_from_class(cls, arguments)


def _is_a(origin: Any, kind: Any) -> bool:
    return isinstance(origin, type) and issubclass(origin, kind)


def _is_array(origin: Any) -> bool:
    return _is_a(origin, abc.Sequence | abc.Set) and not issubclass(origin, str | bytes | bytearray | memoryview)


def _require_plain(value: Any, is_key: bool = False) -> None:
    """Raise `TypeError` unless MessagePack restores a value without knowing its type."""
    if isinstance(value, _PLAIN) or (isinstance(value, datetime.datetime) and value.utcoffset() is not None):
        return
    if isinstance(value, dict):
        for key, item in value.items():
            _require_plain(key, is_key=True)
            _require_plain(item)
    elif isinstance(value, tuple if is_key else list):
        for item in value:
            _require_plain(item, is_key)
    else:
        if isinstance(value, set):
            kind = "set"
        elif isinstance(value, frozenset):
            kind = "frozenset"
        else:
            kind = type(value).__name__
        raise TypeError(f"a {kind} in it would arrive changed; give it a type annotation")


def loss_check(codec: Codec) -> Callable[[Any], None] | None:
    """Return what raises `TypeError` for a value that `Any` or `time` would change; None if the type has neither."""
    losses = LossCheck(codec, checks_fields=False)
    if not codec.has_times_of_day:
        return losses.check if losses.has_any else None
    if not losses.has_any:
        return require_kept_zones

    def check_both(value: Any) -> None:
        losses.check(value)
        require_kept_zones(value)

    return check_both
