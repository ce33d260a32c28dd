"""The records of the state: dataclasses, structs, models, TypedDicts, bytearrays, and tuples with mutable items.

A record keeps its class, so `type`, `==` and `match` work as always. Instead, the class gets a `__setattr__` that looks
for the object's node. Objects outside of a state have none, and behave as before.
"""

import functools
import weakref
from collections.abc import Callable, Iterable
from threading import get_ident
from typing import Any

from xxhash import xxh3_64_intdigest

from octopii.interpreter import has_builtin_setattr, replace_attribute_methods
from octopii.typed.encoding.layouts import Layout, ObjectLayout, Values, find_layout, is_cached_property
from octopii.typed.fields.values import PLAIN_CLASSES, UNCHECKED, DeclaredType
from octopii.typed.tracking import nodes
from octopii.typed.tracking.dicts import DictNode
from octopii.typed.tracking.nodes import (
    DETACHED,
    MISSING,
    NODE_SLOTS,
    RECORDS,
    Node,
    Slots,
    Step,
    encode,
    sum_hashes,
    summarize,
)


class RecordNode(Node):
    """The node of a record."""

    __slots__ = (*NODE_SLOTS, "_layout", "_value")

    def __init__(self, value: Any, layout: Layout) -> None:
        """Take over `value`. For a built-in type, `_value` is a copy."""
        self._layout = layout
        if type(layout) is ObjectLayout:
            self._value = value
            intercept_writes(layout)
            if layout.has_dict:
                self._guard_attributes()
        elif layout.is_frozen:
            self._value = value
        else:
            guarded: Any = _GuardedDict if layout.cls is dict else _GuardedBytes
            self._value = layout.cls.__new__(guarded)
            self._value.record = self
            layout.write(self._value, layout.read(value))
        RECORDS[id(self._value)] = self

    def _guard_attributes(self: Any) -> None:
        """Notice writes through `vars(record)` too."""
        attributes = dict.__new__(_GuardedDict)
        dict.update(attributes, self._value.__dict__.items())  # pair by pair, which gives the smallest table
        attributes.record = self
        self._layout.force(self._value, "__dict__", attributes)

    def _detach(self) -> None:
        self._attach(DETACHED, UNCHECKED, None, None)
        RECORDS.pop(id(self._value), None)
        guarded = getattr(self._value, "__dict__", self._value)
        if isinstance(guarded, (GuardedDict, _GuardedBytes)):
            guarded.record = None

    def _write_final(self: Any, name: str, old: Any, new: Any) -> None:
        """Replace a valid immutable value with another one."""
        self._touch(True)
        self._add_hash(xxh3_64_intdigest(encode((name, new))) - xxh3_64_intdigest(encode((name, old))))
        self._layout.force(self._value, name, new)
        self._tracker.journal.append((self._write_final, name, new, old))

    def _before_write(self, name: Any = None, value: Any = None) -> Any:
        """Prepare for a write that the commit checks. Returns what to store, if `value` is to be stored at `name`."""
        tracker, layout = self._tracker, self._layout
        if not tracker.is_running and tracker.thread == get_ident() and self._is_cache(name):
            attributes = self._value.__dict__  # a query may cache a value until it ends
            reset = dict.__setitem__ if name in attributes else dict.pop
            tracker.cleanup.append((reset, attributes, name, attributes.get(name)))
            return value
        change = self._touch()
        if change.before is None:
            change.before = layout.read(self._value)
            tracker.journal += [(setattr, change, "before", None), (layout.write, self._value, change.before)]
        elif tracker.depth:
            tracker.journal.append((layout.write, self._value, layout.read(self._value)))
        field = UNCHECKED if self._type.fields is None else self._type.mutable_fields.get(name)
        return value if field is None else self._tracker.store(value, field)

    def _is_cache(self, name: Any) -> bool:
        layout: Any = self._layout
        return name is not None and layout.is_undeclared(name) and layout.has_dict and not layout.bookkeeping

    def _copy(self) -> Any:
        return self._layout.read(self._value)

    def _copy_before(self, steps: list[Step]) -> Any:
        before = None if self._change is None else self._change.before
        values = self._copy() if before is None else dict(before)
        values.update((name, old) for _, name, _, old in steps)
        return {name: value for name, value in values.items() if not self._layout.is_undeclared(name)}

    def _rebuild(self, contents: Any, function: Callable[[Any], Any]) -> Any:
        return self._layout.create(self._value, dict(zip(contents, map(function, contents.values()))))

    def _slots(self) -> Iterable[tuple[Any, Any]]:
        if self._type.fields is None:
            return list(self._copy().items())
        mutable = self._type.mutable_fields
        return [slot for slot in self._copy().items() if slot[0] in mutable] if mutable else ()

    def _difference(self, before: Values) -> tuple[Slots, Slots]:
        removed, added, values = [], [], self._layout.read(self._value)
        for name, value in values.items():
            if before.get(name, MISSING) is not value and name not in self._layout.bookkeeping:
                added.append((name, value))
        for name in before if self._type.fields is None else self._type.mutable_fields:
            if before.get(name) is not values.get(name):
                removed.append((name, before.get(name)))
        return removed, added

    def _written(self, steps: list[Step]) -> tuple[Slots, Slots]:
        before, after = self._copy_before(steps), self._copy()
        removed = [(name, value) for name, value in before.items() if after.get(name, MISSING) is not value]
        return removed, [(name, value) for name, value in after.items() if before.get(name, MISSING) is not value]

    def _type_at(self, key: Any) -> DeclaredType:
        fields = self._type.fields
        return UNCHECKED if fields is None else fields.get(key, UNCHECKED)

    def _replace(self, key: Any, value: Any) -> None:
        self._layout.put(self._value, key, value)

    def _compute_hash(self) -> int:
        declared_type = self._type
        if declared_type.fields is None:
            return xxh3_64_intdigest(declared_type.codec.encode(self._value))
        values = self._layout.read_fields(self._value)
        if len(values) > len(declared_type.fields):
            values = {name: value for name, value in values.items() if name in declared_type.fields}
        for name in declared_type.mutable_fields:
            values[name] = summarize(values.get(name))
        return sum_hashes(values.items())


