"""The nodes of the state's tree, and the journal of the running command."""

import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from threading import get_ident
from typing import Any, ClassVar, Final

import msgspec
from xxhash import xxh3_64_intdigest

from octopii.typed.encoding.pydantic_models import is_model
from octopii.typed.fields.values import PLAIN_CLASSES, UNCHECKED, DeclaredType

MISSING: Final[Any] = object()
HASH_MASK = (1 << 64) - 1

HASH_STEP_ITEMS = 4096
"""Items of a container that one call into C hashes, in about a millisecond."""

Slots = list[tuple[Any, Any]]
"""Values with their keys, indexes or names."""


def _hashed_as(value: Any) -> Any:
    """Return what to hash for an immutable value that MessagePack does not know, such as a secret or a URL."""
    if is_model(type(value)):
        return [getattr(value, name) for name in type(value).model_fields]
    return value.get_secret_value() if hasattr(value, "get_secret_value") else str(value)


encode: Final = msgspec.msgpack.Encoder(enc_hook=_hashed_as).encode


class StateIsReadOnly(RuntimeError):
    """A query, or code outside of a command, tried to change the state of a running node."""


class Tracker:
    """What the nodes of one state share. It must not refer to the state machine, which `RECORDS` would keep alive."""

    def __init__(self) -> None:
        self.root: Any = None
        self.is_writable = True
        """Whether the state may be changed. In a cluster only commands may, otherwise everything except queries."""
        self.is_running = False
        """Whether a command is running."""
        self.is_transactional = False
        self.depth = 0
        """How many nested commands are running that can be undone by themselves."""
        self.cleanup: list[tuple[Any, ...]] = []
        """Functions with their arguments, to call when the command or query ends."""
        self.thread = 0
        """The thread of the running command or query, or 0."""
        self.journal: Any = []
        """For each write, a function that undoes it, and its arguments."""
        self.changed: list[Node] = []
        """The nodes that have a `Change`."""
        self.dict_writes: list[tuple[Any, Any, Any, Any]] = []
        """While `changed` is empty, a write to a dict gets no `Change`, but an entry here: dict, key, old and new."""
        self.displaced: dict[int, tuple[Any, set[Any]]] = {}
        """During an undo: dicts, with the keys that are not in their old places yet."""
        self.writes: dict[str, int] = {}
        """By field, how its hash has changed."""
        self.snapshots: list[weakref.ref[Any]] = []
        """The `FrozenTree` of each snapshot that is being written."""
        self.compact_records = 0
        """How many records have a compact node, and so are not in `RECORDS`."""

    def store(self, value: Any, declared_type: DeclaredType) -> Any:
        """Return what to store for a value of a mutable type."""
        return value

    def read_only_error(self) -> Exception:
        """Return the error for a write that is not allowed now."""
        if self.is_writable:
            return StateIsReadOnly("only a command can change the state, and only on its own thread")
        return StateIsReadOnly(
            "only a command can change the state, so that all nodes change alike: use `await node.call(...)`; "
            "in a query, work on a copy, such as sorted(items) or copy.deepcopy(item)"
        )

    def preserve(self, node: "Node") -> None:
        """Save the contents of a node for the snapshots that are being written."""
        for reference in self.snapshots:
            if (snapshot := reference()) is not None:
                snapshot.preserve(node._lasting())
            else:
                self.snapshots = [each for each in self.snapshots if each() is not None]

    def mark_dict_writes(self) -> None:
        """Give the `dict_writes` the changes that they would have got at once."""
        writes, self.dict_writes = self.dict_writes, []
        for node, key, old, _ in writes:
            change = node._mark()
            change.before = change.before or {}
            change.before.setdefault(key, old)

    def undo(self, length: int = 0) -> None:
        """Undo all writes but the first `length`."""
        kept, self.journal = self.journal, deque(maxlen=0)
        try:
            while len(kept) > length:
                function, *arguments = kept.pop()
                function(*arguments)
            while self.displaced:
                mapping, keys = self.displaced.popitem()[1]
                mapping._restore_order(keys)
        finally:
            self.journal = kept


DETACHED: Final = Tracker()
"""The tracker of values that have left the state. It records nothing."""
DETACHED.journal = deque(maxlen=0)


Step = tuple[Any, ...]
"""A function and its arguments. In the journal, it undoes a write."""


