"""Finds what MessagePack would lose of a value without a word.

Where no type is declared, as in a `dict[str, Any]`, a `Decimal` arrives as text and a dataclass as a dict. And a record
arrives without the fields that its declared class lacks.
"""

import datetime
import functools
from collections import abc
from collections.abc import Callable
from typing import Any, Final, Union

import msgspec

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
        """A value of another type passes: it belongs to another member of a union."""
        origin, arguments, metadata = split_hint(hint)
        if value is None or any(isinstance(one, Conversion) for one in metadata):
            return
        if origin is Any:
            _require_plain(value)
        elif origin is Union:
            members = union_members(arguments)
            name = value.get("$type") if isinstance(value, dict) else type(value).__name__
            named = [one for one in members if getattr(split_hint(one).origin, "__name__", "") == name]
            for member in named or members:
                self._check(member, value)
        elif origin in _PLAIN:
            return
        elif record := self._record(origin, arguments if getattr(origin, "__parameters__", ()) else ()):
            self._check_record(record, value)
        elif _is_a(origin, abc.Mapping) and isinstance(value, abc.Mapping):
            for part, items in zip(arguments or (Any, Any), (list(value), list(value.values()))):
                for item in items:
                    self._check(part, item)
        elif _is_array(origin) and _is_array(type(value)):
            is_fixed = origin is tuple and arguments and arguments[-1] is not ...
            for part, item in zip(arguments if is_fixed else (arguments[:1] or (Any,)) * len(value), value):
                self._check(part, item)

    def _check_record(self, record: Record, value: Any) -> None:
        cls = record.cls
        if isinstance(value, dict) and not issubclass(cls, tuple | msgspec.Struct):  # a struct has its own rule
            fields = value
        elif not is_model(cls) and not issubclass(cls, dict) and isinstance(value, cls):  # a model has checked itself
            own = record if type(value) is cls else self._record(type(value), ()) or record
            fields = own.read_stand_in(value)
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
        kind = (
            "set" if isinstance(value, set) else "frozenset" if isinstance(value, frozenset) else type(value).__name__
        )
        raise TypeError(f"a {kind} in it would arrive changed; give it a type annotation")


def untyped_check(codec: Codec) -> Callable[[Any], None] | None:
    """Return what raises `TypeError` for a value that `Any` would change; None if the type has no `Any`."""
    losses = LossCheck(codec, checks_fields=False)
    return losses.check if losses.has_any else None
