"""Gives a migration the enums of a state in the form that it has chosen: as members, or as their names.

A snapshot records where its enums are. Nothing records that for the state between two migrations, so there a member is
known by its class, and a name by being a `MemberName`. Ordinary text such as "paid" may stand for a member too, because
a migration may return that for an enum. The types before and after the whole chain decide this if they agree, and
otherwise the program has to.
"""

import enum
import functools
import operator
from collections import abc, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias

from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet
from octopii.typed.evolution.member_names import FlagNames, MemberName
from octopii.typed.evolution.plain import PlainRecord, name_member, plain_flag
from octopii.typed.evolution.shapes import Shape, ShapeNode, alternatives, shape_from_type

EnumChoice: TypeAlias = tuple[type[enum.Enum], ...] | Literal["names"]

Fields: TypeAlias = Mapping[str, Shape]
"""The types of a state."""

Path: TypeAlias = tuple[Any, ...]
"""The name of a field, and the keys and positions that lead from it to a value."""

_KEY: Final = object()
"""The step of a path from a dict to one of its keys."""


def find_enums(shapes: Iterable[Shape]) -> list[ShapeNode]:
    """Return the enums and flags within these types."""
    return [node for shape in shapes for node in shape if node.kind in ("enum", "flag")]


def choice_advice(names: Iterable[str]) -> str:
    """Return both answers for a migration that gets the enums with these names."""
    return (
        f"add enums=[{', '.join(sorted(set(names)))}] to its @migrates to get members, or "
        'enums="names" to get their names, such as "PAID", as a migration that already works does'
    )


def find_enum_names(state: dict[str, Any], ends: Sequence[Fields]) -> set[str]:
    """Return the names of the enums whose members are in a state, in either form.

    `ends` are the types before and after the chain. A migration may have returned a name of their enums as plain text.
    """
    found = set[str]()
    known = find_enums(shape for fields in ends for shape in fields.values())

    def note(value: Any, _path: Path) -> Any:
        if node := _enum_of(_as_names(value)):
            found.add(node.name)
        elif type(value) is str:
            found.update(each.name for each in known if value in each.members)
        return value

    _map_values(note, state, ())
    return found


