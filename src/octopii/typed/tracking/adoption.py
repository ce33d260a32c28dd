"""Turns plain values that have been checked into nodes of the state."""

import copy
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial, reduce
from itertools import chain, islice, repeat
from operator import add, and_, attrgetter
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from octopii.typed.encoding.layouts import Layout, ObjectLayout, TupleLayout, find_layout, is_computed
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.fields.values import UNCHECKED, DeclaredType, plain_class
from octopii.typed.tracking.compact import make_compact
from octopii.typed.tracking.dicts import TrackedCounter, TrackedDefaultDict, TrackedDict, TrackedOrderedDict
from octopii.typed.tracking.nodes import HASH_MASK, RECORDS, Node, Tracker, detach, encode, find_node, summarize
from octopii.typed.tracking.pending import slots
from octopii.typed.tracking.records import RecordNode, intercept_writes
from octopii.typed.tracking.sequences import TrackedDeque, TrackedList
from octopii.typed.tracking.sets import TrackedSet

CONTAINERS: Final[dict[type, Any]] = {
    cls._plain: cls
    for cls in (
        TrackedDict,
        TrackedDefaultDict,
        TrackedCounter,
        TrackedOrderedDict,
        TrackedList,
        TrackedDeque,
        TrackedSet,
    )
}
"""The tracked subclass of each built-in container."""


