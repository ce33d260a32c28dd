"""Checks pending values, and copies them as their declared types. It changes nothing."""

from collections import defaultdict, deque
from typing import Any

from octopii.typed.calls.arguments import shown
from octopii.typed.encoding.changes import is_replaced
from octopii.typed.encoding.layouts import find_layout, is_cached_property
from octopii.typed.fields.values import DeclaredType, plain_class
from octopii.typed.leniency import is_lenient
from octopii.typed.tracking.adoption import is_mutable
from octopii.typed.tracking.nodes import MISSING, find_node

MAX_DEPTH = 250
"""Maximum levels of containers and records within each other. It keeps commands below Python's recursion limit."""


class Converter:
    """Checks a value while its command is still running. `Commit` adds what can only be decided at the end."""

    __slots__ = ()

    def complain(self, text: str) -> None:
        """Report something that would not behave as in plain Python."""

    def _may_recompute(self, record: Any, name: str, new: Any) -> bool:
        """Whether `__post_init__` may give a field of a record a new value."""
        return False

    def _keeps(self, value: Any, declared_type: DeclaredType, depth: int) -> bool:
        """Whether `value` is a part of the state that needs no copy."""
        node = find_node(value)
        return node is not None and node._type.hint == declared_type.hint

    def _inspect(self, value: Any, declared_type: DeclaredType) -> None:
        """Called for a value that has been converted as a whole."""

    def convert(self, value: Any, declared_type: DeclaredType, depth: int = 0) -> Any:
        """Return a checked copy of a value. Raises `TypeError` if it does not match."""
        if not declared_type.is_mutable:
            return declared_type.convert(value)
        cls = plain_class(value)
        if declared_type.options is not None:
            if value is None and declared_type.allows_none:
                return None
            declared_type = declared_type.options.get(cls, declared_type)
        if cls is not declared_type.cls:
            return self._convert_other_class(value, declared_type)
        if depth > MAX_DEPTH:
            raise TypeError(
                f"{declared_type.where} cannot hold a value that contains itself or has more than {MAX_DEPTH} levels: "
                "keep its parts in a dict, and refer to them by key"
            )
        if self._keeps(value, declared_type, depth):
            return value
        if declared_type.is_variadic:
            check_length(value, declared_type)
            declared_type = declared_type.with_length(len(value))
        if declared_type.layout is not None:
            return self._convert_record(value, declared_type, depth + 1)
        if declared_type.is_flat:
            return declared_type.convert(value) if value or cls is not list or declared_type.lengths else []
        return self._convert_items(value, declared_type, depth + 1)

    def _convert_other_class(self, value: Any, declared_type: DeclaredType) -> Any:
        found = declared_type.convert(value)
        if isinstance(found, dict | list | set):
            self.complain(str(wrong_class(value, found, declared_type)))
        self._inspect(value, declared_type)
        return found

    def _convert_items(self, value: Any, declared_type: DeclaredType, depth: int) -> Any:
        check_length(value, declared_type)
        copied, item_type = declared_type.empty(value.maxlen if isinstance(value, deque) else None), declared_type.item
        if declared_type.key is None:
            for item in value:
                copied.append(self.convert(item, item_type, depth))
            return copied
        if isinstance(value, defaultdict):  # the codec compares the factories
            declared_type.codec.encode(defaultdict(value.default_factory))
        for key, item in value.items():
            copied[declared_type.key.convert(key)] = self.convert(item, item_type, depth)
        return copied

    def _convert_record(self, value: Any, declared_type: DeclaredType, depth: int) -> Any:
        layout, fields = declared_type.layout, declared_type.fields
        assert layout is not None
        values = layout.read(value)
        if fields is None or declared_type.has_post_init or values.keys() != declared_type.attributes:
            return self.convert_whole(value, declared_type)
        for name, field in fields.items():
            values[name] = self.convert(values[name], field, depth) if field.is_mutable else field.convert(values[name])
        return layout.create(value, values)

    def convert_whole(self, record: Any, declared_type: DeclaredType) -> Any:
        """Copy a record as a snapshot does, which runs its `__post_init__`."""
        found, layout = declared_type.by_codec(record, self._may_recompute), declared_type.layout
        assert layout is not None
        restored = layout.read(found)
        for name, value in layout.read(record).items():
            if not layout.is_undeclared(name) or is_cached_property(layout.cls, name):
                continue
            copy = restored.get(name, MISSING)
            is_record = find_layout(plain_class(copy)) is not None
            if is_mutable(value) or copy != value or (is_record and not is_lenient() and is_replaced(value, copy)):
                self.complain(
                    f"{declared_type.where}: snapshots would lose {layout.cls.__name__}.{name}, because it is not "
                    f"declared: write `{name}: <type>` in the body of that class, or make it a property"
                )
        self._inspect(record, declared_type)
        return found


def wrong_class(value: Any, found: Any, declared_type: DeclaredType) -> TypeError:
    """Return the error for a container that equals one of the declared type, but behaves differently."""
    return declared_type.type_error(value, f"a snapshot would return it as {shown(found)}")


def check_length(container: Any, declared_type: DeclaredType) -> None:
    """Raise `TypeError` if a container is longer or shorter than its type allows."""
    if declared_type.lengths is not None and len(container) not in declared_type.lengths:
        raise declared_type.type_error(container, f"it may not have {len(container)} items")