_intercepted: weakref.WeakSet[type] = weakref.WeakSet()


@functools.lru_cache
def intercept_writes(layout: ObjectLayout) -> None:
    """Give a class the `__setattr__` and `__delattr__` that look for the node of an object.

    Cloudpickle copies a class of `__main__` with these two functions and all that they refer to, and assigns the copies
    to the same class when it comes back. So they refer to no layout, and reach the nodes only through their module.
    """
    cls = layout.cls
    if layout.is_frozen or cls in _intercepted:
        return
    _intercepted.add(cls)
    set_attribute = cls.__setattr__
    delete_attribute = cls.__delattr__
    inherits_setattr = "__setattr__" not in vars(cls)
    only_stores = has_builtin_setattr(cls)  # assigning a field runs no code of the user or of a library
    has_dict = layout.has_dict
    may_be_compact = layout.is_plain_dict

    # This runs for each assignment to an object of the class or of a subclass, whether or not the object is in a state.
    # It is one function, because further calls would slow down all of these assignments.
    @functools.wraps(set_attribute)
    def set_tracked(self: Any, name: str, value: Any) -> None:
        # Find the node of the object. For the class itself, this does the same as `find_node`, but faster.
        record: Any
        if (is_exact_class := type(self) is cls) and may_be_compact:
            # A compact node takes the place of the `__dict__`; see compact.py. So an object with a plain `__dict__`
            # is in no state, as while it is being created.
            if type(record := self.__dict__) is dict:
                set_attribute(self, name, value)
                return
            if getattr(record, "_value", None) is not self:  # it is only a guarded dict, and not the object's node
                record = nodes.RECORDS.get(id(self))
        else:
            record = nodes.RECORDS.get(id(self)) if is_exact_class else nodes.find_node(self)

        if record is not None:
            # A valid value for an immutable field is final at once, so that most commands need no commit. That requires
            # a valid old value too, which is not certain once an earlier write has left this record to the commit.
            field = record._type.immutable_fields.get(name) if only_stores and is_exact_class else None
            if field is not None and (record._change is None or record._change.before is None):
                try:
                    is_valid = field.convert(value) is value
                except TypeError:  # the command may still correct the value before it ends
                    is_valid = False
                if is_valid:
                    record._write_final(name, getattr(self, name), value)
                    return
            # The commit checks any other write when the command ends.
            value = record._before_write(name, value)

        # Store the value as Python would have done without this function. If the class had no `__setattr__` of its own,
        # then for an object of a subclass, the order of that subclass's bases decides which one comes next.
        if type(self) is cls or not inherits_setattr:
            set_attribute(self, name, value)
        elif getattr(find_layout(self.__class__), "is_frozen", False):
            # A frozen struct that derives from the class loses its own check to this function.
            raise AttributeError(f"immutable type: {type(self).__name__!r}")
        else:
            super(cls, self).__setattr__(name, value)

        # pydantic may replace the `__dict__` in an assignment. Writes through `vars(record)` would then go unnoticed.
        if record is not None and has_dict and not isinstance(self.__dict__, GuardedDict):
            nodes.RECORDS[id(self)]._guard_attributes()

    def delete_tracked(self: Any, name: str) -> None:
        if (record := nodes.find_node(self)) is not None:
            if is_cached_property(cls, name):
                return
            record._before_write()
        delete_attribute(self, name)

    replace_attribute_methods(cls, set_tracked, delete_tracked)


class GuardedDict(dict[Any, Any]):
    """A dict that announces its writes to the node `record`, unless that is None."""

    __slots__ = ()
    record: Any

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Return a plain dict."""
        return dict(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return dict, (), None, None, iter(self.items())

    def __setitem__(self, name: Any, value: Any) -> None:
        if (record := self.record) is not None:
            if name not in self and is_cached_property(record._layout.cls, name):
                return  # a cached value would depend on the queries that this node has served
            value = record._before_write(name, value)
        dict.__setitem__(self, name, value)

    setdefault: Any = DictNode.setdefault
    update: Any = DictNode.update
    __ior__: Any = DictNode.__ior__


class _GuardedDict(GuardedDict):
    """A TypedDict of the state, or the `__dict__` of a record."""

    __slots__ = ("record",)


class _GuardedBytes(bytearray):
    """A bytearray of the state."""

    __slots__ = ("record",)
    record: RecordNode | None

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        return bytearray(*args, **kwargs)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return bytearray, (bytes(self),)


def disguise(cls: type, plain: type) -> None:
    """Let a subclass of a built-in type pass for that type, in checks and in the texts of errors."""
    PLAIN_CLASSES[cls], cls.__name__ = plain, plain.__name__


def _guard(cls: type, names: str) -> None:
    """Let these methods of a built-in type announce their writes."""

    def guarded(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self.record is not None:
                self.record._before_write()
            return method(self, *args, **kwargs)

        return call

    plain = cls.__mro__[1]
    for name in names.split():
        if hasattr(plain, name):
            setattr(cls, name, guarded(getattr(plain, name)))


disguise(_GuardedDict, dict)
disguise(_GuardedBytes, bytearray)
_guard(GuardedDict, "__delitem__ clear pop popitem")
_guard(_GuardedBytes, "__setitem__ __delitem__ __iadd__ __imul__ append clear extend insert pop remove resize reverse")
