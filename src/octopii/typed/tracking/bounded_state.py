"""The state of a transactional class with bounds of pydantic, which fails a command that breaks one.

A value may have broken its bound before the class had that bound, or before cluster version 10. Commands have to be
able to change such a value, and to move or rebuild its record. So the rule is about numbers: **a command must not leave
more values that break a bound than it has found.** The writes of the command tell by how much that number has grown:
each value that a write has added counts, and each one that it has removed counts against that.

The rule uses only values, and not the identity of immutable ones, so a restored member decides like a live one.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from octopii.machine_api.outbox import ACTIVE
from octopii.state_machine import Clock
from octopii.typed.encoding.layouts import ObjectLayout
from octopii.typed.encoding.sorted_sets import SCALARS
from octopii.typed.fields.bounds import Bound, Breach, Members, Part, StateBounds, find_breaches
from octopii.typed.fields.values import DeclaredType, plain_class
from octopii.typed.leniency import is_creating
from octopii.typed.tracking.compact import undo_final_write
from octopii.typed.tracking.dicts import DictNode
from octopii.typed.tracking.nodes import MISSING, Node, Step, Tracker, find_node
from octopii.typed.tracking.records import RecordNode
from octopii.typed.tracking.state import TrackedState
from octopii.typed.transactional import RUNS_RESTORE
from octopii.version import STORED_BOUNDS_VERSION


class BoundedState(TrackedState):
    """It is a class of its own, so that the commands of other classes pay nothing for it."""

    def __init__(
        self,
        state_machine: Any,
        types: dict[str, DeclaredType],
        watched: dict[str, Any],
        caches: list[str],
        bounds: StateBounds,
    ) -> None:
        super().__init__(state_machine, types, watched, caches)
        self._bounds = bounds

    def run(self, clock: Clock, function: Callable[[Any], Any], argument: Any) -> Any:
        """Run a function that may change the state. An inner command may break a bound that the outer one restores."""
        return super().run(clock, function if self.thread else partial(self._run_and_commit, function), argument)

    def _run_and_commit(self, function: Callable[[Any], Any], argument: Any) -> Any:
        result = function(argument)
        if self._may_have_new_breach() and self._checks_bounds():
            super().commit_after(self._check_bounds)
        return result

    def commit_after(self, commit_rows: Callable[[], None]) -> None:
        """Also check the bounds, once the new values have their declared types."""

        def check_and_commit_rows() -> None:
            if self._may_have_new_breach() and self._checks_bounds():
                self._check_bounds()
            commit_rows()

        super().commit_after(check_and_commit_rows)

    def _check_bounds(self) -> None:
        _Writes(self, self._bounds).check()

    def _may_have_new_breach(self) -> bool:
        """Return False if the command has written only where no bounds are, or has assigned plainly valid values.

        That spares most commands `_Writes`, and leaves them the quick commit. It is a shortcut without rules of its
        own: `_Writes` would accept all of these commands, so members may differ in whether they take it.
        """
        root, bounds = self.root, self._bounds
        for changed in self.changed:  # their new values have their declared types only in a `Commit`
            if changed is not root and _find_part(changed, root, bounds) is not None:
                return True
        for step in self.journal:
            node = step[1].record if step[0] is undo_final_write else getattr(step[0], "__self__", None)
            part = _find_part(node, root, bounds) if isinstance(node, Node) else None
            if part is not None and not _is_valid_assignment(node, part, step):
                return True
        return False

    def _checks_bounds(self) -> bool:
        """The initial state and the user's own `restore` are exempt, because stored logs and snapshots need them."""
        outbox = ACTIVE.outbox
        is_in_effect = outbox is not None and outbox.environment.cluster_version >= STORED_BOUNDS_VERSION
        return is_in_effect and self.is_transactional and not is_creating() and not RUNS_RESTORE.get()


