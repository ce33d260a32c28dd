"""What a later program has added to a type. An older one may drop it, as long as no stored value uses it."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from octopii.typed.encoding.stored_types import encode
from octopii.typed.evolution.plain import decode_untyped
from octopii.typed.evolution.shape_changes import harmful_changes, readers_by_node
from octopii.typed.evolution.shapes import UNSET_KEY, Shape, ShapeNode
from octopii.typed.evolution.stored_values import has_slot, map_stored, node_at_depth, slots


class Additions:
    """The fields of records and the members of enums that `stored` has and `own` lacks.

    `defaults` has the encoded defaults of the program that stored the values, by node and name.
    """

    def __init__(self, stored: Shape, own: Shape, defaults: Mapping[int, Mapping[str, bytes]]) -> None:
        self._shape = stored
        self._fields: dict[int, list[tuple[Any, str, bytes | None, Any]]] = {}  # slot, name, default, decoded default
        self._members: dict[int, dict[str, Any]] = {}
        earlier = list(stored)
        for at, readers in readers_by_node(stored, own).items():
            node, nodes = stored[at], [own[each] for each in readers]
            if members := _added_members(node, nodes):
                self._members[at] = members
                kept = {name: value for name, value in node.members.items() if name not in members}
                earlier[at] = msgspec.structs.replace(node, members=kept)
            elif added := _added_fields(node, nodes):
                known = defaults.get(at, {})
                self._fields[at] = [
                    (slot, name, known.get(name), decode_untyped(known[name]) if name in known else msgspec.UNSET)
                    for name, slot in added.items()
                ]
                fields = tuple(field for field in node.fields if field.name not in added)
                earlier[at] = msgspec.structs.replace(node, fields=fields)
        self.are_all_changes: Final = not harmful_changes(earlier, own, "")
        self.in_use: Final[dict[str, None]] = {}
        """What `drop` has found values of, as sentences."""

    def drop(self, data: bytes | msgspec.Raw, depth: int, *, is_key: bool = False) -> bytes:
        """Return a part of the container at this depth without the added fields, or a key or index in it."""
        try:
            at = node_at_depth(self._shape, depth)
            if is_key and self._shape[at].kind != "dict":
                return bytes(data)
            at = self._shape[at].items[0] if is_key else at
            return encode(map_stored(decode_untyped(data), self._shape, at, self._visit))
        except (TypeError, LookupError, AttributeError, msgspec.DecodeError) as error:
            raise ValueError(f"a stored value does not match its recorded type: {error}") from None

    def _visit(self, at: int, value: Any) -> Any:
        node = self._shape[at]
        for name, member in self._members.get(at, {}).items():
            if value & member if node.kind == "flag" else value == member:
                self.in_use[f"{node.name}.{name} is stored"] = None
        if not (added := self._fields.get(at)):
            return value
        for slot, name, encoded, default in added:
            if has_slot(value, slot) and value[slot] != default and encode(value[slot]) != encoded:
                self.in_use[f"{node.name}.{name} has values other than its default"] = None
        if node.is_array:
            return value[: added[0][0]]
        dropped = [each[0] for each in added]
        return {key: item for key, item in value.items() if key not in dropped}


def _added_members(node: ShapeNode, readers: list[ShapeNode]) -> dict[str, Any]:
    names = {name for reader in readers for name in reader.members}
    values = {value for reader in readers for value in reader.members.values()}
    return {name: value for name, value in node.members.items() if name not in names and value not in values}


def _added_fields(node: ShapeNode, readers: list[ShapeNode]) -> dict[str, Any]:
    """Return the slots of the fields that no reader has, by name."""
    fields = list(zip(node.fields, slots(node), strict=True))
    if node.is_array:
        added = fields[max(len(reader.fields or reader.items) for reader in readers) :]
    else:
        keys = {UNSET_KEY, *(field.key for reader in readers for field in reader.fields)}
        added = [(field, slot) for field, slot in fields if field.key not in keys]
    return {field.name: slot for field, slot in added}
