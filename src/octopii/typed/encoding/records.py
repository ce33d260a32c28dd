"""Classes with typed fields: structs, dataclasses, attrs classes, named tuples and typed dicts.

If msgspec cannot decode a field by itself, it decodes a *stand-in*: a class with the same encoding, whose fields have
types that it knows. A field that the data lacks is `UNSET` there.
"""

import collections
import dataclasses
import typing
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum
from inspect import getattr_static
from typing import Any, NotRequired, Required

import msgspec
from msgspec import UNSET

from octopii.typed.encoding.hints import class_hints, without_read_only
from octopii.typed.encoding.none_defaults import includes_none
from octopii.typed.encoding.sorted_sets import SCALARS

# ruff: noqa: D102


class Constant(msgspec.Struct, frozen=True):
    """A plain default, in the form of a factory."""

    value: Any

    def __call__(self) -> Any:
        return self.value


class Record(ABC):
    """How the instances of one class are taken apart and put together. `hints` has the types of its fields."""

    needs_stand_in = False
    """Whether msgspec cannot read the annotations of the class."""

    def __init__(self, cls: Any, hints: dict[str, Any]) -> None:
        self.cls = cls
        self.hints = hints

    @abstractmethod
    def define_stand_in(self) -> Any:
        """Return a new stand-in class. Its fields get their types later, because these may refer to it."""

    def default_factories(self) -> dict[str, Callable[[], Any]]:
        """Return what gives the default, for each field that has one."""
        return {}

    def none_defaults(self) -> set[str]:
        """Return the fields whose default is None, although their type does not include it."""
        return {name for name in self._default_to_none() if not includes_none(self.hints[name])}

    def _default_to_none(self) -> list[str]:
        factories = self.default_factories().items()
        return [name for name, factory in factories if type(factory) is Constant and factory.value is None]

    def read(self, value: Any) -> dict[str, Any] | None:
        """Return the fields of an instance, or None for a value of another class."""
        return self.read_stand_in(value) if isinstance(value, self.cls) else None

    def read_stand_in(self, value: Any) -> dict[str, Any]:
        """Return the fields that a stand-in has."""
        return {name: field for name in self.hints if (field := getattr(value, name, UNSET)) is not UNSET}

    def build(self, fields: dict[str, Any]) -> Any:
        """Return an instance, with defaults for missing fields."""
        return self.cls(**fields)

    def replace(self, value: Any, name: str, field: Any) -> Any:
        """Return an instance that `build` has just made, with one field replaced."""
        object.__setattr__(value, name, field)
        return value


class _Struct(Record):
    def define_stand_in(self) -> Any:
        fields, config = msgspec.structs.fields(self.cls), self.cls.__struct_config__
        return msgspec.defstruct(
            self.cls.__name__,
            [(one.name, Any, msgspec.NODEFAULT if one.required else UNSET) for one in fields],
            rename={one.name: one.encode_name for one in fields},
            kw_only=True,
            eq=False,
            **{name: getattr(config, name) for name in ("tag", "tag_field", "array_like", "forbid_unknown_fields")},
        )

    def default_factories(self) -> dict[str, Callable[[], Any]]:
        return {
            one.name: one.default_factory if callable(one.default_factory) else Constant(one.default)
            for one in msgspec.structs.fields(self.cls)
            if not one.required
        }

    def replace(self, value: Any, name: str, field: Any) -> Any:
        msgspec.structs.force_setattr(value, name, field)
        return value


class Dataclass(Record):
    """A dataclass. `defaults` has a factory for each optional field. As in msgspec, `__init__` does not run."""

    def __init__(self, cls: Any, hints: dict[str, Any], defaults: dict[str, Callable[[], Any]]) -> None:
        super().__init__(cls, hints)
        self.defaults = defaults

    def default_factories(self) -> dict[str, Callable[[], Any]]:
        return self.defaults

    def define_stand_in(self) -> Any:
        fields: list[Any] = [(name, Any, UNSET) if name in self.defaults else (name, Any) for name in self.hints]
        return dataclasses.make_dataclass(self.cls.__name__, fields, kw_only=True, eq=False, repr=False)

    def build(self, fields: dict[str, Any]) -> Any:
        value = object.__new__(self.cls)
        for name in self.hints:
            object.__setattr__(value, name, fields[name] if name in fields else self.defaults[name]())
        self._finish(value)
        return value

    def _finish(self, value: Any) -> None:
        if hasattr(self.cls, "__post_init__"):
            value.__post_init__()


class _Attrs(Dataclass):
    def _finish(self, value: Any) -> None:
        for field in self.cls.__attrs_attrs__:
            if field.validator is not None:
                field.validator(value, field, getattr(value, field.name))
        if hasattr(self.cls, "__attrs_post_init__"):
            value.__attrs_post_init__()


class _NamedTuple(Record):
    def define_stand_in(self) -> Any:
        return collections.namedtuple(self.cls.__name__, self.hints, defaults=[UNSET] * len(self.cls._field_defaults))

    def default_factories(self) -> dict[str, Callable[[], Any]]:
        return {name: Constant(default) for name, default in self.cls._field_defaults.items()}

    def replace(self, value: Any, name: str, field: Any) -> Any:
        return value._replace(**{name: field})


