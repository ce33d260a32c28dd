"""Reads JSON without losing any of it, for HTTP and the command line.

An ordinary decoder makes a float of each fraction, skips unknown fields, and keeps the last of two equal names. Here,
`parse_json` keeps all digits, and `fit_to_type` gives each number its declared type and refuses unknown fields.
"""

import codecs
import decimal
import difflib
import json
import math
from collections import Counter
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any, Final

import msgspec
from msgspec import inspect as declared

MAX_DEPTH = 250
"""Maximum nesting of arrays and objects, as for the values of typed state."""

_MAX_INTEGER_DIGITS = 20  # of 64 bits; `int` would take minutes for 1e99999999
_TOO_DEEP: Final = f"it is nested more than {MAX_DEPTH} levels deep"

_EXACT: Final = decimal.Context(prec=decimal.MAX_PREC, Emax=decimal.MAX_EMAX, Emin=decimal.MIN_EMIN)
_check_syntax: Final = msgspec.json.Decoder(float_hook=str).decode

_ANY: Final = declared.AnyType()
_RECORDS: Final = (declared.StructType, declared.DataclassType, declared.TypedDictType)
_INTEGERS: Final = frozenset({declared.IntType, declared.LiteralType, declared.EnumType})


def parse_json(data: bytes) -> Any:
    """Return the value of JSON in UTF-8, with a `Decimal` for each fraction. Raises `msgspec.DecodeError`."""
    data = data.removeprefix(codecs.BOM_UTF8)
    try:
        _check_syntax(data)  # `json` also takes NaN and halves of surrogate pairs; msgspec does not see equal names
        value = json.loads(data.decode(), parse_float=Decimal, object_pairs_hook=_object)
    except RecursionError:
        raise msgspec.DecodeError(_TOO_DEEP) from None
    except UnicodeDecodeError:
        raise msgspec.DecodeError("it is not UTF-8") from None
    except decimal.InvalidOperation:
        raise msgspec.DecodeError("the exponent of a number is out of range") from None
    level = [value]
    for _ in range(MAX_DEPTH):
        nested = (each.values() if type(each) is dict else each for each in level if type(each) in (dict, list))
        if not (level := [item for items in nested for item in items if type(item) in (dict, list)]):
            return value
    raise msgspec.DecodeError(_TOO_DEEP)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise msgspec.ValidationError(f"the field {name!r:.100} is given twice")
    return found


def map_fractions(convert: Callable[[Decimal], Any], value: Any) -> Any:
    """Return parsed JSON with each of its fractions converted."""
    if type(value) is list:
        return [map_fractions(convert, each) for each in value]
    if type(value) is dict:
        return {name: map_fractions(convert, each) for name, each in value.items()}
    return convert(value) if type(value) is Decimal else value


def canonical(value: Any) -> Any:
    """Return parsed JSON in a form whose encoding is the same for equal numbers, such as 5, 5.0 and 0.5e1."""

    def convert(number: Decimal) -> Any:
        return int(number) if _is_integer(number) else msgspec.Raw(str(number.normalize(_EXACT)).encode())

    return map_fractions(convert, value)


def _is_integer(number: Decimal) -> bool:
    return number.adjusted() < _MAX_INTEGER_DIGITS and number == number.to_integral_value()


def _fits_float(number: Decimal) -> bool:
    """Whether the nearest float has all digits of a number. That holds for whatever a program prints for a float."""
    nearest = float(number)
    if not math.isfinite(nearest):
        return False
    digits = len(number.normalize(_EXACT).as_tuple().digits)
    return number in (Decimal(repr(nearest)), Decimal(f"{nearest:.{digits - 1}e}"))


def exact_float(number: Decimal) -> float:
    """Return the float for a number without a declared type. Raises `ValueError` if it would lose digits."""
    if not _fits_float(number):
        raise ValueError(f"a float cannot hold {number!s:.100}; send it as a string, or declare a Decimal")
    return float(number)


class _Misfit(ValueError):
    """Collects the path of a value on the way up, so that valid input pays nothing for paths."""

    path = ""


