"""Encodes one argument or the result of a task, and refuses a value that would arrive as another one.

MessagePack alone loses silently. Where no type is declared, as in a `dict[str, Any]`, a `Decimal` arrives as text and a
dataclass as a dict. And a record arrives without the fields that its declared class lacks.
"""

import datetime
import functools
from collections import abc
from collections.abc import Callable
from typing import Any, Final, Union

import msgspec

from octopii.typed.hints import Conversion, split_hint, union_members
from octopii.typed.ordering import OrderedCodec
from octopii.typed.pydantic_models import Model, is_model
from octopii.typed.records import Record, record_from_class

_PLAIN: Final = (str, int, float, bytes, bytearray, type(None))


class PayloadCodec:
    """The encoding of one declared type. Its methods raise `TypeError` or `msgspec.DecodeError`."""

    def __init__(self, hint: Any, complaint: str) -> None:
        """Raises `TypeError`, which begins with `complaint`, for a type that cannot be encoded."""
        self._codec: Final = OrderedCodec(hint, complaint)
        self._record: Callable[[Any, tuple[Any, ...]], Record | None] = functools.cache(_find_record)
        classes = [getattr(node, "cls", None) for node in self._codec.types]
        self._has_records: Final = any(self._record(cls, ()) for cls in classes)
        self._has_any: Final = any(isinstance(node, msgspec.inspect.AnyType) for node in self._codec.types)
        self._has_post_init: Final = any(hasattr(cls, "__post_init__") for cls in classes)
        self.decode: Final = self._codec.decode_unsorted

    def encode(self, value: object) -> bytes:
        """Encode a value as the declared type."""
        encoded = self._encode(self.decode(self._encode(value)))
        if self._has_records or self._has_any:
            self._check(self._codec.hint, value)
        if self._has_post_init and self._encode(self.decode(encoded)) != encoded:
            raise TypeError("a __post_init__ in it changes a field, and would do so again on arrival")
        return encoded

    def decode_whole(self, encoded: bytes | msgspec.Raw) -> Any:
        """Decode what another version of the code may have encoded. A field that this one lacks is an error."""
        value = self.decode(encoded)
        if self._has_records:
            try:
                self._check(self._codec.hint, msgspec.msgpack.decode(encoded))
            except msgspec.DecodeError:
                pass  # a record is a key, which a plain dict cannot hold
            except TypeError as error:
                raise msgspec.ValidationError(str(error)) from None
        return value

    def _encode(self, value: object) -> bytes:
        return self._codec.encode_ordered(value, True)

    def _check(self, hint: Any, value: Any) -> None:
        """Raise `TypeError` for a loss. A value of another type passes: it belongs to another member of a union."""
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
            elif not (is_model(cls) and name in ("$unset", "$extra", "$type")):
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
        raise TypeError(f"a {type(value).__name__} in it would arrive changed; give it a type annotation")
