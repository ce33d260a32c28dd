"""Shapes: what the stored values of a type mean, as data that another program can read without the classes.

A shape is a list of nodes. The first one is the type itself, and nodes refer to each other by position, so a type may
contain itself. docs/internals/snapshot-format.md lists the kinds of nodes.
"""

import contextlib
import enum
import functools
import operator
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from typing import Any, Final, Literal, Union

import msgspec

from octopii.typed.encoding.hints import Conversion, Hint, hint_name, split_hint, union_members
from octopii.typed.encoding.pydantic_models import Model, is_model, is_pydantic_dataclass, resolve_field_defaults
from octopii.typed.encoding.records import Dataclass, Record, record_from_class
from octopii.typed.encoding.sorted_sets import with_sorted_sets
from octopii.typed.encoding.stored_types import encode

UNSET_KEY: Final = "$unset"
"""The key under which a pydantic model lists the fields that it was not given."""

_KINDS: Final[dict[Any, str]] = {
    type(None): "None", bytearray: "bytes", memoryview: "bytes", Any: "Any", msgspec.Raw: "Any",
    msgspec.msgpack.Ext: "Any",
}  # fmt: skip
"""The kinds of simple values that are not the name of their class."""


class ShapeField(msgspec.Struct, array_like=True, frozen=True):
    """A field of a record, or a parameter. `name` is its name in Python, and `key` the one in a stored map.

    `default` is the encoded default of a struct's field, if `omit_defaults` would leave it out.
    """

    name: str
    key: str
    node: int
    is_required: bool
    default: bytes = b""


class ShapeNode(msgspec.Struct, omit_defaults=True, frozen=True):
    """One type. `name` is that of its class, for messages. `limits` are its constraints, as text."""

    kind: str
    name: str = ""
    items: tuple[int, ...] = ()
    fields: tuple[ShapeField, ...] = ()
    members: dict[str, Any] = {}
    value: Any = None
    is_array: bool = False
    omits_defaults: bool = False
    tag_field: str | None = None
    tag: int | str | None = None
    limits: str = ""


Shape = list[ShapeNode]

_decoder = msgspec.msgpack.Decoder(Shape)


def shape_from_type(hint: Any) -> Shape:
    """Describe a type that `Codec` accepts."""
    return shape_with_records(hint)[0]


def shape_with_records(hint: Any) -> tuple[Shape, dict[int, Record]]:
    """Return the shape of a type, and the classes of its records by the positions of their nodes."""
    builder = _Builder()
    builder.add(hint)
    return builder.nodes, builder.records


def shape_from_parameters(types: Mapping[str, Any]) -> Shape:
    """Describe the parameters of a command."""
    builder = _Builder()
    builder.nodes.append(ShapeNode("parameters"))
    fields = tuple(ShapeField(name, name, builder.add(hint), True) for name, hint in types.items())
    builder.nodes[0] = ShapeNode("parameters", fields=fields, is_array=True)
    return builder.nodes


def encode_shape(shape: Shape) -> bytes:
    """Return a shape as it is stored."""
    return msgspec.msgpack.encode(shape)


def decode_shape(data: bytes) -> Shape:
    """Return a stored shape. Raises `ValueError` if it is corrupt."""
    try:
        shape = _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the recorded shape of a type is corrupt: {error}") from None
    positions = [0, *(at for node in shape for at in (*node.items, *(field.node for field in node.fields)))]
    if not all(0 <= at < len(shape) for at in positions):
        raise ValueError("the recorded shape of a type is corrupt: it refers to a node that it does not have")
    return shape


def alternatives(shape: Shape, at: int) -> tuple[int, ...]:
    """Return the members of a union, or else the node itself."""
    return shape[at].items if shape[at].kind == "union" else (at,)


def type_text(shape: Shape, at: int) -> str:
    """Return a node as text for people, like an annotation."""
    node = shape[at]
    items = [type_text(shape, item) for item in node.items]
    if node.kind == "union":
        return " | ".join(items)
    if node.kind == "Literal":
        return f"Literal[{node.value!r}]"
    if node.kind == "tuple...":
        return f"tuple[{items[0]}, ...]"
    return f"{node.kind}[{', '.join(items)}]" if items else node.name or node.kind


def _describe_record(cls: Any, arguments: tuple[Any, ...] = (), *, is_tagged: bool = False) -> Record | None:
    """Return the fields of a class as they are stored, or None if it has none. `is_tagged` applies to models."""
    record = Model(cls, is_tagged=is_tagged) if is_model(cls) else record_from_class(cls, arguments)
    if isinstance(record, Dataclass) and is_pydantic_dataclass(cls):
        resolve_field_defaults(record)
    return record


