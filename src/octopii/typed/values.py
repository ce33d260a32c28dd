"""Conversion of state values to their declared types. `DeclaredType.convert` returns what a snapshot would restore."""

import typing
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import inspect as declared

from octopii.typed.arguments import require_plain, shown

encode: Final = msgspec.msgpack.Encoder().encode


class DeclaredType:
    """One declared type. `where` names the field in error messages.

    For a dict, list, set or deque, `container` is the built-in type, and `key` (for dicts) and `item` are those of
    its contents. Any other value is handled as a whole, even a struct that contains a list. `is_mutable` tells whether
    values can be modified in place.
    """

    container: type | None = None
    key: Any = None
    item: Any = None

    def __init__(self, hint: Any, where: str) -> None:
        """Raises `TypeError` for a type whose values a snapshot would not restore unchanged."""
        self.where = where
        self.hint = hint
        # Constraints on a whole container, such as its length, can only be checked on the whole container.
        container, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
        if container in (dict, list, set, deque):
            if not arguments:
                raise TypeError(f"{where}: a {container.__name__} needs item types, for example {_EXAMPLE[container]}")
            self.container = container
            self.key = DeclaredType(arguments[0], where) if container is dict else None
            self.item = DeclaredType(arguments[-1], where)
            if self.item.container is deque:
                raise TypeError(f"{where}: a deque can only be a field itself, not be inside of one; use a list there")
        stored = list[arguments[0]] if container is deque else hint  # type: ignore[valid-type]
        types = require_plain(stored, f"{where} cannot be part of a snapshot")
        if any(isinstance(node, declared.AnyType) for node in types):
            raise TypeError(f"{where} is declared as Any, which snapshots cannot restore; declare the type")
        self.is_mutable: bool = not all(map(_is_immutable, types))
        self.decode: Callable[[bytes | msgspec.Raw], Any] = msgspec.msgpack.Decoder(stored).decode
        self.convert: Callable[[Any], Any] = _QUICK_CONVERSIONS.get(hint, _by_codec)(self)
        self.unchecked: type | None = hint if hint in (bytes, float, bool) else None
        """`convert` returns every value of exactly this type as it is."""

    @property
    def child(self) -> "DeclaredType | None":
        """The declared type of the items if they are containers, or None."""
        return self.item if self.item.container is not None else None


_EXAMPLE = {dict: "dict[str, int]", list: "list[int]", set: "set[str]", deque: "deque[int]"}

_IMMUTABLE_TYPES = (
    declared.NoneType, declared.BoolType, declared.IntType, declared.FloatType, declared.StrType, declared.BytesType,
    declared.EnumType, declared.LiteralType, declared.DecimalType, declared.UUIDType, declared.DateTimeType,
    declared.DateType, declared.TimeType, declared.TimeDeltaType, declared.FrozenSetType, declared.TupleType,
    declared.VarTupleType, declared.NamedTupleType, declared.UnionType,
)  # fmt: skip


def _is_immutable(node: declared.Type) -> bool:
    """Whether a value is immutable, apart from the values that it contains."""
    if isinstance(node, declared.StructType):
        return node.cls.__struct_config__.frozen
    if isinstance(node, declared.DataclassType):
        return bool(node.cls.__dataclass_params__.frozen)  # type: ignore[attr-defined]
    return isinstance(node, _IMMUTABLE_TYPES)


# --- conversion -------------------------------------------------------------------------------------------------


def _by_codec(declared_type: DeclaredType) -> Callable[[Any], Any]:
    """Convert with the codec of snapshots. The result is an equal copy, or the value is rejected."""
    decode, container = declared_type.decode, declared_type.container

    def convert(value: Any) -> Any:
        try:
            payload = encode(list(value) if isinstance(value, deque) else value)
            found = decode(payload)
        except (TypeError, ValueError, OverflowError, msgspec.MsgspecError) as error:
            raise _refused(declared_type, value, str(error)) from None
        if not (isinstance(value, deque) if container is deque else _is_same(found, value)):
            raise _refused(declared_type, value, f"a snapshot would return it as {shown(found)}")
        return found

    return convert


def _is_same(found: Any, value: Any) -> bool:
    """Whether a value is equal and no container of another type. NaN counts as equal to NaN."""
    plain = getattr(type(value), "plain", type(value))  # containers of the state count as their built-in type
    if found == value:
        return plain is type(found) or not isinstance(found, dict | list | set)
    if plain is not type(found):
        return False
    if isinstance(found, dict):
        return found.keys() == value.keys() and all(_is_same(found[key], item) for key, item in value.items())
    if isinstance(found, list | tuple):
        return len(found) == len(value) and all(map(_is_same, found, value))
    return encode(found) == encode(value)


def _refused(declared_type: DeclaredType, value: object, reason: str) -> TypeError:
    hint = declared_type.hint
    name = hint.__name__ if isinstance(hint, type) and not typing.get_args(hint) else str(hint)
    return TypeError(
        f"{declared_type.where} cannot hold {shown(value)}: {reason}. Store a value of its declared type, {name}"
    )


def _quick_conversion(
    exact: type, fits: Callable[[Any], bool] | None = None
) -> Callable[[DeclaredType], Callable[[Any], Any]]:
    """Convert plain types without the codec where possible. Most values need no conversion."""

    def make(of: DeclaredType) -> Callable[[Any], Any]:
        by_codec = _by_codec(of)

        def convert(value: Any) -> Any:
            return value if type(value) is exact and (fits is None or fits(value)) else by_codec(value)

        return convert

    return make


_QUICK_CONVERSIONS: dict[Any, Callable[[DeclaredType], Callable[[Any], Any]]] = {
    int: _quick_conversion(int, lambda value: -(1 << 63) <= value < 1 << 64),
    str: _quick_conversion(str, str.isascii),  # other text may contain lone surrogates, which UTF-8 cannot encode
    float: _quick_conversion(float),
    bytes: _quick_conversion(bytes),
    bool: _quick_conversion(bool),
}