class Adoption:
    """Adopts values for one tracker. It does not recurse, so that a snapshot of any depth can be restored.

    The values may contain the nodes in `moved`, by `id`. These keep their contents.
    """

    __slots__ = ("_copies", "_created", "_moved", "_tracker")

    def __init__(self, tracker: Tracker, moved: Container[int] = ()) -> None:
        self._tracker, self._moved = tracker, moved
        self._created: list[Any] = []  # parents first
        # Within a record that is checked as a whole, a derived attribute may refer to any other part of it.
        self._copies: dict[tuple[int, int], tuple[Any, Any]] = {}

    def adopt(self, value: Any, declared_type: DeclaredType, parent: Node | None, key: Any) -> Any:
        """Return the tracked form of `value`, which nothing else may refer to."""
        if declared_type.get_values and parent is not None:
            _track_objects([(key, value)], declared_type, parent)
            return value
        value = self._wrap(value, declared_type, parent, key if parent is None or parent._has_keys else None)
        self._adopt_children()
        return value

    def adopt_parts(self, empty: Any, parts: Iterable[Any], declared_type: DeclaredType, parent: Node, key: Any) -> Any:
        """Return a tracked container like `empty`, with the items of these dicts or lists.

        Each part reuses the memory that the plain form of the one before has left. If `parts` raises an error, nothing
        stays tracked.
        """
        node = CONTAINERS[plain_class(empty)]._wrap(empty)
        node._attach(self._tracker, declared_type, parent, key)
        count = 0
        try:
            for part in parts:
                count += len(part)
                if declared_type.has_children:
                    self._fill_containers([node], [part])
                else:
                    node._fill(part)
        except BaseException:
            detach([node], self._tracker)
            raise
        # Keys of different parts may have become equal. Release 1.4 counts both terms only for flat records.
        if not declared_type.has_children or (len(node) < count and not declared_type.item.get_values):
            node._hash = node._compute_hash() & HASH_MASK
        return node

    def _fill_containers(self, nodes: list[Any], parts: list[Any]) -> None:
        """Add the mutable items of each decoded dict or list to its node. All nodes have one type."""
        has_keys = nodes[0]._has_keys
        lengths = list(map(len, parts))
        keys = list(chain.from_iterable(parts)) if has_keys else repeat(None)
        items = list(chain.from_iterable(map(dict.values, parts) if has_keys else parts))
        parents = chain.from_iterable(map(repeat, nodes, lengths))
        items, summaries = self._adopt_column(items, nodes[0]._type.item, parents, keys)
        terms = _terms(keys, summaries)
        rest: Iterator[Any] = zip(keys, items) if has_keys else iter(items)
        for node, length in zip(nodes, lengths):
            node._fill(dict(islice(rest, length)) if has_keys else islice(rest, length))
            node._hash = sum(islice(terms, length), node._hash) & HASH_MASK

    def _adopt_column(
        self, values: list[Any], declared_type: DeclaredType, parents: Iterable[Node], keys: Iterable[Any]
    ) -> tuple[list[Any], list[Any]]:
        """Return the tracked forms of decoded values, and what stands for each in the hash of its parent.

        This is most of the time of a restore. So it goes field by field, with few lines of Python for each object.
        """
        if not _is_uniform(values, declared_type):
            values = list(map(self._wrap, values, repeat(declared_type), parents, keys))
            self._adopt_children()
            return values, list(map(summarize, values))
        if declared_type.layout is None:
            is_flat = declared_type.is_flat
            nodes = list(map(CONTAINERS[declared_type.cls]._wrap, values if is_flat else repeat((), len(values))))
            for node, parent, key in zip(nodes, parents, keys):
                node._attach(self._tracker, declared_type, parent, key)
                if is_flat and node:
                    node._hash = node._compute_hash() & HASH_MASK
            if not is_flat:
                self._fill_containers(nodes, values)
            return nodes, [node._hash for node in nodes]

        terms = [_terms(repeat(name), map(attrgetter(name), values)) for name in declared_type.immutable_fields]
        hashes = list(map(and_, reduce(partial(map, add), terms or [repeat(0, len(values))]), repeat(HASH_MASK)))
        _give_nodes(zip(parents, keys, values, hashes), declared_type, self._tracker)
        for name, field in declared_type.mutable_fields.items():
            nodes = [RECORDS[id(value)] for value in values]
            items, summaries = self._adopt_column(list(map(attrgetter(name), values)), field, nodes, repeat(name))
            for node, item, term in zip(nodes, items, _terms(repeat(name), summaries)):
                declared_type.layout.put(node._value, name, item)
                node._hash = (node._hash + term) & HASH_MASK
            hashes = [node._hash for node in nodes]
        return values, hashes

    def overwrite(self, record: Any, value: Any) -> None:
        """Give a record of the state the contents of `value`, which nothing else may refer to."""
        record._layout.write(record._value, record._layout.read(value))
        record._type, old_hash = _fitting(value, record._type.regular), record._hash
        self._copies[id(record), id(value)] = value, record._value
        self._created.append(record)
        self._adopt_children()
        record._hash, difference = old_hash, record._hash - old_hash
        record._add_hash(difference)

    def _adopt_children(self) -> None:
        for node in self._created:  # it grows
            if node._type.has_children and not isinstance(node._value, tuple):
                self._adopt_items(node, node._slots(), node._replace)
        for node in reversed(self._created):
            if node._type is not UNCHECKED:
                node._hash = node._compute_hash() & HASH_MASK
        self._created.clear()

    def _adopt_items(self, node: Node, items: Iterable[tuple[Any, Any]], replace: Callable[[Any, Any], None]) -> None:
        item_type, has_keys = node._type.item, node._has_keys
        if item_type is not None and item_type.get_values and not item_type.is_rechecked:
            _track_objects(items, item_type, node)
            return
        for name, item in list(items):
            tracked = self._wrap(item, item_type or node._type_at(name), node, name if has_keys else None)
            if tracked is not item:
                replace(name, tracked)

    def _wrap(self, value: Any, declared_type: DeclaredType, parent: Node | None, key: Any) -> Any:
        if declared_type is UNCHECKED:
            return self._wrap_unchecked(value, parent, key)
        if declared_type.options is not None:
            if plain_class(value) not in declared_type.options:
                return value
            declared_type = declared_type.options[plain_class(value)]
        if declared_type.is_variadic and type(value) is tuple:
            declared_type = declared_type.with_length(len(value))
        if (node := find_node(value)) is not None:
            if id(node) in self._moved:
                node._type, node._parent, node._key = declared_type, parent, key
                return value
            value = copy.deepcopy(value)  # a default that several records share
        if type(value) is not declared_type.cls and plain_class(value) is not declared_type.cls:
            return self._wrap_unchecked(value, parent, key)  # a default that does not match its annotation
        if declared_type.is_compact and parent is not None:
            _track_objects([(key, value)], declared_type, parent)
            return value
        declared_type = _fitting(value, declared_type)
        return self._create(value, declared_type.layout, declared_type, parent, key)

    def _wrap_unchecked(self, value: Any, parent: Node | None, key: Any) -> Any:
        owner = parent
        while owner is not None and owner._type is UNCHECKED:
            owner = owner._parent
        if not is_mutable(value) or (owner is not None and value is owner._value):
            return value
        if (place := (id(owner), id(value))) not in self._copies:
            layout = find_layout(plain_class(value))
            own = value if layout is None else layout.create(value, layout.read(value))
            self._copies[place] = value, self._create(own, layout, UNCHECKED, parent, key)
        return self._copies[place][1]

    def _create(
        self, value: Any, layout: Layout | None, declared_type: DeclaredType, parent: Node | None, key: Any
    ) -> Any:
        if type(layout) is TupleLayout:
            return self._wrap_tuple(value, layout, declared_type, parent, key) if value else value
        node = CONTAINERS[plain_class(value)]._wrap(value) if layout is None else RecordNode(value, layout)
        node._attach(self._tracker, declared_type, parent, key)
        self._created.append(node)
        return node._value

    def _wrap_tuple(
        self, value: Any, layout: TupleLayout, declared_type: DeclaredType, parent: Node | None, key: Any
    ) -> Any:
        """The items come first, because they cannot be replaced later."""
        node: Any = RecordNode.__new__(RecordNode)
        node._attach(self._tracker, declared_type, parent, key)
        self._created.append(node)
        items = layout.read(value)
        for index in items if declared_type.fields is None else declared_type.mutable_fields:
            items[index] = self._wrap(items[index], node._type_at(index), node, index)
        node.__init__(layout.create(value, items), layout)
        return node._value