class Change(msgspec.Struct):
    """What the running command has done to a node, or to nodes below it."""

    children: list["Node"] = []
    """The children that have a change too."""
    before: Any = None
    """What the node needs for `_difference`; None if only children have changed."""
    has_unchecked_items: bool = False
    """See `Node._defer_checks`."""
    added: Any = ()
    """During the commit: the new values."""
    removed: Any = ()
    """During the commit: the removed values."""
    replacement: Any = None
    """During the commit: the copy of a record that was checked as a whole."""


NODE_SLOTS = ("_change", "_hash", "_key", "_parent", "_tracker", "_type")


class Node:
    """One mutable value of the state. `_key` is its key or name in `_parent`; None in a sequence.

    Its hash is the sum of a term for each of its values. `_parent` and `_key` change only in a commit.
    """

    __slots__ = ()
    _change: Any
    _hash: int
    _key: Any
    _parent: Any
    _tracker: Tracker
    _type: DeclaredType
    _value: Any
    _has_keys = True
    _is_compact = False

    def _attach(self: Any, tracker: Tracker, declared_type: DeclaredType, parent: "Node | None", key: Any) -> None:
        self._tracker, self._type = tracker, declared_type
        self._parent, self._key = parent, key
        self._change, self._hash = None, 0

    def _detach(self) -> None:
        self._attach(DETACHED, UNCHECKED, None, None)

    def _lasting(self) -> "Node":
        """Return a node of the same value that a snapshot may keep, even after the value has left the state."""
        return self

    def _touch(self, is_final: bool = False) -> Any:
        """Prepare for a write, or raise an error. Unless the write `is_final`, returns the node's `Change`."""
        tracker = self._tracker
        if not tracker.is_writable or (tracker.thread and tracker.thread != get_ident()):
            raise tracker.read_only_error()
        if tracker.snapshots:
            tracker.preserve(self)
        if self._change is not None or (is_final and not self._type.is_rechecked):
            return self._change
        if tracker.root is None:
            return Change()
        if tracker.dict_writes:
            tracker.mark_dict_writes()
        return self._mark()

    def _mark(self) -> Any:
        """Give a `Change` to this node and to all above it, and return its own."""
        node: Any = self
        children: list[Node] = []
        while node is not None and node._change is None:
            node._change = Change(children)
            self._tracker.changed.append(node)
            node, children = node._parent, [node]
        if node is not None:
            node._change.children += children
        return self._change

    def _stored(self, value: Any) -> Any:
        """Return what to store for a new item of a container. Raises `TypeError` if it does not match."""
        item = self._type.item
        if item.is_mutable:
            return self._tracker.store(value, item)
        try:
            return item.convert(value)
        except TypeError:
            if self._tracker.is_transactional or not self._defer_checks():
                raise
            return value

    def _defer_checks(self: Any) -> bool:
        """Accept any item until the commit, which then checks the enclosing record as a whole. False without one."""
        record = self._parent
        while record is not None and (record._type.layout is None or isinstance(record._value, tuple)):
            record = record._parent
        if record is None or not self._tracker.is_running:
            return False
        self._touch()
        node = self
        while node is not record._parent:
            node._change.has_unchecked_items, node = True, node._parent
        self._tracker.journal.append((setattr, self, "_type", self._type))
        self._type = UNCHECKED
        return True

    def _add_hash(self: Any, difference: int) -> None:
        """Change the hash of this node, and so those of all nodes above."""
        tracker, old, parent, key = self._tracker, self._hash, self._parent, self._key
        self._hash = new = (old + difference) & HASH_MASK
        # The first step is apart from the loop, because CPython is much faster where a line always sees one class.
        while parent is not tracker.root:
            if parent is None:  # the commit has taken it out
                return
            difference = xxh3_64_intdigest(encode((key, new))) - xxh3_64_intdigest(encode((key, old)))
            old, key = parent._hash, parent._key
            parent._hash = new = (old + difference) & HASH_MASK
            parent = parent._parent
        if parent is not None:
            key, writes = parent.types[key].digest_key, tracker.writes
            writes[key] = writes.get(key, 0) + difference

    def _copy(self) -> Any:
        """Return a shallow copy of the contents."""
        raise NotImplementedError

    def _copy_before(self, steps: list[Step]) -> Any:
        """Return what `_copy` gave before the node's own steps of the journal, which come in reverse order."""
        raise NotImplementedError

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        """Return a plain value from a result of `_copy`, with `function` applied to each item."""
        raise NotImplementedError

    def _slots(self) -> Iterable[tuple[Any, Any]]:
        """Return all values that may be mutable."""
        raise NotImplementedError

    def _difference(self, before: Any) -> tuple[Slots, Slots]:
        """Return the values that the command has removed, and those that it has added."""
        raise NotImplementedError

    def _written(self, steps: list[Step]) -> tuple[Slots, Slots]:
        """Do the same during a commit, also for immutable values. It takes the steps that `_copy_before` takes."""
        raise NotImplementedError

    def _type_at(self, key: Any) -> DeclaredType:
        item: DeclaredType = self._type.item
        return item

    def _replace(self, key: Any, value: Any) -> None:
        """Replace a value with its tracked copy."""
        raise NotImplementedError

    def _count(self, key: Any, value: Any, sign: int) -> None:
        """Add the term of a value to the hash, or subtract it."""
        self._add_hash(sign * xxh3_64_intdigest(encode((key if self._has_keys else None, summarize(value)))))

    def _compute_hash(self: Any) -> int:
        keys, values = (self, self.values()) if self._has_keys else (repeat(None), self)
        return sum_hashes(zip(keys, map(summarize, values)))


