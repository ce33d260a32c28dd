"""Models of pydantic 2. Nothing imports pydantic before the user has.

A model is stored like a dataclass: as a map of all its fields and private attributes, by their names in Python.
Aliases and serializers play no part. The map may have three more keys:

    $unset    the fields that are not in `model_fields_set`
    $extra    the extra fields, if the model allows them
    $type     the name of the class, in a union of several models

Decoding checks types and constraints, but runs no code of the user. Validators, default factories and
`model_post_init` have run where the model was created; a second run could give each replica another value.
"""

import dataclasses
import typing
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import msgspec
from msgspec import UNSET

from octopii.typed.encoding.hints import class_hints
from octopii.typed.encoding.pydantic_fields import UNTYPED, field_hint
from octopii.typed.encoding.records import Constant, Dataclass, Record
from octopii.typed.encoding.sorted_sets import SortedSet
from octopii.typed.leniency import has_direct_call_rules

# ruff: noqa: D102

CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, deque, Counter, OrderedDict, str, bytes, int, float, bool)

# The names of "$unset" and "$extra" in a stand-in. No field or private attribute of a model can have them.
_UNSET_FIELDS, _EXTRA_FIELDS = "__unset__", "__extra__"


def is_model(cls: Any) -> bool:
    """Whether `cls` is a model class of pydantic 2."""
    return isinstance(cls, type) and hasattr(cls, "__pydantic_root_model__")


def is_pydantic_dataclass(cls: Any) -> bool:
    """Whether `cls` was made by `pydantic.dataclasses.dataclass`."""
    return dataclasses.is_dataclass(cls) and hasattr(cls, "__pydantic_fields__")


def by_field_name() -> dict[str, Any]:
    """Return the options with which validation also takes the names of fields that have an alias (pydantic 2.11)."""
    import pydantic

    return {"by_name": True} if "validate_by_name" in pydantic.ConfigDict.__annotations__ else {}


def field_hints(model: Any) -> dict[str, Any] | None:
    """Return a hint for each field that checks what the model declares, or None if the fields do not tell it all."""
    hints = Model(model).field_hints
    has_more = model.__private_attributes__ or model.model_config.get("extra") == "allow"
    return None if has_more or any(map(_has_any, hints.values())) else hints


def _has_any(hint: Any) -> bool:
    return hint is Any or any(map(_has_any, typing.get_args(hint)))


