"""Lets pydantic validate parsed JSON without a loss.

Left alone, it ignores unknown fields, and reads the number for a `Decimal` as a float.
"""

import inspect
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Set
from decimal import Decimal
from typing import Any

import msgspec

from octopii.typed.json.exact_json import exact_float, map_fractions


def validate_exactly(adapter: Any, data: Any, options: Mapping[str, Any]) -> Any:
    """Return what a `TypeAdapter` makes of the result of `parse_json`. Raises `ValueError`."""
    import pydantic

    try:
        return _with_all_digits(adapter, data, options)
    except pydantic.ValidationError as error:  # its own text repeats the input, which may be a secret
        raise ValueError(_describe(error.errors(), error.title)) from None


def _describe(problems: list[Any], title: str) -> str:
    return "; ".join(f"{'.'.join(map(str, one['loc'])) or title}: {one['msg']}" for one in problems)


def _with_all_digits(adapter: Any, data: Any, options: Mapping[str, Any]) -> Any:
    """Pass the numbers that a float would change as strings, which a field of a numeric type reads exactly."""
    import pydantic

    quoted: set[str] = set()

    def quote(number: Decimal) -> float | str:
        if Decimal(repr(float(number))) == number:
            return float(number)
        quoted.add(str(number))
        return str(number)

    try:
        value = _with_all_fields(adapter, msgspec.json.encode(map_fractions(quote, data)), options)
        unread = quoted.intersection(each for each in _parts(value) if type(each) is str) if quoted else set()
        if not unread:
            return value
    except pydantic.ValidationError as error:
        unread = quoted.intersection(one["input"] for one in error.errors() if type(one["input"]) is str)
        if not unread:
            raise
    # Their fields have no type, or a strict one.
    again = map_fractions(lambda number: exact_float(number) if str(number) in unread else quote(number), data)
    return _with_all_fields(adapter, msgspec.json.encode(again), options)


def _with_all_fields(adapter: Any, text: bytes, options: Mapping[str, Any]) -> Any:
    """Refuse the fields that no model declares, unless their model keeps extra fields."""
    import pydantic

    if "extra" not in inspect.signature(adapter.validate_json).parameters:  # before pydantic 2.12
        return adapter.validate_json(text, **options)
    try:
        value = adapter.validate_json(text, extra="forbid", **options)
    except pydantic.ValidationError as error:
        unknown = [one for one in error.errors() if one["type"] in ("extra_forbidden", "unexpected_keyword_argument")]
        if not unknown:
            raise
    else:
        keeps_extras = (getattr(each, "model_config", {}).get("extra") == "allow" for each in _parts(value))
        return adapter.validate_json(text, **options) if any(keeps_extras) else value  # only then it can get some
    value = adapter.validate_json(text, **options)
    kept = Counter(name for each in _parts(value) for name in getattr(each, "__pydantic_extra__", None) or ())
    lost = Counter(one["loc"][-1] for one in unknown) - kept
    if lost:
        raise ValueError(_describe([one for one in unknown if one["loc"][-1] in lost], ""))
    return value


def _parts(root: Any) -> Iterator[Any]:
    """Yield a value and all that it contains."""
    values, seen = [root], set()
    for value in values:  # it grows
        if id(value) not in seen:  # a validator may have made a cycle
            seen.add(id(value))
            yield value
            if isinstance(value, Mapping):
                values += value.values()
            elif isinstance(value, list | tuple | deque | Set):
                values += value
            elif hasattr(type(value), "model_fields") or hasattr(type(value), "__dataclass_fields__"):
                names = getattr(type(value), "__dataclass_fields__", None) or vars(value)
                values += [getattr(value, name, None) for name in (*names, "__pydantic_extra__")]