class _TypedDict(Record):
    def __init__(self, cls: Any, hints: dict[str, Any]) -> None:
        super().__init__(cls, {name: without_read_only(hint) for name, hint in hints.items()})
        self.needs_stand_in = self.hints != hints

    def define_stand_in(self) -> Any:
        fields = {name: Any if self._is_required(name) else NotRequired[Any] for name in self.hints}
        return typing.TypedDict(self.cls.__name__, fields)  # type: ignore[operator]

    def _is_required(self, name: str) -> bool:
        wrapper: Any = typing.get_origin(self.hints[name])  # `__required_keys__` overlooks it in a string annotation
        return wrapper is Required or (wrapper is not NotRequired and name in self.cls.__required_keys__)

    def read(self, value: Any) -> dict[str, Any] | None:
        return self.read_stand_in(value) if isinstance(value, dict) else None

    def read_stand_in(self, value: Any) -> dict[str, Any]:
        return dict(dict.items(value))


def record_from_class(cls: Any, arguments: tuple[Any, ...] = ()) -> Record | None:
    """Describe a class, with `arguments` for its type variables. Returns None if it has no typed fields."""
    if not isinstance(cls, type) or issubclass(cls, Enum):
        return None

    def hints(names: Any) -> dict[str, Any]:
        found = class_hints(cls, arguments)
        if any(isinstance(hint, dataclasses.InitVar) for hint in found.values()):
            raise TypeError(f"{cls.__name__} has an InitVar, which is not stored; make it a field")
        return {name: found.get(name, Any) for name in names}

    if issubclass(cls, msgspec.Struct):
        return _Struct(cls, hints(cls.__struct_fields__))
    if issubclass(cls, dict) and hasattr(cls, "__total__"):
        return _TypedDict(cls, class_hints(cls, arguments))
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return _NamedTuple(cls, hints(cls._fields))
    if dataclasses.is_dataclass(cls):
        fields, missing = dataclasses.fields(cls), dataclasses.MISSING
        defaults: dict[str, Any] = {one.name: Constant(one.default) for one in fields if one.default is not missing}
        defaults |= {one.name: one.default_factory for one in fields if one.default_factory is not missing}
        return Dataclass(cls, hints(one.name for one in fields), defaults)
    if hasattr(cls, "__attrs_attrs__"):
        optional = [one for one in cls.__attrs_attrs__ if repr(one.default) != "NOTHING"]
        defaults = {one.name: getattr(one.default, "factory", Constant(one.default)) for one in optional}
        return _Attrs(cls, hints(one.name for one in cls.__attrs_attrs__), defaults)
    return None


def default_filler(classes: list[Any], classes_in: Callable[[Any], list[Any]]) -> Callable[[Any], Any] | None:
    """Return a function that completes the dataclasses in a decoded value, in place; None if no class needs that.

    If the data lacks a field whose default is a class attribute, msgspec does not set the field, and later does not
    encode it. Equal records would then have different digests, depending on the program that wrote their snapshot.

    `classes` are all classes that the value's type names, at any depth. `classes_in(hint)` returns the same for the
    type of one field.
    """
    defaults: dict[type, list[str]] = {}
    hints: dict[type, dict[str, Any]] = {}
    for cls in classes:
        if not isinstance(cls, type) or issubclass(cls, dict | tuple):
            continue  # typed dicts and named tuples are searched like any other dict or tuple
        if record := record_from_class(cls):
            hints[cls] = record.hints
            defaults[cls] = _fields_with_class_defaults(cls)
    if not any(defaults.values()):
        return None

    def may_hold_incomplete_record(cls: type, hint: Any) -> bool:
        if hasattr(cls, "__parameters__"):
            return True  # the hints of a generic class do not say what its type variables stand for
        return any(defaults.get(inner) or inner is Any for inner in classes_in(hint))

    # Without this selection, a single default would make each restore walk through every decoded value in Python.
    fields_to_search = {
        cls: [name for name, hint in field_hints.items() if may_hold_incomplete_record(cls, hint)]
        for cls, field_hints in hints.items()
    }
    return _filler(defaults, fields_to_search)


def _fields_with_class_defaults(cls: type) -> list[str]:
    """Return the fields of a dataclass for which an instance falls back on the class attribute if they are not set."""
    if not dataclasses.is_dataclass(cls) or not cls.__dictoffset__:
        return []
    no_attribute = object()
    return [
        field.name
        for field in dataclasses.fields(cls)
        if not hasattr(field.default, "__get__")  # with a descriptor, the class attribute is not the field's value
        if getattr_static(cls, field.name, no_attribute) is field.default
    ]


def _filler(defaults: dict[type, list[str]], fields_to_search: dict[type, list[str]]) -> Callable[[Any], Any]:
    """Return a function that sets missing fields at any depth of a value, and returns the value.

    Both arguments have an entry for each record class: the fields to set, and the fields that may hold further records.
    """

    def fill(root: Any) -> Any:
        pending = [root]
        searched = set()
        for value in pending:  # the list grows during the loop
            cls = type(value)
            if cls in fields_to_search:
                for name in defaults[cls]:
                    if name not in value.__dict__:
                        value.__dict__[name] = getattr(cls, name)
                if fields_to_search[cls] and id(value) not in searched:  # `__post_init__` may have made a cycle
                    searched.add(id(value))
                    for name in fields_to_search[cls]:
                        pending.append(getattr(value, name, None))
            elif cls is dict:
                if not SCALARS.issuperset(map(type, value)):  # a key may be a record, too
                    pending += value
                pending += value.values()
            elif cls is list or isinstance(value, tuple):
                pending += value
        return root

    return fill
