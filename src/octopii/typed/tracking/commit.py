"""The end of a command: `Commit.check` may raise an error and changes nothing, and `Commit.apply` cannot fail."""

from collections.abc import Callable
from typing import Any

from octopii.typed.encoding.changes import is_replaced
from octopii.typed.encoding.layouts import find_layout
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.fields.values import DeclaredType, plain_class
from octopii.typed.leniency import is_lenient
from octopii.typed.tracking import pending
from octopii.typed.tracking.adoption import Adoption, is_mutable
from octopii.typed.tracking.conversion import Converter, check_length
from octopii.typed.tracking.derived import DerivedFields
from octopii.typed.tracking.nodes import Node, Tracker, children, detach, find_node
from octopii.typed.tracking.sets import PendingSet


class Commit(Converter):
    """Walks the changed part of the tree. `substitutes` replace pending values, by `id`."""

    __slots__ = (
        "_checked",
        "_complain",
        "_derived",
        "_has_shared",
        "_incomplete",
        "_moved",
        "_removed",
        "_seen",
        "_substitutes",
        "_tracker",
    )

    def __init__(self, tracker: Tracker, complain: Callable[[str], None], substitutes: dict[int, Any]) -> None:
        self._tracker, self._complain, self._substitutes = tracker, complain, substitutes
        self._removed: dict[int, Node] = {}  # nodes that have left their place
        self._moved: set[int] = set()  # nodes that have found a new one
        self._incomplete: set[int] = set()  # nodes that have lost a descendant to a new place
        self._seen: set[int] = set()  # values that have been stored
        self._has_shared = False
        self._derived: DerivedFields | None = None
        self._checked: list[Any] = []  # changed nodes that stay in the state

    def complain(self, text: str) -> None:
        """Report something that would not behave as in plain Python."""
        self._complain(text)

    def check(self) -> None:
        """Check and copy all new values. Raises `TypeError` for an invalid one."""
        for node in self._tracker.changed:
            change = node._change
            if change.before is not None:
                change.removed, change.added = node._difference(change.before)
                for _, value in change.removed:
                    if (child := find_node(value)) is not None:
                        self._removed[id(child)] = child
        self._check(self._tracker.root, 0)

    def _check(self, node: Any, depth: int) -> None:
        change, declared_type = node._change, node._type
        if declared_type.layout is not None and self._needs_whole_check(node):
            self._removed.update((id(child), child) for child in children(node))
            change.replacement = self.convert_whole(node._value, declared_type)
            self._checked.append(node)
            return
        if declared_type.lengths is not None:
            check_length(node._value, declared_type)
        if change.before is not None:
            self._checked.append(node)
            for at, (key, value) in enumerate(change.added):
                if self._substitutes:
                    value = self._substitutes.get(id(value), value)
                change.added[at] = key, self.convert(value, node._type_at(key), depth)
        for child in change.children:
            if id(child) not in self._removed:
                self._check(child, depth + 1)

    def _needs_whole_check(self, record: Any) -> bool:
        """Whether checking the new values of a record is not enough."""
        declared_type, layout = record._type, record._layout
        if record._change.has_unchecked_items:
            return True
        if record._change.before is None and not declared_type.is_rechecked:
            return False
        values = layout.read(record._value)
        if values.keys() != declared_type.attributes:
            return True
        if not declared_type.has_post_init:
            return False
        if any(is_mutable(value) for _, value in record._change.added):
            return True
        # Usually `__post_init__` only validates. Then it can run on a shallow copy, while the state is read-only.
        twin, tracker = layout.create(record._value, values), self._tracker
        was_writable, tracker.is_writable = tracker.is_writable, False
        try:
            twin.__post_init__()
            after = layout.read(twin)
            return after != values or any(
                after[name] is not old and not is_lenient() and is_replaced(old, after[name])
                for name, old in values.items()
            )
        except Exception:  # noqa: BLE001  (the whole check reports it)
            return True
        finally:
            tracker.is_writable = was_writable

    def _may_recompute(self, record: Any, name: str, new: Any) -> bool:
        self._derived = self._derived or DerivedFields(self._tracker)
        return self._derived.may_recompute(record, name, new)

    def _keeps(self, value: Any, declared_type: DeclaredType, depth: int) -> bool:
        node = self._take(value, declared_type)
        if node is None or id(node) in self._incomplete or node._type.hint != declared_type.hint:
            return False
        if declared_type.is_recursive:  # only a copy finds out how deep it is
            return False
        if declared_type.is_rechecked != node._type.is_rechecked:  # its parts would keep their types
            return False
        if node._change is not None and node._change.has_unchecked_items:
            return False
        if node._type.has_post_init and node._type is not node._type.regular:
            return False
        self._moved.add(id(node))
        if node._change is not None:
            self._check(node, depth + 1)
        return True

    def _inspect(self, value: Any, declared_type: DeclaredType) -> None:
        layout = find_layout(plain_class(value))
        for name, item in pending.slots(value):
            if type(item) not in SCALARS and is_mutable(item) and not (layout and layout.is_undeclared(name)):
                is_field = layout is not None and isinstance(name, str)
                self._take(item, declared_type, f"{type(value).__name__}.{name}" if is_field else "")
                self._inspect(item, declared_type)

    def _take(self, value: Any, declared_type: DeclaredType, label: str = "") -> Any:
        """Note that a mutable value is stored. Returns its node if it has one that is free to move."""
        key = id(value.target if type(value) is PendingSet else value)
        if key in self._seen:
            return self._shared(value, declared_type, label or declared_type.label)
        self._seen.add(key)
        node = top = find_node(value)
        if node is None or node._tracker is not self._tracker:
            return None
        above = []
        while id(top) not in self._removed:
            top = top._parent
            if top is None or id(top) in self._moved:
                return self._shared(value, declared_type, label or declared_type.label)
            above.append(id(top))
        self._incomplete.update(above)
        return node

    def _shared(self, value: Any, declared_type: DeclaredType, label: str) -> None:
        layout = find_layout(plain_class(value))
        if not self._has_shared and (layout is None or not layout.is_frozen):
            self._has_shared = True  # what it contains is shared too, but needs no further warning
            what = plain_class(value).__name__ + (f" ({label})" if label else "")
            self.complain(
                f"{declared_type.where}: one {what} is stored in two places, but a snapshot "
                "would make two of it: store it once and refer to it by a key, or store a copy.deepcopy() of it"
            )

    def apply(self) -> None:
        """Put the checked values in their places, update the hashes, and let go of what was removed."""
        self._take_out_removed()
        adoption = Adoption(self._tracker, self._moved)
        for node in self._checked:
            change, is_record = node._change, node._type.layout is not None
            if change.replacement is not None:
                self._tracker.preserve(node)
                adoption.overwrite(node, change.replacement)
                continue
            for key, value in change.added:
                declared_type = node._type_at(key)
                if declared_type.is_mutable:
                    value = adoption.adopt(value, declared_type, node, key)
                node._replace(key, value)
                if not is_record:
                    node._count(key, value, 1)
            if is_record:
                node._add_hash(node._compute_hash() - node._hash)
        if self._removed:
            detach([node for key, node in self._removed.items() if key not in self._moved], self._tracker)

    def _take_out_removed(self) -> None:
        """Subtract the removed values from the hashes of containers. From then on, their changes reach no parent."""
        for node in self._checked:
            if node._type.layout is None:
                for key, value in node._change.removed:
                    node._count(key, value, -1)
                    if (child := find_node(value)) is not None:
                        child._parent = None
        for child in self._removed.values():
            child._parent = None
