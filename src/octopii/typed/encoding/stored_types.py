"""Translates a declared type to the type that msgspec encodes and checks, with the conversions between the two.

    Counter, defaultdict, OrderedDict    a map, like a dict
    deque                                an array, like a list; a bounded one is the map {maxlen, items}
    set, frozenset                       an array; it is loaded as a sorted set

A value of the wrong type is dumped as it is, so that the decoder reports it with its path.
"""

import contextlib
import functools
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable
from types import GenericAlias
from typing import Annotated, Any, Final, Generic, Literal, NamedTuple, TypeVar, Union

import msgspec

from octopii.typed.encoding.factories import default_factory, require_factory
from octopii.typed.encoding.hints import Conversion, Hint, annotate, hint_name, split_hint, union_members
from octopii.typed.encoding.none_defaults import or_none
from octopii.typed.encoding.pydantic_models import Model, is_model, is_pydantic_dataclass, resolve_field_defaults
from octopii.typed.encoding.records import Dataclass, Record, default_filler, record_from_class
from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet
from octopii.typed.problems import problems_of, type_error

T = TypeVar("T")
Convert = Callable[[Any], Any]

COLLECTIONS: Final = (Counter, defaultdict, OrderedDict, deque)
"""The containers that msgspec does not know."""


class StoredType(NamedTuple):
    """`dump` converts a declared value to one of the type `hint`, and `load` back. None leaves the value as it is."""

    hint: Any
    dump: Convert | None = None
    load: Convert | None = None

    def checked_load(self, value: Any) -> Any:
        """Load a value. Raises `msgspec.ValidationError` if a constraint or `__post_init__` rejects it."""
        try:
            return value if self.load is None else self.load(value)
        except (TypeError, ValueError, OverflowError) as error:
            raise msgspec.ValidationError(str(error)) from error


class BoundedDeque(msgspec.Struct, Generic[T]):
    """A deque with a `maxlen`, as it is stored."""

    maxlen: Annotated[int, msgspec.Meta(ge=0)]
    items: T


class OrderedItems(dict[Any, Any]):
    """A dumped dict whose order is part of its value."""

    __slots__ = ()


def enc_hook(value: Any) -> Any:
    """Convert a value that msgspec's encoder does not know. Raises `TypeError` for an unsupported one."""
    if isinstance(value, deque):
        items = list(deque.__iter__(value))
        return items if value.maxlen is None else BoundedDeque(value.maxlen, items)
    if isinstance(value, bytearray):
        return bytes(value)
    if isinstance(value, abc.Set):
        return list(value)
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


encode: Final = msgspec.msgpack.Encoder(enc_hook=enc_hook).encode


def dict_items(value: dict[Any, Any]) -> Iterable[tuple[Any, Any]]:
    """Return the items of a dict in its order, without the overridden methods of a subclass."""
    if isinstance(value, OrderedDict):
        return [(key, dict.__getitem__(value, key)) for key in OrderedDict.__iter__(value)]
    return dict.items(value)


def _items(value: Any) -> Iterable[Any] | None:
    """Return the items of what is encoded as an array, without the overridden methods of a list or deque."""
    if isinstance(value, list):
        return list.__iter__(value)
    if isinstance(value, deque):
        return deque.__iter__(value)
    if type(value) in (set, frozenset):
        return SortedSet(value)
    return value if isinstance(value, tuple | abc.Set) else None


def _same(value: Any) -> Any:
    return value


def _chain(first: Convert | None, second: Convert | None) -> Convert | None:
    return (lambda value: second(first(value))) if first and second else first or second


