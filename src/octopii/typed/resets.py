"""Finds the fields that a command has reset because its caller does not know them.

Such a caller reads a record without the field, and sends it back. The cluster fills in the default, and the command
stores that record in the place of the one that had a value. A record has no identity, so only its place tells that it
stands for the earlier one: the same key of a dict, the same field, or the same neighbour in a sequence. A record that
is removed in one place and added in another may be a different one, as in a bounded deque, and does not count.

The answer decides the result of a command. So it depends only on the values and on the command's writes, and never on
whether two immutable values are one object, which differs between a restored replica and a live one. Nor does it use
the `==` of a record, which may skip fields or compare identities.
"""

import copy
import functools
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from types import GenericAlias
from typing import Any, Final

from msgspec import UNSET, Raw

from octopii.typed.commands import Lacking
from octopii.typed.encoding.layouts import ObjectLayout, find_layout
from octopii.typed.encoding.nan import comparable
from octopii.typed.encoding.records import Record
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.evolution.shapes import shape_with_records
from octopii.typed.fields.values import plain_class
from octopii.typed.local_errors import is_local_error
from octopii.typed.method import Method
from octopii.typed.tracking.adoption import is_mutable
from octopii.typed.tracking.compact import CompactNode
from octopii.typed.tracking.dicts import DictNode
from octopii.typed.tracking.nodes import MISSING, Step, Tracker, encode, find_node
from octopii.typed.tracking.records import RecordNode
from octopii.typed.tracking.sequences import SequenceNode

_STORED_BESIDE_FIELDS: Final = frozenset({"__pydantic_extra__", "__pydantic_private__"})
"""The attributes in which a model keeps further values."""


def find_resets(method: Method[..., Any], arguments: Raw, lacking: Lacking, tracker: Tracker) -> list[str]:
    """Return the lacking fields that the running command has reset, as "Record.field"."""
    writes = _Writes(tracker)
    # The command may have changed the arguments that it got, so they are decoded again.
    decode = functools.partial(method._arguments.codec.decode, arguments)
    fields = [_LackingField(record, name, decode) for record, name in _find_fields(method, lacking)]
    return sorted({field.label for field in fields if field.is_reset(writes)})


