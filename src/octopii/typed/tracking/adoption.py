"""Turns plain values that have been checked into nodes of the state."""

import copy
from collections.abc import Container
from typing import Any, Final

from octopii.typed.layouts import TupleLayout, find_layout
from octopii.typed.tracking.dicts import TrackedCounter, TrackedDefaultDict, TrackedDict, TrackedOrderedDict
from octopii.typed.tracking.nodes import HASH_MASK, Node, Tracker, find_node
from octopii.typed.tracking.records import Record
from octopii.typed.tracking.sequences import TrackedDeque, TrackedList
from octopii.typed.tracking.sets import TrackedSet
from octopii.typed.values import UNCHECKED, DeclaredType, plain_class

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

    __slots__ = ("_created", "_moved", "_tracker")

    def __init__(self, tracker: Tracker, moved: Container[int] = ()) -> None:
        self._tracker, self._moved = tracker, moved

    def adopt(self, value: Any, declared_type: DeclaredType, parent: Node | None, key: Any) -> Any:
        """Return the tracked form of `value`, which nothing else may refer to."""
        self._created: list[Any] = []  # parents first
        value = self._wrap(value, declared_type, parent, key if parent is None or parent._has_keys else None)
        for node in self._created:  # it grows
            if node._type.has_children and not isinstance(node._value, tuple):
                item_type, has_keys = node._type.item, node._has_keys
                for name, item in list(node._slots()):
                    tracked = self._wrap(item, item_type or node._type_at(name), node, name if has_keys else None)
                    if tracked is not item:
                        node._replace(name, tracked)
        for node in reversed(self._created):
            if node._type is not UNCHECKED:
                node._hash = node._compute_hash() & HASH_MASK
        return value

    def _wrap(self, value: Any, declared_type: DeclaredType, parent: Node | None, key: Any) -> Any:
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
        layout, cls = declared_type.layout, type(value)
        if cls is not declared_type.cls and (cls := plain_class(value)) is not declared_type.cls:
            # UNCHECKED, or a default that does not match its annotation
            if not is_mutable(value):
                return value
            declared_type, layout = UNCHECKED, find_layout(plain_class(value))
            if layout is not None:
                value = layout.create(value, layout.read(value))
        if type(layout) is TupleLayout:
            return self._wrap_tuple(value, layout, declared_type, parent, key) if value else value
        node = CONTAINERS[cls]._wrap(value) if layout is None else Record(value, layout)
        node._attach(self._tracker, declared_type, parent, key)
        self._created.append(node)
        return node._value

    def _wrap_tuple(
        self, value: Any, layout: TupleLayout, declared_type: DeclaredType, parent: Node | None, key: Any
    ) -> Any:
        """The items come first, because they cannot be replaced later."""
        node: Any = Record.__new__(Record)
        node._attach(self._tracker, declared_type, parent, key)
        self._created.append(node)
        items = layout.read(value)
        for index in items if declared_type.fields is None else declared_type.mutable_fields:
            items[index] = self._wrap(items[index], node._type_at(index), node, index)
        node.__init__(layout.create(value, items), layout)
        return node._value


def is_mutable(value: Any) -> bool:
    """Whether a value is a container or a record that can be changed, or contains one."""
    cls = plain_class(value)
    if cls in CONTAINERS:
        return True
    layout = find_layout(cls)
    return layout is not None and (not layout.is_frozen or any(map(is_mutable, layout.read(value).values())))