class _Writes:
    """What the running command has added to the state and removed from it, as far as that has bounds.

    A removed value counts as it is now, and so do the writes to it. Together that gives the value as it was.
    """

    def __init__(self, tracker: Tracker, bounds: StateBounds) -> None:
        self._tracker, self._bounds = tracker, bounds
        self._added: list[tuple[Members, Any]] = []
        self._removed: list[tuple[Members, Any]] = []
        self._new_breaches: list[Breach] = []
        self._old_breaches: list[Breach] = []
        # These nodes need no search, because they are both added and removed.
        self._moved: dict[int, int] = defaultdict(int)

    def check(self) -> None:
        """Raise `TypeError` if more values break a bound than before. Call it between the two steps of a `Commit`."""
        for node, steps in _written_nodes(self._tracker):
            if (part := self._find_part(node)) is not None:
                self._collect(node, part, steps)
        self._new_breaches += find_breaches(self._added, skip=self._note_move)
        if not self._new_breaches:
            return
        self._old_breaches += find_breaches(self._removed, skip=self._take_move)

        # A default may break its bound. So further defaults are allowed, which only the first number counts. Such a
        # default may also change to another value that breaks the bound, which only the second number counts.
        growth, growth_without_defaults = Counter[Bound](), Counter[Bound]()
        for sign, breaches in ((1, self._new_breaches), (-1, self._old_breaches)):
            for bound, value in breaches:
                growth[bound] += sign
                if (bound, value) not in self._bounds.default_breaches:
                    growth_without_defaults[bound] += sign
        errors = [bound.error for bound in growth if growth[bound] > 0 and growth_without_defaults[bound] > 0]
        if errors:
            raise TypeError(min(errors))  # their order may differ between members

    def _collect(self, node: Any, part: Part, steps: list[Step]) -> None:
        removed, added = node._written(steps)
        if part.bound is not None:
            length = len(node)
            if part.bound.is_broken(length):
                self._new_breaches.append((part.bound, length))
            if part.bound.is_broken(old_length := length - len(added) + len(removed)):
                self._old_breaches.append((part.bound, old_length))
        if part.key:
            self._added += [(part.key, key) for key, _ in added]
            self._removed += [(part.key, key) for key, _ in removed]

        change = node._change
        if node._has_keys:
            converted = {} if change is None else dict(change.added)
            old_values, new_values = dict(removed), {key: converted.get(key, value) for key, value in added}
            # A value that the command has brought within its bounds is no excuse for another one. Otherwise a transfer
            # to an overdrawn account could overdraw the account that it comes from.
            for key, old in removed:
                if _is_valid_successor(part.at(key), old, new_values.get(key, MISSING)):
                    del old_values[key], new_values[key]
            removed, added = old_values.items(), new_values.items()
        self._added += [(part.at(key), value) for key, value in added]
        self._removed += [(part.at(key), value) for key, value in removed]

        if change is not None and change.replacement is not None:  # `__post_init__` may have derived other values
            self._added.append(({part.cls: part}, change.replacement))
            self._removed.append(({part.cls: part}, node._value))

    def _find_part(self, node: Any) -> Part | None:
        return _find_part(node, self._tracker.root, self._bounds)

    def _note_move(self, part: Part, value: Any) -> bool:
        """Return whether an added value comes from a place with the same bounds, and remember that."""
        node = find_node(value)
        if node is None or self._find_part(node) is not part:
            return False
        self._moved[id(value)] += 1
        return True

    def _take_move(self, part: Part, value: Any) -> bool:
        """Return whether a removed value has such a new place, which then is used up."""
        if not self._moved[id(value)] or self._find_part(find_node(value)) is not part:
            return False
        self._moved[id(value)] -= 1
        return True


def _find_part(node: Any, root: Node, bounds: StateBounds) -> Part | None:
    """Return the type of a node at the place that it had before the command; None if that has no bounds."""
    path = []
    while node._parent is not None:
        path.append(node)
        node = node._parent
    if node is not root:
        return None
    part: Part | None = bounds.root
    while path and part is not None:
        node = path.pop()
        part = part.at(node._key).get(plain_class(node._value))
    return part


def _is_valid_assignment(node: Any, part: Part, step: Step) -> bool:
    """Whether a step of the journal belongs to an assignment to a field or a key that plainly breaks no bound."""
    if step[0] is undo_final_write:
        _, _, name, _, new = step
    elif node is node._tracker.root:
        name = step[1]
        new = node._value.get(name, MISSING)
    elif isinstance(node, RecordNode):
        _, name, new, _ = step
    elif isinstance(node, DictNode) and step[0] == node._undo:
        return not part.key and part.bound is None and _is_valid_item(part.item, node._type.item, step[3])
    else:
        return False
    return _is_plainly_valid(part.at(name), new)


def _is_valid_item(members: Members, declared_type: DeclaredType, value: Any) -> bool:
    """Whether the new value of a key is missing, plainly valid, or a record with plainly valid fields."""
    if value is MISSING:
        return True
    # The commit copies such a record field by field, so no `__post_init__` can change the values that are checked here.
    is_record = type(declared_type.layout) is ObjectLayout and type(value) is declared_type.cls
    if not is_record or declared_type.is_rechecked or (part := members.get(type(value))) is None:
        return _is_plainly_valid(members, value)
    return all(_is_plainly_valid(each, getattr(value, name, MISSING)) for name, each in part.fields.items())


def _is_plainly_valid(members: Members, value: Any) -> bool:
    """Whether a value has no bounds, or is simple and meets them. One of another class may yet be converted."""
    if not members or value is None:
        return True
    part = members.get(type(value))
    return part is not None and part.cls in SCALARS and part.bound is not None and not part.bound.is_broken(value)


def _is_valid_successor(members: Members, old: Any, new: Any) -> bool:
    """Whether a simple value is replaced by one of its class that meets the bounds."""
    if type(new) is not type(old) or type(new) not in SCALARS:
        return False
    part = members.get(type(new))
    return part is None or part.bound is None or not part.bound.is_broken(new)


def _written_nodes(tracker: Tracker) -> list[tuple[Any, list[Step]]]:
    """Return each node that has been written to, with its steps of the journal, the latest first."""
    nodes: dict[int, tuple[Any, list[Step]]] = {id(node._value): (node, []) for node in tracker.changed}
    for step in reversed(tracker.journal):
        node = getattr(step[0], "__self__", None)
        if step[0] is undo_final_write:  # a compact node has the methods of a record only in this form
            _, compact, name, old, new = step
            node = compact.record._lasting()
            step = node._write_final, name, new, old
        if isinstance(node, Node):
            nodes.setdefault(id(node._value), (node, []))[1].append(step)
    return list(nodes.values())