class _LackingField:
    """An optional field of a record within the arguments of one call."""

    def __init__(self, record: Record, name: str, decode_arguments: Callable[[], Any]) -> None:
        self.label: Final = f"{record.cls.__name__}.{name}"
        self._record, self._name = record, name
        self._decode_arguments = decode_arguments
        self._has_post_init = hasattr(record.cls, "__post_init__") or hasattr(record.cls, "__attrs_post_init__")
        self._is_typed_dict = issubclass(record.cls, dict)
        self._make_default = record.default_factories().get(name, lambda: UNSET)

    def is_reset(self, writes: "_Writes") -> bool:
        """Whether the command has put a record with the default in the place of one with another value."""
        return any(self._is_lost_in_slots(*each) for each in writes.slots) or any(
            self._is_lost_in_sequence(*each) for each in writes.sequences.values()
        )

    def _is_lost_in_slots(self, earlier: Mapping[Any, Any], present: Mapping[Any, Any]) -> bool:
        pairs = [(old, present.get(key, MISSING)) for key, old in earlier.items()]
        replaced = [(old, new) for old, new in pairs if _identity(old) != _identity(new)]
        movable = {_identity(old) for old, _ in replaced}
        return any(self._is_lost(old, new) for old, new in replaced if _identity(new) not in movable)

    def _is_lost_in_sequence(self, sequence: Any, steps: list[Step]) -> bool:
        """Follow the writes backwards. Only those count that have overwritten items."""
        if not any(self._count_uses(step[-1]) for step in steps if _overwrites(sequence, step)):
            return False  # the rest takes time in proportion to the length
        items = list(sequence)
        kept = _identities(items) & _identities(sequence._copy_before(steps))
        for step in steps:
            if step[0] == sequence._splice:
                _, start, stop, old = step
                new, items[start:stop] = items[start:stop], old
            else:
                _, indexes, old = step
                new = [items[index] for index in indexes]
                for index, item in zip(indexes, old):
                    items[index] = item
            if _overwrites(sequence, step):
                moved = _identities(old) & _identities(new)  # a later step may remove them, as after `sort`
                if any(self._is_lost(*pair) for pair in _between_kept(old, new, kept, moved)):
                    return True
        return False

    def _is_lost(self, old: Any, new: Any) -> bool:
        """Compare a value with the one that has taken its place."""
        if type(old) in SCALARS or find_node(new) is not None:  # a value that has a node has only moved
            return False
        if self._is_record(old) and self._is_record(new) and self._has_lost_field(old, new):
            return True
        pairs: Iterable[tuple[Any, Any]]
        if _is_sequence(old) and _is_sequence(new):
            pairs = _between_kept(old, new, _identities(old) & _identities(new))
        elif _has_keys(old) and _has_keys(new):
            earlier, present = _contents(old), _contents(new)
            pairs = [(value, present[key]) for key, value in earlier.items() if key in present]
        else:
            return self._is_lost_in_any_order(old, new)
        for earlier_part, present_part in pairs:  # noqa: SIM110  (a generator would cost a frame for each level)
            if self._is_lost(earlier_part, present_part):
                return True
        return False

    def _has_lost_field(self, old: Any, new: Any) -> bool:
        value = self._read(new)
        if value == self._read(old) or not self._uses_field(old):
            return False
        # The command may have changed the other fields from which `__post_init__` has filled in this one.
        return not self._uses_field(new) or value in self._received_values

    @functools.cached_property
    def _received_values(self) -> set[Hashable]:
        """What the records in the arguments have in the field."""
        return set(map(self._read, self._records_in(self._decode_arguments())))

    def _is_lost_in_any_order(self, old: Any, new: Any) -> bool:
        """Whether fewer records use the field, and one with the default has appeared. Removing one is no reset."""
        if self._count_uses(new) >= self._count_uses(old):
            return False
        return bool(self._records_with_default(new) - self._records_with_default(old))

    def _count_uses(self, value: Any) -> int:
        return sum(map(self._uses_field, self._records_in(value)))

    def _records_with_default(self, value: Any) -> Counter[Hashable]:
        """Count them by their simplest values. A record itself may not be hashable."""
        return Counter(
            frozenset(item for item in _contents(each).items() if isinstance(item[1], str | int | bytes))
            for each in self._records_in(value)
            if not self._uses_field(each)
        )

    def _records_in(self, value: Any) -> Iterator[Any]:
        if self._is_record(value):
            yield value
        for item in _contents(value).values():
            if type(item) not in SCALARS:
                yield from self._records_in(item)

    def _is_record(self, value: Any) -> bool:
        if self._is_typed_dict:  # its instances are plain dicts
            return isinstance(value, dict) and value.keys() <= self._record.hints.keys()
        return isinstance(value, self._record.cls)

    def _uses_field(self, record: Any) -> bool:
        """Whether the record would come back from the caller with another value in the field."""
        if not self._has_post_init:
            return self._read(record) != _by_value(self._make_default())
        # `__post_init__` may replace the default, also with a value that it derives from the other fields.
        others = {name: value for name, value in self._record.read_stand_in(record).items() if name != self._name}
        try:
            returned = self._record.build(copy.deepcopy(others))
        except Exception as error:
            if is_local_error(error):
                raise
            return True  # the record is valid only with its value
        return self._read(record) != self._read(returned)

    def _read(self, record: Any) -> Hashable:
        return _by_value(record.get(self._name, UNSET) if self._is_typed_dict else getattr(record, self._name, UNSET))


@functools.lru_cache
def _find_fields(method: Method[..., Any], names: Lacking) -> list[tuple[Record, str]]:
    """Return the fields within a method's parameters, given the name of each record and of its field."""
    records = shape_with_records(GenericAlias(tuple, tuple(method.parameters.values())))[1].values()
    return [(record, field) for record in records for field in record.hints if (record.cls.__name__, field) in names]