def fit_to_type(value: Any, info: declared.Type) -> Any:
    """Return parsed JSON as `msgspec.convert` takes it for a type. Raises `msgspec.ValidationError` for a loss.

    A value of the wrong type passes, for `convert` to report it.
    """
    try:
        return _fit(value, info)
    except _Misfit as error:
        raise msgspec.ValidationError(f"{error} - at `${error.path}`" if error.path else str(error)) from None


def _fit(value: Any, info: declared.Type) -> Any:
    if type(value) not in (Decimal, dict, list):
        return value
    members = _members(info)
    if any(type(member) is declared.CustomType for member in members):
        return value  # for pydantic
    if type(value) is Decimal:
        return _fit_number(value, set(map(type, members)))
    is_object = type(value) is dict
    types = _field_types(value, members) if is_object else _item_types(value, members)
    if types is None:
        return map_fractions(float, value)
    fitted = value.copy()
    for place, inner in zip(value if is_object else range(len(value)), types, strict=False):
        try:
            fitted[place] = _fit(value[place], inner)
        except _Misfit as error:
            error.path = (f".{place:.100}" if is_object else f"[{place}]") + error.path
            raise
    return fitted


def _members(info: declared.Type) -> list[Any]:
    """Return the members of a union, or the type itself."""
    if isinstance(info, declared.Metadata):
        return _members(info.type)
    if isinstance(info, declared.UnionType):
        return [member for one in info.types for member in _members(one)]
    return [info]


def _fit_number(number: Decimal, kinds: set[type]) -> Any:
    if declared.DecimalType in kinds and not (declared.FloatType in kinds and _fits_float(number)):
        return number
    if declared.FloatType not in kinds and not kinds.isdisjoint(_INTEGERS) and _is_integer(number):
        return int(number)  # for JSON Schema, 5.0 is an integer
    if declared.AnyType in kinds:
        try:
            return exact_float(number)
        except ValueError as error:
            raise _Misfit(error) from None
    if not math.isfinite(nearest := float(number)):
        raise _Misfit("Number out of range")
    return nearest


def _field_types(value: dict[str, Any], members: list[Any]) -> Iterable[declared.Type] | None:
    """Return the type of each field of an object; None if no member takes it."""
    for member in members:
        if isinstance(member, declared.AnyType | declared.DictType):
            return [getattr(member, "value_type", _ANY)] * len(value)
        if isinstance(member, _RECORDS) and not getattr(member, "array_like", False):
            types = {field.encode_name: field.type for field in member.fields}
            if isinstance(member, declared.StructType) and member.tag_field is not None:
                if value.get(member.tag_field, member.tag) != member.tag:
                    continue
                if member.tag_field not in value and sum(isinstance(one, _RECORDS) for one in members) > 1:
                    return None
                types[member.tag_field] = declared.IntType()
            for name in value:
                if name not in types:
                    raise _Misfit(_unknown_field(name, types))
            return [types[name] for name in value]
    return None


def _unknown_field(name: str, known: Iterable[str]) -> str:
    near = difflib.get_close_matches(name[:100], known, n=1)
    return f"Object contains unknown field `{name[:100]}`" + (f" (did you mean `{near[0]}`?)" if near else "")


def _item_types(value: list[Any], members: list[Any]) -> Iterable[declared.Type] | None:
    """Return the type of each item of an array; None if no member takes it."""
    for member in members:
        if isinstance(member, declared.AnyType | declared.CollectionType):
            return [getattr(member, "item_type", _ANY)] * len(value)
        if isinstance(member, declared.TupleType):
            return member.item_types
        if isinstance(member, declared.NamedTupleType) or getattr(member, "array_like", False):
            types = [field.type for field in member.fields]
            if getattr(member, "tag_field", None) is not None:
                if value[:1] != [member.tag]:
                    continue
                types.insert(0, declared.IntType())
            if len(value) > len(types):
                raise _Misfit(f"Expected `array` of at most length {len(types)}, got {len(value)}")
            return types
    return None
