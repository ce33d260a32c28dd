"""Converts between stored values and *plain values*, which need none of the user's classes.

    record      a dict by the names of the fields in Python, with its tag if it has one; hashable
    enum        the name of the member
    flag        a frozenset of names; bits without a name are a number in it
    mapping     a dict
    others      as declared; sets iterate in the same order in every process

Without a shape, values are as MessagePack has them.
"""

import enum
import functools
from collections import abc, deque
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, repeat
from operator import itemgetter, length_hint
from typing import Any, Final
from uuid import UUID

import msgspec

from octopii.typed.calls.arguments import shown
from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.pydantic_models import is_model
from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet
from octopii.typed.evolution.member_names import FlagNames, MemberName
from octopii.typed.evolution.shapes import UNSET_KEY, Shape, ShapeNode, alternatives, shape_from_type, type_text

UNKNOWN: Final[Shape] = [ShapeNode("Any")]
"""The shape of what was stored without one."""

CONTAINERS: Final = (list, tuple, deque, abc.Set)
"""The classes of plain values with items, apart from `dict`."""

MIN_BULK_ITEMS = 8
"""Items from which a container is checked as a whole. Fewer are converted faster one by one."""

_FROM_TEXT: Final[dict[str, Any]] = {cls.__name__: cls for cls in (Decimal, UUID, datetime, date, time, timedelta)}
_ARRAYS: Final[dict[str, Any]] = {"list": list, "tuple...": tuple, "set": SortedSet, "frozenset": SortedFrozenSet}
_SCALARS: Final[dict[str, tuple[type, ...]]] = {
    "None": (type(None),), "bool": (bool,), "int": (int,), "float": (float, int), "str": (str,),
    "bytes": (bytes, bytearray), **{kind: (cls, str) for kind, cls in _FROM_TEXT.items()},
    "Decimal": (Decimal, str, int),
}  # fmt: skip
"""For each kind of simple value, the classes that it can be stored from."""

_UNCONVERTED: Final = {"None": type(None), "bool": bool, "int": int, "float": float, "str": str, "bytes": bytes}
"""The kinds whose plain values are stored as they are, with their classes. Most values of a state are of these."""

_MAP_HEAD_BYTES: Final = {**dict.fromkeys(range(0x80, 0x90), 1), 0xDE: 3, 0xDF: 5}
"""By the first byte of a MessagePack map, the bytes before its first key."""

