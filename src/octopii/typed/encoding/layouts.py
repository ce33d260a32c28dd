"""Records, and where they keep their values. A record is a dataclass, struct, model, TypedDict, tuple or bytearray.

A layout reads and writes these values without running code of the user.
"""

import dataclasses
import enum
import functools
import inspect
import types
from collections.abc import Callable
from typing import Any, Final

import msgspec

from octopii.typed.encoding.hints import Hint, without_requirement
from octopii.typed.encoding.pydantic_models import field_hints, is_model, is_pydantic_dataclass
from octopii.typed.encoding.records import record_from_class
from octopii.typed.encoding.sorted_sets import SortedSet

Values = dict[Any, Any]
"""The values of a record by name, or by position for a tuple."""

MAX_CACHED_LAYOUTS = 4096
"""Classes whose layout is remembered. Tests may create classes without end."""

_FIELDS_SET = "__pydantic_fields_set__"
_BOOKKEEPING: Final = frozenset({_FIELDS_SET, "__pydantic_extra__", "__pydantic_private__", "__orig_class__"})


class Layout:
    """The layout of a TypedDict, and the base of the others."""

    is_frozen = False
    bookkeeping: frozenset[str] = frozenset()
    """Attributes that every instance has beside its fields."""

    def __init__(self, cls: Any) -> None:
        self.cls = cls

    def read(self, record: Any) -> Values:
        """Return a shallow copy of the values."""
        return dict.copy(record)

    def read_fields(self, record: Any) -> Values:
        """Do the same, but leave out `bookkeeping` if that is faster."""
        return self.read(record)

    def write(self, record: Any, values: Values) -> None:
        """Replace all values."""
        dict.clear(record)
        dict.update(record, values)

    def put(self, record: Any, name: Any, value: Any) -> None:
        """Replace one value."""
        dict.__setitem__(record, name, value)

    def create(self, like: Any, values: Values) -> Any:
        """Return a new record of the same class as `like`."""
        return values

    def is_undeclared(self, name: Any) -> bool:
        """Whether this is an attribute of the user that snapshots do not contain."""
        return False


class TupleLayout(Layout):
    """Tuples and named tuples."""

    is_frozen = True

    def read(self, record: Any) -> Values:
        """Return the items by position."""
        return dict(enumerate(record))

    def create(self, like: Any, values: Values) -> Any:
        """Return a new tuple."""
        return tuple.__new__(self.cls, values.values())


class BytesLayout(Layout):
    """A bytearray, as a record with one value."""

    def read(self, record: Any) -> Values:
        """Return a copy of the bytes."""
        return {0: bytes(record)}

    def write(self, record: Any, values: Values) -> None:
        """Replace the bytes."""
        bytearray.__setitem__(record, slice(None), values[0])

    def create(self, like: Any, values: Values) -> Any:
        """Return a new bytearray."""
        return bytearray(values[0])


