"""Visits the records and the members of enums in a stored value, without their classes."""

import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from octopii.typed.evolution.plain import PlainRecord, decode_untyped, is_stored_as
from octopii.typed.evolution.shapes import Shape, ShapeNode

Visit = Callable[[int, Any], Any]
"""Gets the node of a record or an enum, and its value as MessagePack has it. Returns what replaces that value."""


def map_stored(value: Any, shape: Shape, at: int, visit: Visit) -> Any:
    """Return a stored value of node `at` after `visit` has seen it, the outer records first.

    A value that does not match the shape raises `TypeError`, `LookupError` or `AttributeError`, or is passed over.
    """
    node = shape[at]
    if node.kind == "union":
        member = next((each for each in node.items if is_stored_as(value, shape[each])), None)
        return value if member is None else map_stored(value, shape, member, visit)
    if value is None:
        return None
    if node.kind in ("enum", "flag"):
        return visit(at, value)
    if node.kind == "record":
        return _map_record(visit(at, value), shape, node, visit)
    if node.kind == "dict":
        key_at, item_at = node.items
        return {map_stored(k, shape, key_at, visit): map_stored(v, shape, item_at, visit) for k, v in value.items()}
    if node.kind == "tuple":
        return tuple([map_stored(item, shape, each, visit) for item, each in zip(value, node.items)])
    if node.kind == "deque" and isinstance(value, dict):
        return value | {"items": map_stored(value["items"], shape, at, visit)}
    if not node.items:
        return value
    if shape[node.items[0]].kind in ("int", "float", "str"):  # a long list of these would take many steps for nothing
        return tuple(value)
    return tuple([map_stored(item, shape, node.items[0], visit) for item in value])


def visit_encoded(data: bytes | msgspec.Raw, shape: Shape, depth: int, visit: Visit) -> None:
    """Visit an encoded part of the container at this depth, up to a value that does not match: decoders refuse that."""
    with contextlib.suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        map_stored(decode_untyped(data), shape, node_at_depth(shape, depth), visit)


def find_unknown_fields(data: bytes | msgspec.Raw, shape: Shape) -> list[tuple[str, int | str]]:
    """Return the fields of an encoded value that this shape lacks, each as its record's name and its key or index."""
    unknown: dict[tuple[str, int | str], None] = {}
    known = [{*slots(node), 0 if node.is_array and node.tag is not None else node.tag_field} for node in shape]

    def visit(at: int, value: Any) -> Any:
        node = shape[at]
        if node.kind == "record" and isinstance(value, list | tuple if node.is_array else dict):
            for slot in range(len(value)) if node.is_array else value:
                if slot not in known[at]:
                    unknown[node.name, slot] = None
        return value

    if any(node.kind == "record" for node in shape):
        visit_encoded(data, shape, 0, visit)
    return list(unknown)


def require_known_fields(data: bytes, shape: Shape) -> None:
    """Raise `msgspec.ValidationError` if a decoder for this shape would skip a field of an encoded value."""
    if unknown := [f"{record}.{slot}" for record, slot in find_unknown_fields(data, shape)]:
        raise msgspec.ValidationError(f"the caller's types lack {', '.join(unknown)}")


def _map_record(value: Any, shape: Shape, node: ShapeNode, visit: Visit) -> Any:
    mapped = dict(enumerate(value)) if node.is_array else PlainRecord(value)
    for slot, field in zip(slots(node), node.fields, strict=True):
        if slot in mapped:
            mapped[slot] = map_stored(mapped[slot], shape, field.node, visit)
    return tuple(mapped.values()) if node.is_array else mapped


def slots(record: ShapeNode) -> list[Any]:
    """Return for each field of a record its key in the stored map, or its index in the stored array."""
    first = int(record.tag is not None)
    return [first + place if record.is_array else field.key for place, field in enumerate(record.fields)]


def has_slot(value: Any, slot: int | str) -> bool:
    """Whether a stored record has a value for a field."""
    return slot < len(value) if isinstance(slot, int) else slot in value


def node_at_depth(shape: Shape, depth: int) -> int:
    """Return the node of the containers that a path of this length leads to."""
    at = 0
    for _ in range(depth):
        at = shape[at].items[-1]
    return at