_CONTAINER_CLASSES: set[type] = set()


class Container(Node):
    """A node that is a subclass of the built-in container `_plain`. Its copies are plain containers."""

    __slots__ = ()
    _plain: ClassVar[Any]

    def __init_subclass__(cls) -> None:
        if "_plain" in vars(cls):
            _CONTAINER_CLASSES.add(cls)
            PLAIN_CLASSES[cls] = cls._plain
            cls.__name__ = cls._plain.__name__  # for `repr`, and the texts of built-in errors

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Return a plain container: `dataclasses.asdict` and others copy with `type(value)(items)`."""
        return cls._plain(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._copy().__reduce__()

    @property
    def _value(self) -> Any:
        return self

    def _fill(self: Any, items: Any) -> None:
        """Add items without a check, a journal or a hash, while the container is being adopted."""
        (self._plain.update if self._plain is set else self._plain.extend)(self, items)


RECORDS: Final[dict[int, Any]] = {}
"""The nodes of all records that are in a state, by the `id` of the record. Compact nodes are not listed."""


def find_node(value: Any) -> Any:
    """Return the node of a value, or None."""
    cls = type(value)
    if cls in _CONTAINER_CLASSES:
        return value
    node = RECORDS.get(id(value))
    if node is None and cls.__dictoffset__:
        attributes = getattr(value, "__dict__", None)
        if isinstance(attributes, Node) and attributes._value is value:
            return attributes  # a compact node
    return node


def summarize(value: Any) -> Any:
    """Return what stands for a value in the hash of its parent: its own hash, or itself if it is immutable."""
    node = find_node(value)
    return value if node is None else node._hash


def sum_hashes(values: Iterable[Any]) -> int:
    """Return a hash of immutable values that does not depend on their order."""
    return sum(map(xxh3_64_intdigest, map(encode, values)))


def sum_hashes_in_steps(values: Iterable[Any], count: int) -> int:
    """Do the same for `count` values that may be many. Other threads can run between the steps."""
    if count <= HASH_STEP_ITEMS:
        return sum_hashes(values)
    rest = iter(values)
    return sum(sum_hashes(islice(rest, HASH_STEP_ITEMS)) for _ in range(0, count, HASH_STEP_ITEMS))


def detach(nodes: list[Node], tracker: Tracker) -> None:
    """Turn values that have left the state, and all that they contain, into untracked ones."""
    while nodes:
        node = nodes.pop()
        if node._is_compact:
            if node._value is None:  # it was listed twice
                continue
            tracker.compact_records -= 1
        if tracker.snapshots:
            tracker.preserve(node)
        if node._type.has_children:
            nodes += children(node)
        node._detach()


def children(node: Node) -> Iterator[Node]:
    """Yield the nodes whose parent is `node`, unless the running command has removed them."""
    for _, value in node._slots():
        if (child := find_node(value)) is not None and child._parent is node:
            yield child


def stored_key(container: Any, key: Any) -> Any:
    """Return the key of a dict or set that equals `key`. It may look different: 1.0 equals 1."""
    if type(key) is container._type.exact_key:
        return key
    probe = _Probe(key)
    try:
        if probe in container:
            return probe.key
    except (AttributeError, TypeError):
        pass  # the `__eq__` of a user expects its own class
    return next(each for each in container._plain.__iter__(container) if each is key or each == key)


class _Probe:
    """Remembers the key that a lookup finds."""

    __slots__ = ("key",)

    def __init__(self, key: Any) -> None:
        self.key = key

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        if other == self.key:
            self.key = other
        return self.key is other