class Model(Record):
    """A model class. If it `is_tagged`, its values are stored with its name."""

    def __init__(self, cls: Any, *, is_tagged: bool = False) -> None:
        try:
            cls.model_rebuild()
        except NameError as error:
            raise TypeError(f"{cls.__name__}: {error.name} is not defined; define it at module level") from None
        self._is_tagged = is_tagged
        self._fields: dict[str, Any] = cls.model_fields
        self._private: dict[str, Any] = cls.__private_attributes__
        self._allows_extra = cls.model_config.get("extra") == "allow"
        self.field_hints = {
            name: field_hint(field.annotation, field.metadata, cls.model_config) for name, field in self._fields.items()
        }
        annotations = class_hints(cls) if self._private else {}
        hints = self.field_hints | {name: field_hint(annotations.get(name, Any), (), {}) for name in self._private}
        hints[_UNSET_FIELDS] = list[str]
        if self._allows_extra:
            hints[_EXTRA_FIELDS] = dict[str, UNTYPED]
        super().__init__(cls, hints)

    def define_stand_in(self) -> Any:
        required = {name for name, field in self._fields.items() if field.is_required()}
        return msgspec.defstruct(
            self.cls.__name__,
            [(name, Any, msgspec.NODEFAULT if name in required else UNSET) for name in self.hints],
            rename={_UNSET_FIELDS: "$unset", _EXTRA_FIELDS: "$extra"},
            tag_field="$type" if self._is_tagged else None,
            kw_only=True,
            eq=False,
        )

    def default_factories(self) -> dict[str, Callable[[], Any]]:
        fields = (self._fields | self._private).items()
        return {name: _FieldDefault((self.cls, name, field)) for name, field in fields if _has_default(field)}

    def _default_to_none(self) -> list[str]:
        return [name for name, field in (self._fields | self._private).items() if field.default is None]

    def read(self, value: Any) -> dict[str, Any] | None:
        """Return what is stored of an instance: its fields, `$unset`, `$extra` and its private attributes.

        Raises `TypeError` for a dict, for a record of another class, and for an attribute that would be lost. Returns
        None for any other value, which is left to the other members of a union, or to the decoder.
        """
        kind = type(value)
        if kind is not self.cls and not self._counts_as_instance(value):
            # A dict or another record could decode as this model. But a dict has passed no validator, and a subclass
            # would lose its own fields.
            if isinstance(value, dict | msgspec.Struct) or is_model(kind) or dataclasses.is_dataclass(kind):
                name = self.cls.__name__
                raise TypeError(f"expected {name}, got {kind.__name__}; create a {name}, or declare a union")
            return None

        attributes = vars(value)
        given = value.__pydantic_fields_set__
        fields = {name: attributes[name] for name in self._fields if name in attributes}
        if unset := [name for name in fields if name not in given]:
            fields[_UNSET_FIELDS] = unset
        if self._allows_extra and value.__pydantic_extra__:
            fields[_EXTRA_FIELDS] = value.__pydantic_extra__

        # An instance can have attributes that its class does not declare, and the stored form has no place for them.
        # If the class has an attribute of that name, such as a cached property, the value is computed again.
        private = value.__pydantic_private__ or {}
        if private or len(attributes) > len(self._fields):
            for name in (*attributes, *private):
                if name not in self.hints and not hasattr(kind, name):
                    raise TypeError(f"{kind.__name__} does not declare {name}, so it would be lost; annotate it")
        return fields | private

    def _counts_as_instance(self, value: Any) -> bool:
        """Whether a value whose class is not exactly the model is stored as an instance of the model all the same."""
        kind = type(value)
        if isinstance(value, self.cls) and kind.model_fields.keys() == self._fields.keys():
            return True  # a subclass that adds no field
        # `Page(...)` stands for `Page[Order](...)`, and the decoder checks its items. Release 1.4 rejected such a
        # value, so a command of its cluster version has to do the same.
        return kind is self.cls.__pydantic_generic_metadata__["origin"] and has_direct_call_rules()

    def build(self, fields: dict[str, Any]) -> Any:
        cls, put = self.cls, object.__setattr__
        values = {
            name: fields[name] if name in fields else _default(cls, name, field) for name, field in self._fields.items()
        }
        extra = fields.get(_EXTRA_FIELDS, {}) if self._allows_extra else None
        given = SortedSet(fields.keys() & values.keys())
        given.difference_update(fields.get(_UNSET_FIELDS, ()))
        given.update(extra or ())
        value = object.__new__(cls)
        put(value, "__dict__", values)
        put(value, "__pydantic_fields_set__", given)
        if not cls.__pydantic_root_model__:
            put(value, "__pydantic_extra__", extra)
        if self._private or not cls.__pydantic_root_model__:
            put(value, "__pydantic_private__", self._private_values(fields) if self._private else None)
        return value

    def _private_values(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {
            name: fields[name] if name in fields else _default(self.cls, name, attribute)
            for name, attribute in self._private.items()
            if name in fields or _has_default(attribute)
        }

    def replace(self, value: Any, name: str, field: Any) -> Any:
        (value.__pydantic_private__ if name in self._private else vars(value))[name] = field
        return value


def _has_default(field: Any) -> bool:
    from pydantic_core import PydanticUndefined

    return field.default_factory is not None or field.default is not PydanticUndefined


def _default(cls: Any, name: str, field: Any) -> Any:
    """Return the value of a field that older data lacks. Raises `ValueError` if replicas could get different ones."""
    factory = field.default_factory
    if factory is None:
        return deepcopy(field.default)
    if (typing.get_origin(factory) or factory) in CONSTANT_FACTORIES:
        return factory()
    raise ValueError(
        f"the data has no {cls.__name__}.{name}, and its default factory could give each node another value; "
        "give the field a constant default"
    )


class _FieldDefault(Constant, frozen=True):
    """`_default` with these arguments, which raises unless it is constant."""

    def __call__(self) -> Any:
        return _default(*self.value)


def declared_factory(factory: Callable[[], Any]) -> Callable[[], Any]:
    """Return what gives a default to a new instance, given one of `default_factories`, which refuse some."""
    declared = factory.value[2].default_factory if isinstance(factory, _FieldDefault) else None
    return declared or factory


def resolve_field_defaults(record: Dataclass) -> None:
    """Correct the defaults of a pydantic dataclass: to `dataclasses`, a `Field(...)` is itself the default."""
    from pydantic.fields import FieldInfo

    for field in dataclasses.fields(record.cls):
        if isinstance(field.default, FieldInfo):
            del record.defaults[field.name]
            if _has_default(field.default):
                record.defaults[field.name] = _FieldDefault((record.cls, field.name, field.default))
