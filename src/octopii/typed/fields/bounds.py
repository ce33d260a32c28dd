"""Where the state of a class has bounds of pydantic outside its models, such as a field that is a `NonNegativeInt`.

`Codec` ignores these bounds, so that whatever has been stored loads. tracking/bounded_state.py checks what commands
write. As for a model, only the bounds count: validators and demands such as `FutureDate` could differ between members.
"""

import contextlib
import dataclasses
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import Any, Final, Literal, Union

from octopii.typed.encoding.codec import Codec, default_factory
from octopii.typed.encoding.constraints import bounds_check, stored_bounds
from octopii.typed.encoding.hints import Hint, annotate, split_hint
from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.nan import comparable
from octopii.typed.encoding.pydantic_fields import find_constraints, is_field_info
from octopii.typed.encoding.pydantic_models import Model, declared_factory, is_model, is_pydantic_dataclass
from octopii.typed.encoding.records import Constant, Record, record_from_class
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.evolution.defaults import is_varying
from octopii.typed.fields.values import plain_class

_MAPPINGS: Final = (dict, defaultdict, OrderedDict, Counter)
_CONTAINERS: Final = (*_MAPPINGS, list, deque, set, frozenset, tuple)

Members = dict[type, "Part"]
"""A declared type: the members of its union that have bounds in them, by the class of their values."""

Breach = tuple["Bound", Any]
"""A bound, and the simple value or the length that breaks it."""


@dataclasses.dataclass(eq=False)
class Bound:
    """The bounds of one declared type. `is_broken` takes a simple value, or the length of a container.

    `error` can become replicated state, so it has no text of pydantic.
    """

    error: str
    is_broken: Callable[[Any], bool]


@dataclasses.dataclass(eq=False)
class Part:
    """A declared type that is no union. A container has `item`, a dict also `key`, and a record has `fields`."""

    cls: Any
    bound: Bound | None = None
    key: Members = dataclasses.field(default_factory=dict)
    item: Members = dataclasses.field(default_factory=dict)
    fields: dict[Any, Members] = dataclasses.field(default_factory=dict)

    @cached_property
    def is_mutable(self) -> bool:
        """Whether its values can be changed, and so can come to contain themselves."""
        layout = find_layout(self.cls)
        return self.cls is not frozenset if layout is None else not layout.is_frozen

    def at(self, key: Any) -> Members:
        """Return the type of the value at a key, index or name."""
        return self.fields.get(key, self.item)

    def contents(self, value: Any) -> Iterator[tuple[Members, Any]]:
        """Yield what a container or a record holds directly, as far as it has bounds in it."""
        if self.fields:
            layout: Any = find_layout(self.cls)
            values = value if layout is None else layout.read(value)
            yield from ((members, values[name]) for name, members in self.fields.items() if name in values)
        if self.key:
            yield from ((self.key, key) for key in value)
        if self.item:
            yield from ((self.item, item) for item in (value.values() if self.cls in _MAPPINGS else value))


def find_breaches(values: Iterable[tuple[Members, Any]], skip: Callable[[Part, Any], bool]) -> Iterator[Breach]:
    """Yield the broken bounds in values of these types, but not those in a container or record to `skip`.

    A value of another type breaks no bound.
    """
    waiting = list(values)
    seen: set[int] = set()
    while waiting:
        members, value = waiting.pop()
        part = members.get(plain_class(value))
        if part is None:
            continue
        if part.cls in SCALARS:
            if part.bound is not None and part.bound.is_broken(value):
                yield part.bound, comparable(value)
        elif not skip(part, value) and id(value) not in seen:
            # Nothing else has checked a value that a command has stored and removed again, so it may be a cycle.
            if part.is_mutable:
                seen.add(id(value))
            if part.bound is not None and part.bound.is_broken(len(value)):
                yield part.bound, len(value)
            waiting += part.contents(value)