class Translator:
    """Translates one declared type. `stand_ins` maps the classes that it has defined to the declared ones.

    If it `takes_none`, so do the fields that have this default. `has_none_defaults` tells whether it has met any.
    `metadata` collects what it has met in `Annotated`.
    """

    _model = Model

    def __init__(self, *, sorts_sets: bool, takes_none: bool = False) -> None:
        self._takes_none = takes_none
        self.has_none_defaults = False
        self.metadata: list[Any] = []
        self._sets: dict[Any, Any] = {set: SortedSet, frozenset: SortedFrozenSet} if sorts_sets else {}
        self._describe = functools.cache(self._new_record)
        self._tagged = functools.cache(functools.partial(self._model, is_tagged=True))
        self._records: dict[Record, StoredType] = {}
        self.stand_ins: Final[dict[Any, Any]] = {}

    def _new_record(self, cls: Any, arguments: tuple[Any, ...]) -> Record | None:
        """Return the fields of a class, or None if it has none."""
        record = self._model(cls) if is_model(cls) else record_from_class(cls, arguments)
        if isinstance(record, Dataclass) and is_pydantic_dataclass(cls):
            resolve_field_defaults(record)
        return record

    def classes(self, hint: Any) -> list[Any]:
        """Return the classes that a hint names at any depth, `Conversion` if it has one, `Record` for a stand-in."""
        hints, found, seen = [hint], dict[Any, None](), set()
        while hints:
            hint = hints.pop()
            origin, arguments, metadata = split_hint(hint)
            self.metadata += metadata
            found[Conversion if any(isinstance(one, Conversion) for one in metadata) else origin] = None
            if origin is not Literal and not is_model(origin) and (key := (origin, repr(arguments))) not in seen:
                seen.add(key)
                record = self._find_record(origin, arguments)
                if record is not None and (self._widened(record) or record.needs_stand_in):
                    found[Record] = None
                inner = arguments if record is None else record.hints.values()
                hints.extend(one for one in inner if not isinstance(one, list))  # those of a Callable
        return list(found)

    def _widened(self, record: Record) -> set[str]:
        """Return the fields that get None as a further value."""
        names = record.none_defaults()
        self.has_none_defaults |= bool(names)
        return names if self._takes_none else set()

    def _find_record(self, origin: Any, arguments: tuple[Any, ...]) -> Record | None:
        return self._describe(origin, arguments if getattr(origin, "__parameters__", ()) else ())

    def _needs_dump(self, cls: Any) -> bool:
        """Whether msgspec's encoder cannot take the values of a class as they are."""
        return cls in COLLECTIONS or cls is Conversion or is_model(cls)

    def translate(self, hint: Any) -> StoredType:
        """Return how values of a type are stored. Raises `TypeError` for some of the unsupported types."""
        classes = self.classes(hint)
        dumps = any(map(self._needs_dump, classes))
        if not dumps and not any(cls in self._sets or cls is Record or is_pydantic_dataclass(cls) for cls in classes):
            return StoredType(hint, load=default_filler(classes, self.classes) if self._sets else None)
        stored = self._translate(split_hint(hint))
        return stored if dumps else stored._replace(dump=None)

    def _translate(self, hint: Hint) -> StoredType:
        origin, arguments, metadata = hint
        for one in metadata:
            if isinstance(one, Conversion):
                return self._conversion(one)
        constraints = [one for one in metadata if isinstance(one, msgspec.Meta)]
        if origin is deque:
            return self._deque(self._array(list, arguments), constraints)
        if origin in (dict, Counter, defaultdict, OrderedDict):
            stored = self._mapping(origin, arguments)
        elif origin is tuple and arguments[-1] is not ...:
            stored = self._tuple(arguments)
        elif origin in (list, tuple, set, frozenset):
            stored = self._array(origin, arguments)
        elif origin is Union:
            stored = self._union(arguments)
        elif record := self._find_record(origin, arguments):
            stored = self._record(record)
        else:
            stored = StoredType(origin)
        return stored._replace(hint=annotate(stored.hint, constraints))

    def _conversion(self, conversion: Conversion) -> StoredType:
        hint, dump, load = self.translate(conversion.stored)
        return StoredType(hint, _chain(conversion.dump, dump), _chain(load, conversion.load))

    def _array(self, origin: Any, arguments: tuple[Any, ...]) -> StoredType:
        hint, dump_item, load_item = self.translate(arguments[0] if arguments else Any)
        make = self._sets.get(origin, origin)

        def dump(value: Any) -> Any:
            items = _items(value)
            return value if items is None else tuple(items if dump_item is None else map(dump_item, items))

        load = make if load_item is None else lambda items: make(map(load_item, items))
        return StoredType(origin[hint, ...] if origin is tuple else origin[hint], dump, load)

    def _deque(self, array: StoredType, constraints: list[msgspec.Meta]) -> StoredType:
        hint, dump_items, load_items = annotate(array.hint, constraints), array.dump or _same, array.load or _same

        def dump(value: Any) -> Any:
            maxlen = getattr(value, "maxlen", None)
            return dump_items(value) if maxlen is None else BoundedDeque(maxlen, dump_items(value))

        def load(value: Any) -> Any:
            return deque(load_items(value)) if type(value) is list else deque(load_items(value.items), value.maxlen)

        return StoredType(hint | BoundedDeque[hint], dump, load)  # type: ignore[valid-type]

    def _tuple(self, arguments: tuple[Any, ...]) -> StoredType:
        parts = [self.translate(one) for one in arguments]

        def convert(functions: list[Convert], value: Any) -> Any:
            if not isinstance(value, tuple | list) or len(value) != len(functions):
                return value
            return tuple(function(item) for function, item in zip(functions, value))

        return StoredType(
            GenericAlias(tuple, tuple(part.hint for part in parts)),
            functools.partial(convert, [part.dump or _same for part in parts]),
            functools.partial(convert, [part.load or _same for part in parts]),
        )

    def _mapping(self, origin: Any, arguments: tuple[Any, ...]) -> StoredType:
        if len(arguments) != (1 if origin is Counter else 2):
            example = "Counter[str]" if origin is Counter else f"{origin.__name__}[str, int]"
            raise TypeError(f"{origin.__name__} needs item types, for example {example}")
        key, item = self.translate(arguments[0]), self.translate(int if origin is Counter else arguments[1])
        factory = default_factory(arguments[1]) if origin is defaultdict else None
        make = origin if factory is None else functools.partial(defaultdict, factory)
        dumped = OrderedItems if origin in (Counter, OrderedDict) else dict
        dump_key, dump_item, load_key, load_item = (one or _same for one in (key.dump, item.dump, key.load, item.load))

        def dump(value: Any) -> Any:
            if not isinstance(value, dict):
                return value
            if factory is not None:
                require_factory(getattr(value, "default_factory", None), factory)
            pairs = dict_items(value)
            return dumped([(dump_key(k), dump_item(v)) for k, v in pairs] if key.dump or item.dump else pairs)

        def load(value: Any) -> Any:
            return make({load_key(k): load_item(v) for k, v in value.items()} if key.load or item.load else value)

        return StoredType(GenericAlias(dict, (key.hint, item.hint)), dump, load)

    def _members(self, hints: list[Any]) -> list[tuple[Any, StoredType]]:
        """Translate the members of a union. Several models are told apart by their names."""
        origins = [split_hint(one).origin for one in hints]
        has_tags = sum(map(is_model, origins)) > 1
        return [
            (one, self._record(self._tagged(origin)) if has_tags and is_model(origin) else self.translate(one))
            for one, origin in zip(hints, origins)
        ]

    def _union(self, arguments: tuple[Any, ...]) -> StoredType:
        members = self._members(union_members(arguments))
        stored_classes = [cls for _, stored in members for cls in set(_value_classes(stored.hint))]
        dumps = [(_value_classes(one), stored.dump or _same) for one, stored in members]
        loads = {cls: stored.load for _, stored in members if stored.load for cls in _value_classes(stored.hint)}
        if any(stored_classes.count(cls) > 1 for cls in loads):
            names = " | ".join(hint_name(split_hint(one).origin) for one in arguments)
            raise TypeError(f"the types in {names} cannot be told apart when they are stored; use a single one")

        def dump(value: Any) -> Any:
            for cls in type(value).__mro__:
                for classes, dump_member in dumps:
                    if cls in classes:
                        return dump_member(value)
            for _, dump_member in dumps:  # such as a dict for a Counter
                if (dumped := dump_member(value)) is not value:
                    return dumped
            return value

        hint = Union[tuple(stored.hint for _, stored in members)]  # type: ignore[valid-type]  # noqa: UP007
        return StoredType(hint, dump, lambda value: loads.get(type(value), _same)(value))

    def _record(self, record: Record) -> StoredType:
        if record in self._records:
            return self._records[record]
        stand_in = record.define_stand_in()
        dumps: dict[str, Convert] = {}
        loads: dict[str, Convert] = {}

        def dump(value: Any) -> Any:
            fields = record.read(value)
            if fields is None:  # msgspec takes a dict of the fields too
                return _convert_fields(dumps, dict(dict_items(value))) if isinstance(value, dict) else value
            return stand_in(**_convert_fields(dumps, fields))

        def load(stored: Any) -> Any:
            fields = _convert_fields(loads, record.read_stand_in(stored))
            value = record.build(fields)
            for name in loads if self._sets and type(value) is not dict else ():
                field = getattr(value, name, None)
                if field is not None and field is not fields.get(name):  # a default, or `__post_init__` has set it
                    with contextlib.suppress(TypeError, msgspec.DecodeError):  # msgspec does not check these either
                        value = record.replace(value, name, _reload(parts[name], field))
            return value

        self.stand_ins[stand_in] = record.cls
        self._records[record] = StoredType(stand_in, dump, load)  # before its fields, which may refer to it
        parts, widened = dict[str, StoredType](), self._widened(record)
        problems: list[str] = []
        for name, hint in record.hints.items():
            try:
                parts[name] = self.translate(or_none(hint) if name in widened else hint)
            except TypeError as error:
                problems += problems_of(error, f"{record.cls.__name__}.{name}")
        if problems:
            raise type_error(problems)
        stand_in.__annotations__ = {name: part.hint for name, part in parts.items()}
        dumps.update({name: part.dump for name, part in parts.items() if part.dump})
        loads.update({name: part.load for name, part in parts.items() if part.load})
        return self._records[record]


def _convert_fields(functions: dict[str, Convert], fields: dict[str, Any]) -> dict[str, Any]:
    for name, function in functions.items():
        if name in fields:
            fields[name] = function(fields[name])
    return fields


def _reload(stored: StoredType, value: Any) -> Any:
    return (stored.load or _same)(msgspec.msgpack.decode(encode((stored.dump or _same)(value)), type=stored.hint))


def _value_classes(hint: Any) -> list[Any]:
    """Return the classes that the values of a type have."""
    origin, arguments, _ = split_hint(hint)
    if origin is Union:
        return [cls for one in arguments for cls in _value_classes(one)]
    if origin is Literal:
        return [*map(type, arguments)]
    return [dict if hasattr(origin, "__total__") else origin]