class _Builder:
    def __init__(self) -> None:
        self.nodes: Shape = []
        self.records: dict[int, Record] = {}
        self._seen: list[tuple[tuple[Any, ...], int]] = []

    def add(self, hint: Any, *, is_tagged: bool = False) -> int:
        """Add a type and all within it. Returns its position."""
        origin, arguments, metadata = split = split_hint(hint)
        for one in metadata:
            if isinstance(one, Conversion):
                return self.add(one.stored)
            if origin is Literal and isinstance(one, enum.EnumType):  # a model with `use_enum_values`
                return self.add(one)
        limits = " ".join(repr(one) for one in metadata if isinstance(one, msgspec.Meta))
        key = (origin, arguments, limits, is_tagged)
        for known, at in self._seen:
            if known == key:
                return at
        at = len(self.nodes)
        self._seen.append((key, at))
        self.nodes.append(ShapeNode(""))  # before its fields, which may refer to it
        self.nodes[at] = msgspec.structs.replace(self._describe(split, at, is_tagged), limits=limits)
        return at

    def _describe(self, hint: Hint, at: int, is_tagged: bool) -> ShapeNode:
        origin, arguments, _ = hint
        if origin is Union:
            return self._union([one for one in union_members(arguments) if one is not msgspec.UnsetType])
        if origin is Literal:
            if len(arguments) > 1:
                return self._union([Literal[value] for value in arguments])
            return ShapeNode("None") if arguments[0] is None else ShapeNode("Literal", value=arguments[0])
        if origin in (dict, defaultdict, OrderedDict, Counter):
            key, item = (*arguments, int) if origin is Counter else arguments or (Any, Any)
            return ShapeNode("dict", items=(self.add(key), self.add(item)))
        if origin is tuple and arguments and arguments[-1] is not ...:
            return ShapeNode("tuple", items=tuple(map(self.add, arguments)))
        if origin in (list, set, frozenset, deque, tuple):
            item = self.add(arguments[0] if arguments else Any)
            return ShapeNode("tuple..." if origin is tuple else origin.__name__, items=(item,))
        if isinstance(origin, enum.EnumType):
            return _describe_enum(origin)
        if record := _describe_record(origin, arguments, is_tagged=is_tagged):
            self.records[at] = record
            return self._record(record)
        return ShapeNode(_KINDS.get(origin) or hint_name(origin))

    def _union(self, members: list[Any]) -> ShapeNode:
        are_models = [is_model(split_hint(one).origin) for one in members]
        added = [self.add(one, is_tagged=model and sum(are_models) > 1) for one, model in zip(members, are_models)]
        return ShapeNode("union", items=tuple(each for at in added for each in alternatives(self.nodes, at)))

    def _record(self, record: Record) -> ShapeNode:
        # The stand-in tells how the class is stored. Its fields have no types, so msgspec can always describe it.
        stored: Any = msgspec.inspect.type_info(record.define_stand_in())
        by_name = {field.name: field for field in stored.fields}
        defaults = _struct_defaults(record) if issubclass(record.cls, msgspec.Struct) else {}
        fields = tuple(
            ShapeField(name, by_name[name].encode_name, self.add(hint), by_name[name].required, defaults.get(name, b""))
            for name, hint in record.hints.items()
        )
        return ShapeNode(
            "record",
            record.cls.__name__,
            fields=fields,
            is_array=issubclass(record.cls, tuple) or getattr(stored, "array_like", False),
            omits_defaults=bool(defaults) and record.cls.__struct_config__.omit_defaults,
            tag_field=getattr(stored, "tag_field", None),
            tag=getattr(stored, "tag", None),
        )


def _describe_enum(cls: Any) -> ShapeNode:
    members = {name: member.value for name, member in cls.__members__.items()}
    if not issubclass(cls, enum.Flag):
        return ShapeNode("enum", cls.__name__, members=members)
    # A combination such as ALL changes with each new flag, and means nothing of its own.
    bits = functools.reduce(operator.or_, (value for value in members.values() if value.bit_count() == 1), 0)
    own = {name: value for name, value in members.items() if value.bit_count() == 1 or value & ~bits}
    return ShapeNode("flag", cls.__name__, members=own)


def _struct_defaults(record: Record) -> dict[str, bytes]:
    """Return the encoded defaults that `omit_defaults` leaves out. An earlier program may have had that option."""
    defaults = {}
    for field in msgspec.structs.fields(record.cls):
        default = field.default_factory() if field.default_factory in (list, set, dict) else field.default
        if default is not msgspec.NODEFAULT and default is not msgspec.UNSET:
            with contextlib.suppress(TypeError, ValueError, OverflowError):  # a default that cannot be stored
                defaults[field.name] = encode(with_sorted_sets(default))
    return defaults