class StateBounds:
    """The bounds in the state of one class. `root` is like a record that has the fields of the state."""

    def __init__(self, owner: str, hints: dict[str, Any], defaults: dict[str, Any]) -> None:
        self.root: Final = Part(object)
        self.unchecked: Final[list[str]] = []
        """The fields of the state and of its records with constraints that nothing checks."""
        self._parts = [self.root]
        self._records: list[tuple[Hint, Part]] = []
        self._factories: list[tuple[Members, Any, Callable[[], Any]]] = []
        for name, hint in hints.items():
            members = self.root.fields[name] = self._analyse(hint, f"{owner}.{name}", self.unchecked)
            if name in defaults:
                self._factories.append((members, hint, Constant(defaults[name])))
        self._drop_parts_without_bounds()

    @cached_property
    def default_breaches(self) -> frozenset[Breach]:
        """The bounds that constant defaults break, which pydantic allows. This may call default factories."""
        defaults = []
        for members, hint, factory in self._factories:
            if members and not is_varying(factory):
                with contextlib.suppress(Exception):  # the user's code, or a default that cannot be stored
                    codec = Codec(hint, "")
                    defaults.append((members, codec.decode(codec.encode(factory()))))  # 0 may become 0.0
        return frozenset(find_breaches(defaults, skip=lambda part, value: False))

    def _analyse(self, hint: Any, where: str, unchecked: list[str]) -> Members:
        """Return the parts of a type, and add `where` to `unchecked` if it has constraints that they lack."""
        members: Members = {}
        simple: dict[type, list[tuple[Any, dict[str, Any]]]] = defaultdict(list)
        for member in _union_members(hint):
            bounds, has_others, has_dropped = stored_bounds(member.metadata)
            if has_dropped:  # also in a dataclass of pydantic, which does not check what a command assigns to it
                self.unchecked.append(where)
            if has_others:
                unchecked.append(where)
            if member.origin is Literal:
                for value in member.arguments:
                    simple[type(value)].append((Literal[value], {}))
            elif member.origin in SCALARS:
                simple[member.origin].append((member.origin, bounds))
            elif member.origin in _CONTAINERS:
                members[member.origin] = part = self._analyse_container(member, where, unchecked)
                lengths = {name: limit for name, limit in bounds.items() if name in ("min_length", "max_length")}
                part.bound = _length_bound(lengths, where) if lengths else None
                if lengths != bounds:
                    unchecked.append(where)
            else:
                if record := self._analyse_record(member):
                    members[record.cls] = record
                if bounds:
                    unchecked.append(where)

        # Several members may take the same class, as in `PositiveInt | Literal[-1]`. A value has to meet one of them.
        for cls, options in simple.items():
            limits = [bounds for _, bounds in options if bounds]
            if not limits:
                continue
            if check := bounds_check(options, where):
                members[cls] = self._new_part(cls)
                members[cls].bound = Bound(_error(where, limits), check)
            else:
                unchecked.append(where)
        return members

    def _new_part(self, cls: Any) -> Part:
        self._parts.append(part := Part(cls))
        return part

    def _analyse_container(self, hint: Hint, where: str, unchecked: list[str]) -> Part:
        cls, arguments, _ = hint
        part = self._new_part(cls)
        inner = [self._analyse(each, where, unchecked) for each in arguments if each is not ...]
        if cls is tuple and ... not in arguments:
            part.fields = dict(enumerate(inner))
        elif cls in _MAPPINGS:
            part.key, part.item = [*inner, {}, {}][:2]  # a `Counter` declares only its keys
        elif inner:
            part.item = inner[0]
        if cls is defaultdict and arguments:
            self._factories.append((part.item, arguments[1], default_factory(arguments[1])))
        return part

    def _analyse_record(self, hint: Hint) -> Part | None:
        """Return the one part of a record class, wherever it occurs. So its values can move between fields."""
        cls, arguments, _ = hint = hint._replace(metadata=())
        for known, part in self._records:
            if known == hint:
                return part
        record = Model(cls) if is_model(cls) else record_from_class(cls, arguments)
        if record is None:
            return None
        part = self._new_part(dict if issubclass(cls, dict) else cls)
        self._records.append((hint, part))
        # Such a class checks all of its constraints where it is created, so it needs no warning.
        unchecked = [] if is_pydantic_dataclass(cls) else self.unchecked
        for position, (name, field_hint, factory) in enumerate(_declared_fields(record)):
            members = self._analyse(field_hint, f"{cls.__name__}.{name}", unchecked)
            part.fields[position if issubclass(cls, tuple) else name] = members
            if factory is not None:
                self._factories.append((members, field_hint, factory))
        return part

    def _drop_parts_without_bounds(self) -> None:
        """Spare commands the walk through values in which nothing can be found."""

        def inner(part: Part) -> list[Members]:
            return [part.key, part.item, *part.fields.values()]

        kept = {part for part in self._parts if part.bound is not None}
        while enclosing := {
            part
            for part in self._parts
            if part not in kept and any(not kept.isdisjoint(members.values()) for members in inner(part))
        }:
            kept |= enclosing
        for part in self._parts:
            for members in inner(part):
                for cls in [cls for cls, member in members.items() if member not in kept]:
                    del members[cls]
            part.fields = {name: members for name, members in part.fields.items() if members}


def _union_members(hint: Any, outer: tuple[Any, ...] = ()) -> Iterator[Hint]:
    """Yield the members of a union except None, or else the hint itself. Each gets the metadata of the union too."""
    origin, arguments, metadata = split_hint(hint)
    if origin is Union:
        for member in arguments:
            yield from _union_members(member, (*metadata, *outer))
    elif origin is not type(None):
        yield Hint(origin, arguments, (*metadata, *outer))


def _declared_fields(record: Record) -> Iterator[tuple[str, Any, Callable[[], Any] | None]]:
    """Yield the name, the type and the default factory of each field, as pydantic reads them."""
    factories = record.default_factories()
    for name, hint in record.hints.items():
        factory = declared_factory(factories[name]) if name in factories else None
        if type(factory) is Constant and is_field_info(factory.value):  # as in `count: int = Field(ge=0)`
            hint = annotate(hint, [factory.value]) if find_constraints([factory.value]) else hint
            factory = factory.value.default_factory or Constant(factory.value.default)
        yield name, hint, factory


def _length_bound(bounds: dict[str, Any], where: str) -> Bound:
    """Pydantic would look at every item."""
    shortest, longest = bounds.get("min_length", 0), bounds.get("max_length", math.inf)
    return Bound(_error(where, [bounds]), lambda length: not shortest <= length <= longest)


def _error(where: str, options: list[dict[str, Any]]) -> str:
    texts = [", ".join(f"{name}={_shown_limit(limit)}" for name, limit in sorted(each.items())) for each in options]
    return (
        f"{where} would break its bounds ({' or '.join(texts)}), so the command is undone: check the value in the "
        "command, and raise CommandError"
    )


def _shown_limit(limit: Any) -> str:
    return str(getattr(limit, "pattern", limit))