class ObjectLayout(Layout):
    """Objects with attributes in slots, in a `__dict__`, or in both."""

    def __init__(self, cls: Any) -> None:
        super().__init__(cls)
        self.has_dict: Final = bool(cls.__dictoffset__)
        self._slots = {
            name: slot
            for base in reversed(cls.__mro__)
            for name, slot in vars(base).items()
            if isinstance(slot, types.MemberDescriptorType)
        }
        self.bookkeeping = _BOOKKEEPING.intersection(self._slots)
        self._is_struct = issubclass(cls, msgspec.Struct)
        self.force: Callable[..., None] = msgspec.structs.force_setattr if self._is_struct else object.__setattr__
        """Sets an attribute without the `__setattr__` of the class."""
        if self._is_struct:
            self.names: tuple[str, ...] = cls.__struct_fields__
            self.is_frozen = cls.__struct_config__.frozen
        elif dataclasses.is_dataclass(cls):
            self.names = tuple(field.name for field in dataclasses.fields(cls))
            self.is_frozen = self.cls.__dataclass_params__.frozen
        elif is_model(cls):
            self.names, self.is_frozen = tuple(cls.model_fields), bool(cls.model_config.get("frozen"))
        else:
            self.names = tuple(field.name for field in cls.__attrs_attrs__)

    @property
    def is_plain_dict(self) -> bool:
        """Whether the objects can be changed, and their attributes are just the items of their `__dict__`."""
        if self._slots or self.is_frozen or is_pydantic_dataclass(self.cls):  # pydantic replaces the `__dict__`
            return False
        return self.has_dict and self.cls.__getattribute__ is object.__getattribute__

    @property
    def field_slots(self) -> dict[str, Any] | None:
        """The descriptors of the fields, if each has a slot and the objects can have no other attributes."""
        return self._slots if not self.has_dict and self._slots.keys() == set(self.names) else None

    def read(self, record: Any) -> Values:
        """Return a shallow copy of all attributes."""
        values = dict.copy(record.__dict__) if self.has_dict else {}
        if self._slots:
            for name, slot in self._slots.items():
                try:
                    values[name] = slot.__get__(record)
                except AttributeError:
                    pass  # not set
            if _FIELDS_SET in values:  # pydantic changes this set from native code, so it is never shared
                values[_FIELDS_SET] = _FieldNames(values[_FIELDS_SET])
        return values

    def read_fields(self, record: Any) -> Values:
        """Do the same, but leave out `bookkeeping` if that is faster."""
        is_in_dict = self.has_dict and len(self._slots) == len(self.bookkeeping)
        return dict.copy(record.__dict__) if is_in_dict else self.read(record)

    def write(self, record: Any, values: Values) -> None:
        """Replace all attributes."""
        if self.has_dict:
            dict.clear(record.__dict__)
        for name, value in values.items():
            self.put(record, name, value)

    def put(self, record: Any, name: Any, value: Any) -> None:
        """Replace one attribute."""
        if name in self._slots:
            self._slots[name].__set__(record, SortedSet(value.names) if name == _FIELDS_SET else value)
        else:
            dict.__setitem__(record.__dict__, name, value)

    def blank(self, like: Any) -> Any:
        """Return a new object, without calling its `__init__`. All of its attributes still have to be set."""
        return like.__copy__() if self._is_struct else object.__new__(self.cls)

    def create(self, like: Any, values: Values) -> Any:
        """Return a new object with these attributes."""
        record = self.blank(like)
        if self._slots:
            self.write(record, values)
        elif values:
            record.__dict__.update(values)
        return record

    def is_undeclared(self, name: Any) -> bool:
        """Whether this is an attribute of the user that snapshots do not contain."""
        return name not in self.names and name not in _BOOKKEEPING


class _FieldNames:
    """A copy of a model's `model_fields_set`."""

    __slots__ = ("names",)

    def __init__(self, names: set[str]) -> None:
        self.names = set.copy(names)


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def find_layout(cls: Any) -> Layout | None:
    """Return the layout of a class, or None if its instances are not records."""
    if not isinstance(cls, type) or issubclass(cls, enum.Enum):
        return None
    if issubclass(cls, dict) and hasattr(cls, "__total__"):
        return Layout(dict)
    if issubclass(cls, tuple):
        return TupleLayout(cls)
    if issubclass(cls, bytearray):
        return BytesLayout(bytearray)
    has_fields = dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__")
    return ObjectLayout(cls) if has_fields or issubclass(cls, msgspec.Struct) or is_model(cls) else None


def record_hints(hint: Hint) -> Values | None:
    """Return the declared types of a record's values, or None if the record can only be checked as a whole."""
    cls, arguments, _ = hint
    if cls is tuple:
        return dict(enumerate(arguments[:1] if ... in arguments else arguments))
    if is_model(cls):
        return field_hints(cls)
    if (record := record_from_class(cls, arguments)) is None or hasattr(cls, "__attrs_attrs__"):
        return None
    if not issubclass(cls, tuple) and any(
        is_computed(inspect.getattr_static(cls, name, None)) for name in record.hints
    ):
        return None
    if issubclass(cls, dict):
        return {name: without_requirement(each) for name, each in record.hints.items()}
    return dict(enumerate(record.hints.values())) if issubclass(cls, tuple) else record.hints


def is_computed(attribute: object) -> bool:
    """Whether a class attribute runs code when the field of its name is set, as a property does."""
    return hasattr(attribute, "__set__") and not isinstance(attribute, types.MemberDescriptorType)


def is_cached_property(cls: type, name: Any) -> bool:
    """Whether a class has a `functools.cached_property` of this name."""
    return any(type(vars(base).get(name)) is functools.cached_property for base in cls.__mro__)