class _Writes:
    """What the running command has overwritten. Only the journal knows that of immutable values too."""

    def __init__(self, tracker: Tracker) -> None:
        self.sequences: Final[dict[int, tuple[Any, list[Step]]]] = {}
        """By their `id`, lists and deques with their steps of the journal, the latest first."""
        earlier: dict[int, tuple[Any, dict[Any, Any]]] = {}

        def note(holder: Any, key: Any, old: Any) -> None:
            earlier.setdefault(id(holder), (holder, {}))[1][key] = old

        for changed in tracker.changed:
            if isinstance(changed, RecordNode):
                for name, old in (changed._change.before or {}).items():
                    note(changed._value, name, old)
        for step in reversed(tracker.journal):  # so the earliest value of a slot is noted last
            function, *arguments = step
            node = getattr(function, "__self__", None)
            if isinstance(node, SequenceNode):
                self.sequences.setdefault(id(node), (node, []))[1].append(step)
            elif isinstance(node, DictNode) and function == node._undo:
                note(node, arguments[0], arguments[1])
            elif node is tracker.root:
                note(node._value, arguments[0], arguments[1])
            elif isinstance(node, RecordNode):
                note(node._value, arguments[0], arguments[2])
            elif node is None and isinstance(arguments[0], CompactNode):
                note(arguments[0].record._value, arguments[1], arguments[2])
        self.slots: Final = [(values, _contents(holder)) for holder, values in earlier.values()]
        """For each dict, each record and the state's fields: the earlier values that were written, and all of now."""


class _Group:
    """Neighbours in a sequence of which it is not known which has taken the place of which."""

    def __init__(self, items: list[Any]) -> None:
        self.items = items


def _overwrites(sequence: Any, step: Step) -> bool:
    """Whether a write has put items in the place of others, and has not only inserted, removed or shifted some."""
    if step[0] == sequence._splice:
        _, start, stop, old = step
        return start < stop and bool(old)
    return len(step[1]) == 1  # `heapq` shifts several items at once, and must not pay for the length of its list


def _between_kept(old: Iterable[Any], new: Iterable[Any], *kept: set[Hashable]) -> list[tuple[Any, Any]]:
    """Pair the items that have gone with the new ones that follow the same kept item."""
    gone, added = _by_predecessor(old, kept), _by_predecessor(new, kept)
    pairs = [(items, added[key]) for key, items in gone.items() if key in added]
    return [(a[0], b[0]) if len(a) == len(b) == 1 else (_Group(a), _Group(b)) for a, b in pairs]


def _by_predecessor(items: Iterable[Any], kept: tuple[set[Hashable], ...]) -> dict[Hashable, list[Any]]:
    groups: dict[Hashable, list[Any]] = {}
    predecessor: Hashable = None
    for item in items:
        identity = _identity(item)
        if any(identity in each for each in kept):
            predecessor = identity
        else:
            groups.setdefault(predecessor, []).append(item)
    return groups


def _identities(values: Iterable[Any]) -> set[Hashable]:
    return set(map(_identity, values))


def _identity(value: Any) -> Hashable:
    """Return what stays the same when a value moves. An immutable value may be copied on its way."""
    if find_node(value) is not None or is_mutable(value):
        return id(value)
    return (_by_value(value),)


def _by_value(value: object) -> Hashable:
    """Return a key that is equal for a value and its copy, also for NaN, and that covers every field of a record."""
    if type(value) in SCALARS:
        return comparable(value)
    if isinstance(value, list | deque | tuple):
        return tuple(map(_by_value, value))
    if isinstance(value, dict):
        return frozenset(map(_by_value, value.items()))
    if isinstance(value, set | frozenset):
        return frozenset(map(_by_value, value))
    if isinstance(layout := find_layout(plain_class(value)), ObjectLayout):
        names = *layout.names, *_STORED_BESIDE_FIELDS.intersection(layout.bookkeeping)
        return layout.cls, *(_by_value(getattr(value, name, UNSET)) for name in names)
    if isinstance(value, bytearray):
        return bytes(value)
    try:
        hash(value)
    except TypeError:  # such as a secret that holds a list
        return encode(value)
    return value


def _is_sequence(value: Any) -> bool:
    return isinstance(value, list | deque) or type(value) is tuple


def _has_keys(value: Any) -> bool:
    """Whether it is a dict or a record."""
    return isinstance(value, dict) or find_layout(plain_class(value)) is not None


def _contents(value: Any) -> Mapping[Any, Any]:
    """Return what a value contains, by key, position or name."""
    if isinstance(value, dict):
        return value
    if isinstance(value, _Group):
        return dict(enumerate(value.items))
    if isinstance(value, list | deque | set | frozenset):
        return dict(enumerate(value))
    if (layout := find_layout(plain_class(value))) is None:
        return {}
    return {name: item for name, item in layout.read(value).items() if not layout.is_undeclared(name)}
