"""Conversion of state values to their declared types. `DeclaredType.convert` returns what a snapshot would restore."""

import typing
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec

from octopii.typed.calls.arguments import shown
from octopii.typed.encoding.codec import Codec
from octopii.typed.fields.values import is_immutable, plain_class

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

    def __init__(self, hint: Any, where: str, *, is_field: bool = True) -> None:
        self.where = where
        self.hint = hint
        # Constraints on a whole container, such as its length, can only be checked on the whole container.
        container, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
        if container in (dict, list, set) or (container is deque and is_field):
            self.container = container
            self.key = DeclaredType(arguments[0], where) if container is dict else None
            self.item = DeclaredType(arguments[-1], where, is_field=False)
        codec = Codec(list[arguments[0]] if self.container is deque else hint, where)  # type: ignore[valid-type]
        self.is_mutable: bool = not all(map(is_immutable, codec.types))
        is_native = not any(isinstance(node, msgspec.inspect.CustomType) for node in codec.types)
        self.encode: Callable[[Any], bytes] = encode if is_native else codec.encode
        self.decode: Callable[[bytes | msgspec.Raw], Any] = codec.decode_unsorted
        self.convert: Callable[[Any], Any] = _QUICK_CONVERSIONS.get(hint, _by_codec)(self)
        self.unchecked: type | None = hint if hint in (bytes, float, bool) else None
        """`convert` returns every value of exactly this type as it is."""


# --- conversion -------------------------------------------------------------------------------------------------


def _by_codec(declared_type: DeclaredType) -> Callable[[Any], Any]:
    """Convert with the codec of snapshots. The result is an equal copy, or the value is rejected."""
    decode, container = declared_type.decode, declared_type.container

    def convert(value: Any) -> Any:
        try:
            payload = declared_type.encode(list(value) if container is deque and isinstance(value, deque) else value)
            found = decode(payload)
        except (TypeError, ValueError, OverflowError, msgspec.MsgspecError) as error:
            raise _refused(declared_type, value, str(error)) from None
        if not (isinstance(value, deque) if container is deque else _is_same(found, value)):
            raise _refused(declared_type, value, f"a snapshot would return it as {shown(found)}")
        return found

    return convert


def _is_same(found: Any, value: Any) -> bool:
    """Whether a value is equal and no container of another type. NaN counts as equal to NaN."""
    plain = getattr(type(value), "plain", plain_class(value))  # containers count as their built-in type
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
