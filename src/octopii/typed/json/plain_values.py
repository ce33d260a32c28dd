"""Turns any value into what JSON can show to people, without its declared type.

As in calls over HTTP, bytes are Base64 and an enum is its value. Unlike there, nothing is left out or refused: a record
has all its fields by their names in the class, NaN and the infinities are strings, and a key that is no string is JSON
text. A dict whose keys would then be equal is an array of pairs.
"""

import dataclasses
import enum
import json
import math
from collections import abc, deque
from typing import Any

import msgspec

from octopii.typed.encoding.pydantic_models import is_model


def plain_value(value: Any) -> Any:
    """Return the value as dicts, lists, strings, numbers, booleans and None."""
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, enum.Enum):
        return plain_value(value.value)
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, abc.Mapping):
        pairs = [(plain_value(key), plain_value(item)) for key, item in value.items()]
        by_text = {key if type(key) is str else json.dumps(key, ensure_ascii=False): item for key, item in pairs}
        return by_text if len(by_text) == len(pairs) else pairs
    if isinstance(value, list | tuple | deque | abc.Set):
        return [plain_value(item) for item in value]
    if (fields := _fields(value)) is not None:
        return {name: plain_value(item) for name, item in fields.items() if item is not msgspec.UNSET}
    return msgspec.to_builtins(bytes(value) if isinstance(value, bytearray) else value, enc_hook=str)


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record; None for any other value."""
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        return ({config.tag_field: config.tag} if config.tag_field else {}) | msgspec.structs.asdict(value)
    if is_model(type(value)):
        return dict(iter(value))
    declared = dataclasses.fields(value) if dataclasses.is_dataclass(value) else getattr(value, "__attrs_attrs__", None)
    return None if declared is None else {one.name: getattr(value, one.name, msgspec.UNSET) for one in declared}
