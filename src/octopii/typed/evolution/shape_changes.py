"""Finds the changes of a type after which its stored values would be lost, or mean something else.

The decision depends on the two shapes alone, so it is the same on every node. Constraints, and fields that were
optional and are required now, are left to the decoder: it refuses the values that do not fit.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from octopii.typed.evolution.shapes import UNSET_KEY, Shape, ShapeField, ShapeNode, alternatives, type_text

MAX_SHOWN_CHANGES = 5
"""Changes that one message lists. The text of a failure is cut, and its remedy comes last."""

_SEQUENCES: Final = ("list", "tuple...", "deque")
_SETS: Final = ("set", "frozenset")

_WIDER: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(_SEQUENCES, _SEQUENCES),
    **dict.fromkeys(_SETS, _SETS + _SEQUENCES),
    **dict.fromkeys(("None", "bool", "float", "str", "bytes"), ("Any",)),
    "int": ("float", "Decimal", "Any"),
    "tuple": _SEQUENCES,
}
"""For a kind of node, the other kinds that take all its values as they are stored."""


def harmful_changes(old: Shape, new: Shape, where: str) -> list[str]:
    """Return why `new` cannot read what was stored as `old`, as sentences. `where` names the value in them."""
    return list(dict.fromkeys(_Comparison(old, new).compare(0, 0, where)))


def readers_by_node(old: Shape, new: Shape) -> dict[int, list[int]]:
    """Return for the records and enums of `old` the nodes of `new` that get their values."""
    comparison, readers = _Comparison(old, new), dict[int, list[int]]()
    list(comparison.compare(0, 0, ""))
    for at, reader in sorted(comparison.seen):
        if old[at].kind in ("record", "enum", "flag"):
            readers.setdefault(at, []).append(reader)
    return readers


def changes_text(changes: Sequence[str]) -> str:
    """Return the first few changes as one text."""
    more = len(changes) - MAX_SHOWN_CHANGES
    return "; ".join(changes[:MAX_SHOWN_CHANGES]) + (f"; and {more} more" if more > 0 else "")


class _Comparison:
    def __init__(self, old: Shape, new: Shape) -> None:
        self._old, self._new = old, new
        self.seen: set[tuple[int, int]] = set()

    def compare(self, old: int, new: int, where: str) -> Iterator[str]:
        olds, news = alternatives(self._old, old), alternatives(self._new, new)
        readers = [self._new[at] for at in news]
        needs_tag = _count_tags(readers) > 1 or _count_tags([self._old[at] for at in olds]) > 1
        for at in olds:
            node = self._old[at]
            found = [each for each in news if _can_read(self._new[each], node, needs_tag)]
            if found:
                reader = next((each for each in found if self._new[each].kind == node.kind), found[0])
                if node.kind not in ("record", "enum", "flag") or (at, reader) not in self.seen:
                    self.seen.add((at, reader))
                    yield from self._compare_nodes(node, self._new[reader], where)
            elif not _takes_values(readers, node):
                before, now = type_text(self._old, old), type_text(self._new, new)
                yield _storage_change(node, readers, where) or f"{where} was {before}, and is now {now}"

    def _compare_nodes(self, old: ShapeNode, new: ShapeNode, where: str) -> Iterator[str]:
        if old.kind in ("enum", "flag"):
            yield from _member_changes(old, new)
        elif old.kind == "parameters":
            yield from self._compare_parameters(old, new)
        elif old.kind == new.kind == "record":
            yield from self._compare_records(old, new)
        else:  # containers; a tuple may become a named one, and the reverse
            olds, news = _parts(old), _parts(new)
            for at, reader in zip(olds, news * len(olds) if new.kind in _SEQUENCES else news):
                yield from self.compare(at, reader, f"an item of {where.removeprefix('an item of ')}")

    def _compare_parameters(self, old: ShapeNode, new: ShapeNode) -> Iterator[str]:
        """Parameters are stored by position, and may be renamed."""
        names = [field.name for field in new.fields]
        for place, field in enumerate(old.fields):
            label = f"parameter {field.name}"
            if field.name in names and names.index(field.name) != place:
                yield f"{label} has moved"
            elif place >= len(names):
                yield f"{label} is missing"
            else:
                yield from self.compare(field.node, new.fields[place].node, label)

    def _compare_records(self, old: ShapeNode, new: ShapeNode) -> Iterator[str]:
        olds, news = _fields_by_slot(old), _fields_by_slot(new)
        slots = {field.name: slot for slot, field in news.items()}
        for slot, field in olds.items():
            label, reader = f"{old.name}.{field.name}", news.get(slot)
            if slots.get(field.name, slot) != slot:
                what = "position" if old.is_array else "the key"
                yield f"{label} has moved from {what} {slot!r} to {slots[field.name]!r}"
            elif reader is None or (old.is_array and reader.key != field.key and reader.name != field.name):
                yield f"{label} is missing"
            else:
                if old.omits_defaults and field.default not in (b"", reader.default):
                    yield f"{label} has another default, and omit_defaults has left the earlier one out of the data"
                yield from self.compare(field.node, reader.node, label)
        names = {field.name for field in old.fields}
        for slot, field in news.items():
            if field.is_required and slot not in olds and field.name not in names:
                yield f"{new.name}.{field.name} is new and has no default"


def _parts(node: ShapeNode) -> tuple[int, ...]:
    return node.items or tuple(field.node for field in node.fields)


def _fields_by_slot(record: ShapeNode) -> dict[int | str, ShapeField]:
    if record.is_array:
        return dict(enumerate(record.fields))
    return {field.key: field for field in record.fields if field.key != UNSET_KEY}


def _count_tags(nodes: list[ShapeNode]) -> int:
    return sum(node.tag is not None for node in nodes)


def _can_read(new: ShapeNode, old: ShapeNode, needs_tag: bool) -> bool:
    """Whether `new` gets the values of `old`, whatever it makes of their parts."""
    if old.kind == new.kind == "record":
        has_same_tag = old.tag == new.tag and (old.is_array or old.tag_field == new.tag_field)
        may_lack_tag = not needs_tag and not old.is_array and None in (old.tag, new.tag)
        return old.is_array == new.is_array and (has_same_tag or may_lack_tag)
    if {old.kind, new.kind} <= {"tuple", "record"}:
        is_positional = all(node.kind == "tuple" or (node.is_array and node.tag is None) for node in (old, new))
        return is_positional and len(_parts(old)) == len(_parts(new))
    if old.kind == new.kind == "enum":
        return {*map(type, old.members.values())} == {*map(type, new.members.values())}
    return old.kind != "Literal" and (old.kind == new.kind or new.kind in _WIDER.get(old.kind, ()))


def _takes_values(readers: list[ShapeNode], old: ShapeNode) -> bool:
    """Whether `old` is a literal or an enum, and some reader of another kind takes each of its values."""

    def takes(reader: ShapeNode, value: Any) -> bool:
        if reader.kind in ("Literal", "enum"):
            return any(type(one) is type(value) and one == value for one in (reader.value, *reader.members.values()))
        return reader.kind in (type(value).__name__, "Any")

    values = [old.value] if old.kind == "Literal" else old.members.values()
    return old.kind in ("Literal", "enum") and all(any(takes(one, value) for one in readers) for value in values)


def _storage_change(old: ShapeNode, readers: list[ShapeNode], where: str) -> str:
    """Explain why no record among the readers gets the values of a record; empty for other kinds."""
    records = [node for node in readers if node.kind == "record"]
    if old.kind != "record" or not records:
        return ""
    if all(node.is_array != old.is_array for node in records):
        return f"{old.name} was stored {'by position' if old.is_array else 'by name'}, and is no longer"
    if old.tag is None:
        return f"{old.name} was stored without a tag, which {where} needs now"
    return f"{where} has no class with the tag {old.tag_field}={old.tag!r}, which {old.name} had"


def _member_changes(old: ShapeNode, new: ShapeNode) -> Iterator[str]:
    first_names = {value: name for name, value in reversed(old.members.items())}  # the others are aliases
    added = [value for name, value in new.members.items() if name not in old.members]
    for name, value in old.members.items():
        if first_names[value] != name:
            continue
        if name not in new.members:
            # Text shows that a member was only renamed. A number may have passed to a new one through `auto()`.
            if not (isinstance(value, str) and value in added):
                yield f"{old.name}.{name} is missing"
        elif new.members[name] != value:
            yield f"{old.name}.{name} was {value!r}, and is now {new.members[name]!r}"
