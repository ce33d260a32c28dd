"""Finds a field that an encoded record has and its class lacks. msgspec would drop it, or report a wrong type."""

from itertools import repeat
from typing import Any

from msgspec.inspect import (
    CollectionType,
    DictType,
    FloatType,
    IntType,
    Metadata,
    NamedTupleType,
    StrType,
    StructType,
    TupleType,
    UnionType,
)


def find_unknown_field(stored_type: Any, plain: Any) -> str:
    """Describe such a field in a value that was decoded without its type; empty if there is none.

    `stored_type` is msgspec's description of the type. A value that does not match a type passes: it belongs to another
    member of a union, or the decoder reports it.
    """
    pending = [(stored_type, plain)]
    for node, value in pending:  # it grows
        match value, node:
            case _, CollectionType(item_type=IntType() | FloatType() | StrType()):
                pass  # a long list of these would keep the worker's loop busy for nothing
            case _, Metadata(type=inner):
                pending.append((inner, value))
            case _, UnionType(types=members):
                pending += zip(members, repeat(value))
            case list(), CollectionType(item_type=inner):
                pending += zip(repeat(inner), value)
            case list(), TupleType(item_types=types):
                pending += zip(types, value)
            case dict(), DictType(value_type=inner):
                pending += zip(repeat(inner), value.values())
            case [tag, *_], StructType(tag_field=str()) if tag != node.tag:
                pass  # it has the tag of another class, here and in the next case
            case dict(), StructType(tag_field=key, tag=tag) if value.get(key, tag) != tag:
                pass
            case ([_, *items], StructType(array_like=True, tag_field=str(), fields=fields)) | (
                [*items],
                StructType(array_like=True, fields=fields) | NamedTupleType(fields=fields),
            ):
                if len(items) > len(fields):
                    return f"{node.cls.__name__} has too few fields, so a value would be lost"
                pending += zip((field.type for field in fields), items)
            case _, StructType(array_like=True) | NamedTupleType():
                pass  # a map is not one of these records
            case dict(), object(cls=cls, fields=fields):
                known = {field.encode_name: field.type for field in fields}
                for name, item in value.items():
                    if name in known:
                        pending.append((known[name], item))
                    elif name not in ("$type", getattr(node, "tag_field", None)):  # a tag is no field
                        return f"{cls.__name__} has no field {name!r:.100}, so its value would be lost"
    return ""