_decode_array = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class PlainRecord(dict[str, Any]):
    """A record as a dict. It can be a key or an item of a set, like the frozen record that it stands for."""

    unset: abc.Mapping[str, Any] = {}
    """For a pydantic model: the fields that it was not given, with their values."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))


def _are_unconverted(values: Iterable[Any], shape: Shape, at: int) -> bool:
    """Whether many values are the same in both forms: simple ones, or records of such with all fields in their order.

    It runs no line of Python for each value. If it is false, the values are converted one by one, which finds errors.
    """
    if length_hint(values) < MIN_BULK_ITEMS:
        return False
    if (node := shape[at]).kind != "record":
        return _are_simple(values, shape, at)
    return (
        not (node.is_array or node.tag_field is not None)
        and all(field.key == field.name != UNSET_KEY for field in node.fields)
        and {dict, PlainRecord}.issuperset(map(type, values))
        and {str}.issuperset(map(type, chain.from_iterable(values)))
        and {tuple(field.name for field in node.fields)}.issuperset(map(tuple, values))
        and all(_are_simple(map(itemgetter(field.name), values), shape, field.node) for field in node.fields)
    )


def _are_simple(values: Iterable[Any], shape: Shape, at: int) -> bool:
    return {_UNCONVERTED.get(shape[each].kind) for each in alternatives(shape, at)}.issuperset(map(type, values))


# --- from stored values -----------------------------------------------------------------------------------------------


def decode_plain(data: bytes | msgspec.Raw, shape: Shape, at: int = 0) -> Any:
    """Return the plain value of what is stored as node `at`. Raises `ValueError` if it does not match."""
    try:
        return _plain(decode_untyped(data), shape, at)
    except (TypeError, LookupError, AttributeError, msgspec.DecodeError) as error:
        raise ValueError(f"a stored value does not match its recorded type, {type_text(shape, at)}: {error}") from None


def decode_untyped(data: bytes | msgspec.Raw) -> Any:
    """Return a stored value as MessagePack has it, even if it has records as keys."""
    try:
        return msgspec.msgpack.decode(data)
    except (TypeError, msgspec.DecodeError):  # somewhere in it, a key is a map; if not, this fails again
        raw = bytes(data)
    head = _MAP_HEAD_BYTES.get(raw[0])
    if head is None:
        return [*map(decode_untyped, _decode_array(raw))]
    count = int.from_bytes(raw[1:head], "big") if head > 1 else raw[0] - 0x80
    items = [*map(decode_untyped, _decode_array(b"\xdd" + (2 * count).to_bytes(4, "big") + raw[head:]))]
    return dict(zip(map(_hashable, items[::2]), items[1::2]))


def _hashable(value: Any) -> Any:
    if isinstance(value, dict):
        return PlainRecord(zip(value, map(_hashable, value.values())))
    return tuple(map(_hashable, value)) if isinstance(value, list) else value


def _plain(value: Any, shape: Shape, at: int) -> Any:
    node = shape[at]
    if node.kind in _UNCONVERTED:
        return value
    if node.kind == "union":
        members = [shape[each] for each in node.items if is_stored_as(value, shape[each])]
        node = next((each for each in members if each.kind == type(value).__name__), members[0] if members else node)
    kind = node.kind
    if value is None:  # msgspec lets it pass as the default of any type
        return None
    if kind == "record":
        return _plain_record(value, shape, node)
    if kind == "dict":
        (key_at, item_at), pairs = node.items, dict(value.items())
        plain = zip(_plain_items(pairs, shape, key_at), _plain_items(pairs.values(), shape, item_at))
        return _complete(dict(plain), value)
    if kind in _ARRAYS:
        return _complete(_ARRAYS[kind]([*_plain_items(value, shape, node.items[0])]), value)
    if kind == "deque":
        items, maxlen = (value["items"], value["maxlen"]) if isinstance(value, dict) else (value, None)
        return deque([*_plain_items(items, shape, node.items[0])], maxlen)
    if kind == "tuple":
        return tuple([_plain(item, shape, each) for item, each in zip(value, node.items, strict=True)])
    if kind == "enum":  # `_missing_` can make members without a name, which stay values
        for name, known in node.members.items():
            if known == value:
                return name_member(name, node)
    if kind == "flag":
        return plain_flag(value, node)
    return msgspec.convert(value, _FROM_TEXT[kind]) if kind in _FROM_TEXT else value


def _plain_items(values: Iterable[Any], shape: Shape, at: int) -> Iterable[Any]:
    if not _are_unconverted(values, shape, at):
        return map(_plain, values, repeat(shape), repeat(at))
    return map(PlainRecord, values) if shape[at].kind == "record" else values


def _complete(plain: Any, stored: Any) -> Any:
    if len(plain) != len(stored):
        raise ValueError(f"some keys of {shown(stored)} are equal as plain values; convert it in migrate, on bytes")
    return plain


def is_stored_as(value: Any, node: ShapeNode) -> bool:
    """Whether a stored value belongs to this member of a union. msgspec refuses unions in which that is open."""
    is_array, is_map = isinstance(value, list | tuple), isinstance(value, dict)
    if node.kind == "record":
        if node.is_array:
            return is_array and (node.tag is None or value[0] == node.tag)
        return is_map and (node.tag is None or value.get(node.tag_field) == node.tag)
    if node.kind in ("enum", "Literal"):
        return any(type(value) is type(one) and value == one for one in _values(node))
    if node.kind == "flag":
        return type(value) is int
    if node.items:
        return is_map if node.kind == "dict" else is_array or (is_map and node.kind == "deque")
    return node.kind == "Any" or type(value) in _SCALARS.get(node.kind, ())


def _values(node: ShapeNode) -> Iterable[Any]:
    return node.members.values() if node.kind == "enum" else (node.value,)


def _plain_record(value: Any, shape: Shape, node: ShapeNode) -> PlainRecord:
    if node.is_array:
        value = dict(zip((field.key for field in node.fields), value[node.tag is not None :]))
    record = PlainRecord() if node.tag_field is None else PlainRecord({node.tag_field: node.tag})
    for field in node.fields:
        if field.key == UNSET_KEY:
            continue
        if field.key in value:
            record[field.name] = _plain(value[field.key], shape, field.node)
        elif node.omits_defaults and field.default:
            record[field.name] = decode_plain(field.default, shape, field.node)
    if UNSET_KEY in value:
        record.unset = {name: record[name] for name in value[UNSET_KEY]}
    return record


def name_member(name: str, node: ShapeNode) -> MemberName:
    """Return the plain value of a member of this enum."""
    member = MemberName(name)
    member.enum_type = node
    return member


def plain_flag(value: int, node: ShapeNode) -> FlagNames:
    """Return the plain value for the bits of this flag."""
    names: list[str | int] = []
    rest = value
    for name, bits in node.members.items():
        if value & bits == bits and rest & bits:
            names.append(name)
            rest &= ~bits
    flag = FlagNames([*names, rest] if rest else names)
    flag.enum_type = node
    return flag


# --- to stored values -------------------------------------------------------------------------------------------------


def stored_from_plain(value: Any, shape: Shape, where: str, at: int = 0) -> Any:
    """Return what MessagePack encodes as a value of node `at`. Instances of the declared classes count as plain.

    Raises `ValueError`, which names `where` or a field within it, for whatever does not fit or would be lost.
    """
    if type(value) is _UNCONVERTED.get(shape[at].kind):
        return value
    value = _without_class(value, shape, at)
    node = _choose(value, shape, at, where)
    kind = node.kind
    if kind == "record":
        return _stored_record(value, shape, node)
    if kind == "dict":
        keys = [*_stored_items(value, shape, f"a key of {where}", node.items[0])]
        stored = dict(zip(keys, [*_stored_items(value.values(), shape, where, node.items[1])]))
        if len(stored) != len(value):
            raise ValueError(f"{where} has several keys that are equal once they are stored")
        return stored
    if kind == "tuple":
        return tuple([stored_from_plain(item, shape, where, each) for item, each in zip(value, node.items)])
    if node.items:
        source = SortedSet(value) if type(value) in (set, frozenset) else value
        items = tuple(_stored_items(source, shape, where, node.items[0]))
        maxlen = getattr(value, "maxlen", None) if kind == "deque" else None
        return items if maxlen is None else {"maxlen": maxlen, "items": items}
    if kind == "enum":
        return node.members.get(value, value)
    if kind == "flag":
        return functools.reduce(int.__or__, (node.members.get(name, name) for name in value), 0)
    if kind in _FROM_TEXT and isinstance(value, str):
        try:
            return msgspec.convert(value, _FROM_TEXT[kind])
        except msgspec.ValidationError:
            raise ValueError(f"{where} cannot hold {shown(value)}: it is declared as {kind}") from None
    return str(value) if type(value) is MemberName else value


def _stored_items(values: Iterable[Any], shape: Shape, where: str, at: int) -> Iterable[Any]:
    if _are_unconverted(values, shape, at):
        return values
    return map(stored_from_plain, values, repeat(shape), repeat(where), repeat(at))


def _without_class(value: Any, shape: Shape, at: int) -> Any:
    """Return the plain form of a member of an enum, or of a record whose fields may stay as they are."""
    cls: Any = type(value)
    if cls in (str, int, float, list, dict, tuple, PlainRecord):
        return value
    if isinstance(value, enum.Flag):
        return plain_flag(value.value, _stored_class(cls)[1][0])
    if isinstance(value, enum.Enum):
        return MemberName(value.name)
    if is_model(cls):  # its fields may need conversions
        codec, own = _stored_class(cls)
        record: PlainRecord = decode_plain(codec.encode(value), own)
    elif names := getattr(value, "_fields", None) or getattr(find_layout(cls), "names", None):
        record = PlainRecord({name: field for name in names if (field := getattr(value, name)) is not msgspec.UNSET})
    elif isinstance(value, msgspec.Struct):
        record = PlainRecord()
    else:
        return value
    for node in (shape[each] for each in alternatives(shape, at)):
        if node.name == cls.__name__ and node.tag_field is not None:
            record[node.tag_field] = node.tag
    return record


@functools.lru_cache
def _stored_class(cls: Any) -> tuple[Codec, Shape]:
    return Codec(cls, f"{cls.__name__} cannot be stored"), shape_from_type(cls)


def _choose(value: Any, shape: Shape, at: int, where: str) -> ShapeNode:
    """Return the node that takes a plain value: that at `at`, or the member of a union that is most like it."""
    if (node := shape[at]).kind != "union" and _takes(node, value):
        return node
    nodes = [shape[each] for each in alternatives(shape, at) if _takes(shape[each], value)]
    if len(nodes) > 1:
        kinds = _own_kinds(value)
        nodes = [node for node in nodes if node.kind in kinds] or nodes
    if len(nodes) > 1 and all(node.kind == "record" for node in nodes):
        nodes = [node for node in nodes if not _key_error(node, value)] or nodes[:1]
        if len(nodes) > 1:
            tag = f"; add the key {nodes[0].tag_field!r}" if nodes[0].tag_field else ""
            raise ValueError(f"in {where}, {shown(value)} fits both {nodes[0].name} and {nodes[1].name}{tag}")
    if not nodes:
        names = [name for each in alternatives(shape, at) for name in shape[each].members]
        hint = f", whose members are named {', '.join(names)}" if names else ""
        raise ValueError(f"{where} cannot hold {shown(value)}: it is declared as {type_text(shape, at)}{hint}")
    return nodes[0]


def _own_kinds(value: Any) -> tuple[str, ...]:
    """Return the kinds of nodes whose plain values have the class of this one."""
    if isinstance(value, abc.Set):
        is_flag = isinstance(value, frozenset)
        return ("flag", "frozenset") if is_flag else ("set",)
    special: dict[type, tuple[str, ...]] = {
        PlainRecord: ("record",),
        MemberName: ("enum",),
        tuple: ("tuple", "tuple..."),
    }
    return special.get(type(value), (type(value).__name__, "Literal"))


def _takes(node: ShapeNode, value: Any) -> bool:
    """Whether a plain value has the right form for a node. The values within it are not checked here.

    An enum takes no number, and a record takes no array, although they may be stored like that. If the class has
    changed, the same number or position meant another member or field when it was stored.
    """
    kind = node.kind
    if kind == "record":
        # The dict may leave out the tag, but must not have the tag of another record.
        return isinstance(value, dict) and (node.tag is None or value.get(node.tag_field, node.tag) == node.tag)
    if kind == "enum":
        # Ordinary text may be the name or the value of a member. A `MemberName` can only be a name.
        if not isinstance(value, str):
            return False
        return value in node.members or (type(value) is str and value in _values(node))
    if kind == "flag":
        # The set has the names of members, and a number for the bits that have no name.
        return isinstance(value, abc.Set) and all(type(item) is int or item in node.members for item in value)
    if kind == "Literal":
        return isinstance(value, type(node.value)) and value == node.value
    if kind == "dict":
        return isinstance(value, dict)
    if kind == "tuple":
        return isinstance(value, tuple | list) and len(value) == len(node.items)
    if node.items:  # a list, a set, a deque, or a tuple of any length
        return isinstance(value, CONTAINERS)
    if kind == "Any":
        return True
    cls = str if type(value) is MemberName else type(value)
    return cls in _SCALARS.get(kind, ())


def _key_error(node: ShapeNode, value: dict[Any, Any]) -> str:
    """Return why the keys of a dict are not the fields of a record; empty if they are."""
    names = {field.name for field in node.fields}
    for key in value:
        if key not in names and (node.tag is None or key != node.tag_field):
            return f"{node.name} has no field {key!r}, so its value would be lost"
    for field in node.fields:
        if field.is_required and field.name not in value:
            return f"{node.name}.{field.name} is missing, and has no default"
    return ""


def _stored_record(value: dict[Any, Any], shape: Shape, node: ShapeNode) -> Any:
    if error := _key_error(node, value):
        raise ValueError(error)
    stored = PlainRecord() if node.tag_field is None else PlainRecord({node.tag_field: node.tag})
    lacking = ""
    for field in node.fields:
        if field.key == UNSET_KEY:
            unset = getattr(value, "unset", {}).items()
            stored[UNSET_KEY] = tuple(name for name, was in unset if name in value and value[name] == was)
        elif field.name not in value:
            lacking = lacking or field.name
        elif lacking and node.is_array:
            raise ValueError(f"{node.name}.{lacking} is missing, and only the last fields of this class may be")
        elif value[field.name] is None and not field.is_required:  # it may be the default; the restore checks that
            stored[field.key] = None
        else:
            stored[field.key] = stored_from_plain(value[field.name], shape, f"{node.name}.{field.name}", field.node)
    return tuple(stored.values()) if node.is_array else stored