def with_names(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state in which names have replaced all members."""
    converted: dict[str, Any] = _map_values(lambda value, _path: _as_names(value), state, ())
    return converted


class EnumConverter:
    """Converts the state for one migration. Its methods raise `ValueError`, whose text follows the migration's name.

    `ends` are the types before and after the chain. In the `exact` fields, all text is known to be text.
    """

    def __init__(self, choice: EnumChoice, ends: Sequence[Fields], exact: Collection[str]) -> None:
        self._classes = None if choice == "names" else choice
        self._ends, self._exact = ends, exact
        self._matches: list[tuple[ShapeNode, type[enum.Enum]]] = []
        if self._classes is None:
            enums = find_enums(shape for fields in ends for shape in fields.values())
        else:
            enums = [*map(_describe, self._classes)]
        self._spellings: dict[str, list[tuple[ShapeNode, str]]] = {}  # the members that a text may stand for
        for node in enums:
            values = {value: name for name, value in node.members.items() if type(value) is str}
            for text, name in (values | {name: name for name in node.members}).items():
                if self._classes is not None or text != name:
                    self._spellings.setdefault(text, []).append((node, name))

    def convert(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the state as the migration has chosen."""
        converted: dict[str, Any] = _map_values(self._convert, state, ())
        return converted

    def find_class(self, node: ShapeNode) -> type[enum.Enum]:
        """Return the listed class for an enum: that with its name, or else that which shares the most members.

        The names differ if the enum has been renamed, or if the program keeps its earlier form beside the present one.
        """
        for known, cls in self._matches:
            if known is node:
                return cls

        def likeness(cls: type[enum.Enum]) -> tuple[bool, int, bool]:
            own = _describe(cls)
            return own.name == node.name, len(own.members.keys() & node.members.keys()), own.members == node.members

        ranks = {cls: likeness(cls) for cls in self._classes or () if _describe(cls).kind == node.kind}
        best = [cls for cls, rank in ranks.items() if any(rank) and rank == max(ranks.values())]
        if len(best) > 1:
            raise ValueError(f'lists several classes that fit the enum {node.name} equally well: use enums="names"')
        if not best:
            raise ValueError(f'gets the enum {node.name}: add its class to enums=[...], or use enums="names"')
        for known, cls in self._matches:
            if cls is best[0] and (known.name, known.members) != (node.name, node.members):
                raise ValueError(
                    f"gets the enums {known.name} and {node.name}, and lists only {cls.__qualname__} for both: add the "
                    'other class to enums=[...], or use enums="names"'
                )
        self._matches.append((node, best[0]))
        return best[0]

    def _convert(self, value: Any, path: Path) -> Any:
        if type(value) in (self._classes or ()):
            return value
        value = _as_names(value)
        node = _enum_of(value)
        if node is None:
            return value if path[0] in self._exact else self._convert_unmarked(value, path)
        if self._classes is None:
            return value
        cls = self.find_class(node)
        return _flag(cls, value, node) if node.kind == "flag" else _member(cls, value, node)

    def _convert_unmarked(self, value: Any, path: Path) -> Any:
        """Convert text, or a set of text, that a migration may have returned for an enum or a flag."""
        if isinstance(value, abc.Set):
            # A set that is not known to be a flag has its items converted, which refuses any names among them.
            has_flags = any(issubclass(cls, enum.Flag) for cls in self._classes or ())
            node = self._agreed_type(path) if has_flags else None
            return _flag(self.find_class(node), value, node) if node and node.kind == "flag" else value
        if not isinstance(value, str) or value not in self._spellings:
            return value
        if path[-1] is _KEY and any(node.kind == "record" for node in _types_at(self._ends[-1], path[:-1])):
            return value  # it names a field of a record that a migration has made as an ordinary dict
        meanings = self._spellings[value]
        if agreed := self._agreed_type(path):
            if agreed.kind != "enum":
                return value
            own = [(node, name) for node, name in meanings if node.name == agreed.name]
            if self._classes is None:
                return name_member(own[0][1], own[0][0]) if own else value
            if len(own or meanings) == 1:
                node, name = (own or meanings)[0]
                return next(cls[name] for cls in self._classes if _describe(cls) == node)
        node, name = meanings[0]
        raise ValueError(
            f"gets {value!r} in the field {path[0]!r}, which may be text or stand for {node.name}.{name}: give the "
            f'annotation that the field had in that version, with @migrates(..., types={{"{path[0]}": ...}})'
        )

    def _agreed_type(self, path: Path) -> ShapeNode | None:
        """Return the type of a value before the chain, if it is of the same kind after it."""
        found = [_types_at(fields, path) for fields in self._ends]
        kinds = {node.kind for nodes in found for node in nodes}
        is_text = kinds <= {"str", "Literal", "Any"}
        return found[0][0] if all(found) and (is_text or len(kinds) == 1) else None


@functools.lru_cache
def _describe(cls: type[enum.Enum]) -> ShapeNode:
    return shape_from_type(cls)[0]


def _as_names(value: Any) -> Any:
    if isinstance(value, enum.Flag):
        return plain_flag(value.value, _describe(type(value)))
    return name_member(value.name, _describe(type(value))) if isinstance(value, enum.Enum) else value


def _enum_of(value: Any) -> ShapeNode | None:
    # A migration can make such a value without its enum, as in `type(text)(text.strip())`.
    return getattr(value, "enum_type", None) if isinstance(value, MemberName | FlagNames) else None


def _member(cls: type[enum.Enum], name: str, node: ShapeNode) -> enum.Enum:
    if name in cls.__members__:
        return cls[name]
    # A member can be renamed without a migration if its value is text. A number may belong to another member by now.
    for member in cls:
        if type(member.value) is str and member.value == node.members.get(name):
            return member
    raise ValueError(
        f"gets {node.name}.{name}, which {cls.__qualname__} lacks: list a class with the earlier members in its place, "
        'or use enums="names"'
    )


def _flag(cls: Any, names: Iterable[Any], node: ShapeNode) -> Any:
    members = (cls(each) if type(each) is int else _member(cls, each, node) for each in names)
    return functools.reduce(operator.or_, members, cls(0))


def _types_at(fields: Fields, path: Path) -> list[ShapeNode]:
    """Return the types that a value can have at this place, apart from None. There are none if it does not exist."""
    if path[0] not in fields:
        return []
    shape = fields[path[0]]
    positions: Sequence[int] = alternatives(shape, 0)
    for step in path[1:]:
        inner = [each for at in positions for each in _follow(shape, at, step)]
        positions = [each for at in inner for each in alternatives(shape, at)]
    return [shape[at] for at in positions if shape[at].kind != "None"]


def _follow(shape: Shape, at: int, step: Any) -> Sequence[int]:
    node = shape[at]
    if node.kind == "Any":  # it stands for its own items
        return [at]
    if node.kind == "record":
        return [field.node for field in node.fields if field.name == step]
    if node.kind == "dict":
        return node.items[:1] if step is _KEY else node.items[1:]
    if node.kind == "tuple":
        return [item for position, item in enumerate(node.items) if position == step]
    return node.items


def _map_values(function: Callable[[Any, Path], Any], value: Any, path: Path) -> Any:
    """Return a copy of a plain value, with the results of `function` in place of simple values and of sets.

    Instances of the program's classes stay as they are.
    """
    if isinstance(value, dict):
        return _map_dict(function, value, path)
    if isinstance(value, abc.Set):
        whole = function(value, path)
        if whole is not value or isinstance(value, FlagNames):
            return whole
        items = [_map_values(function, item, (*path, 0)) for item in value]
        return _complete(SortedFrozenSet(items) if isinstance(value, frozenset) else SortedSet(items), value, path)
    if type(value) in (list, tuple, deque):
        items = [_map_values(function, item, (*path, at)) for at, item in enumerate(value)]
        return deque(items, value.maxlen) if type(value) is deque else type(value)(items)
    return function(value, path)


def _map_dict(function: Callable[[Any, Path], Any], value: dict[Any, Any], path: Path) -> Any:
    has_fields = not path or isinstance(value, PlainRecord)
    keys = value if has_fields else (_map_values(function, key, (*path, _KEY)) for key in value)
    items = [_map_values(function, item, (*path, key)) for key, item in value.items()]
    if not isinstance(value, PlainRecord):
        return _complete(dict(zip(keys, items)), value, path)
    record = PlainRecord(zip(keys, items))
    if value.unset:
        record.unset = {name: record[name] for name, was in value.unset.items() if name in value and value[name] == was}
    return record


def _complete(converted: Any, value: Any, path: Path) -> Any:
    if len(converted) != len(value):
        raise ValueError(f"would get equal keys in the field {path[0]!r}, which has a member in two forms")
    return converted