def _track_objects(slots: Iterable[tuple[Any, Any]], declared_type: DeclaredType, parent: Node) -> None:
    """Give nodes to objects that have `get_values`, in their places."""
    new, names, get_values = [], declared_type.immutable_fields, declared_type.get_values
    for key, value in slots:
        place = key if parent._has_keys else None
        if (node := find_node(value)) is not None:  # it has moved here
            node._type, node._parent, node._key = declared_type, parent, place
        else:
            terms = map(xxh3_64_intdigest, map(encode, zip(names, get_values(value))))  # `_terms`, without its call
            new.append((parent, place, value, sum(terms) & HASH_MASK))
    _give_nodes(new, declared_type, parent._tracker)


def _terms(keys: Iterable[Any], summaries: Iterable[Any]) -> Iterator[int]:
    return map(xxh3_64_intdigest, map(encode, zip(keys, summaries)))


def _is_uniform(values: list[Any], declared_type: DeclaredType) -> bool:
    """Whether the type tells all about decoded values. A default may have another class, or be shared."""
    cls = declared_type.cls
    if declared_type.get_values and declared_type.level == 1:
        return True
    if declared_type.is_recursive or declared_type.has_post_init or set(map(type, values)) != {cls}:
        return False
    if type(declared_type.layout) is not ObjectLayout:
        return declared_type.layout is None and cls in (list, dict)
    if declared_type.fields is None or cls.__getattribute__ is not object.__getattribute__:
        return False
    if any(map(is_computed, map(vars(cls).get, declared_type.fields))):  # a deprecated field of a model would warn
        return False
    return len(set(map(id, values))) == len(values) and not any(map(find_node, values))


def _give_nodes(objects: Iterable[tuple[Node, Any, Any, int]], declared_type: Any, tracker: Tracker) -> None:
    layout = declared_type.layout
    intercept_writes(layout)
    if declared_type.is_compact:
        make_compact(objects, declared_type, tracker)
        return
    for parent, key, value, own_hash in objects:
        node = RECORDS[id(value)] = object.__new__(RecordNode)
        node._value, node._layout, node._hash = value, layout, own_hash
        node._tracker, node._change = tracker, None
        node._type, node._parent, node._key = declared_type, parent, key
        if layout.has_dict:
            node._guard_attributes()


def _fitting(value: Any, declared_type: DeclaredType) -> DeclaredType:
    """Return the type by which a value is tracked."""
    if declared_type.has_post_init and not _is_regular(value, declared_type):
        return declared_type.whole
    return declared_type


def _is_regular(value: Any, declared_type: DeclaredType | None) -> bool:
    """Whether all mutable parts of a value are declared, and of their declared classes."""
    if declared_type is not None and declared_type.options is not None:
        declared_type = declared_type.options.get(plain_class(value))
    if declared_type is None or plain_class(value) is not declared_type.cls:
        return not is_mutable(value)
    if declared_type.is_flat or (declared_type.layout is not None and declared_type.fields is None):
        return True
    fields = declared_type.mutable_fields
    for name, item in slots(value):
        inner = declared_type.item or fields.get(0 if declared_type.is_variadic else name)
        if type(item) not in SCALARS and not _is_regular(item, inner):
            return False
    return True


def is_mutable(value: Any) -> bool:
    """Whether a value is a container or a record that can be changed, or contains one."""
    cls = plain_class(value)
    if cls in CONTAINERS:
        return True
    layout = find_layout(cls)
    return layout is not None and (not layout.is_frozen or any(map(is_mutable, layout.read(value).values())))
