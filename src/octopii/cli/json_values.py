"""Shows any value of typed state as JSON that is safe in a terminal.

As over HTTP, bytes are Base64 and an enum is its value. Unlike there, nothing is left out or refused: a record has all
its fields by their names in the class, NaN and the infinities are strings, and a key that is no string is JSON text. A
dict whose keys would then be equal is an array of pairs.
"""

import dataclasses
import enum
import json
import math
import re
import sys
from collections import abc, deque
from typing import Any

import msgspec

from octopii.typed.encoding.pydantic_models import is_model

_NOT_ASCII = re.compile(r"[^\x00-\x7e]")


def json_from_value(value: object, *, indent: bool = False) -> str:
    """Return JSON for standard output, in which every character that cannot be printed is escaped."""
    text = json.dumps(_plain(value), ensure_ascii=not sys.stdout.encoding.lower().startswith("utf"))
    text = _NOT_ASCII.sub(lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)
    return msgspec.json.format(text, indent=2) if indent else text


def _plain(value: Any) -> Any:
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, enum.Enum):
        return _plain(value.value)
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if isinstance(value, abc.Mapping):
        pairs = [(_plain(key), _plain(item)) for key, item in value.items()]
        by_text = {key if type(key) is str else json.dumps(key, ensure_ascii=False): item for key, item in pairs}
        return by_text if len(by_text) == len(pairs) else pairs
    if isinstance(value, list | tuple | deque | abc.Set):
        return [_plain(item) for item in value]
    if (fields := _fields(value)) is not None:
        return {name: _plain(item) for name, item in fields.items() if item is not msgspec.UNSET}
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
