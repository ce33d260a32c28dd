"""`Version1State`, which runs commands and queries under cluster version 1. It has the interface of `TrackedState`."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

import msgspec

from octopii.state_machine import Clock
from octopii.typed.fields.declarations import StateField
from octopii.typed.snapshot import SnapshotBlock, iter_blocks
from octopii.typed.tracking.frozen import FrozenTree
from octopii.typed.version1.containers import ChangeTracker, TrackedDeque, shallow_copy, wrap_container
from octopii.typed.version1.values import DeclaredType


class MutableField:
    """A field with a mutable value that is not a container, such as a struct. Each command gets its own copy."""

    def __init__(self, name: str, default: Any) -> None:
        self._name = name
        self._default = default

    def __get__(self, state_machine: Any, owner: type) -> Any:
        if state_machine is None:
            if self._default is msgspec.UNSET:
                raise AttributeError(self._name)
            return self._default
        if self._name not in vars(state_machine):
            raise AttributeError(f"{owner.__name__}.{self._name} has no value yet")
        return state_machine._tracker.read_field(self._name, vars(state_machine)[self._name])

    def __set__(self, state_machine: Any, value: Any) -> None:
        raise AssertionError("TypedStateMachine.__setattr__ stores all fields")


class Version1State(ChangeTracker):
    """The state of one state machine."""

    is_version_1 = True
    places: Any = None  # no record is reused under this version

    def __init__(self, state_machine: Any, fields: dict[str, StateField]) -> None:
        super().__init__()
        self._values, self._fields = vars(state_machine), fields
        self._types = {name: DeclaredType(f.declared_type.hint, f.declared_type.where) for name, f in fields.items()}
        for name, declared_type in self._types.items():
            if declared_type.is_mutable and declared_type.container is None:
                setattr(type(state_machine), name, MutableField(name, fields[name].default))

    close = ChangeTracker.forget
    commit = ChangeTracker.canonicalize

    def read_field(self, name: str, value: Any) -> Any:
        """Return what the user gets for the value of a field."""
        working = self._values[name] = self.working_copy(self._put, name, self._types[name], value)
        return working

    def write_field(self, name: str, value: Any) -> None:
        """Assign a field. Raises `TypeError` for a value that does not match."""
        before = self._values.get(name)
        if isinstance(before, TrackedDeque) and getattr(value, "maxlen", before.maxlen) != before.maxlen:
            raise TypeError(f"{self._types[name].where} has maxlen={before.maxlen}, which cannot change")
        self._values[name] = self.store(self._put, name, self._types[name], value)

    def _put(self, name: str, working: Any, canonical: Any) -> None:
        """Replace the working copy of a command with a canonical value."""
        if self._values.get(name) is working:
            if self._types[name].container is not None:
                canonical = wrap_container(self._types[name], self, canonical, maxlen=getattr(working, "maxlen", None))
            self._values[name] = canonical

    def run(self, clock: Clock, function: Callable[[Any], Any], argument: Any) -> Any:
        """Run a function that may change the state, and canonicalize what it touched."""
        if self.is_running:
            return function(argument)
        self.is_running = self.is_writable = True
        try:
            result = function(argument)
            self.canonicalize()
            return result
        except (MemoryError, OSError):
            raise  # this replica stops, so its state no longer matters
        except BaseException:
            self.canonicalize()
            raise
        finally:
            self.is_running, self.is_writable = False, not clock.octopii_environment.is_replicated

    def query(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run a function that must not change the state."""
        before, self.is_writable = self.is_writable, False
        try:
            return function(*arguments)
        finally:
            self.is_writable = before

    def snapshot(self, cluster_version: int) -> Iterator[SnapshotBlock]:
        """Return the blocks of the present state. Mutable items are encoded at once: `heapq` gets them uncopied."""
        self.canonicalize()
        parts: list[Iterable[SnapshotBlock]] = []
        for name, field in self._fields.items():
            if name not in self._values:  # a class with its own snapshots may set it later
                continue
            value = self._values[name] if self._types[name].container is None else shallow_copy(self._values[name])
            blocks = iter_blocks(name, value, field.declared_type, FrozenTree(), cluster_version)
            parts.append(blocks if field.declared_type.is_flat else self.query(list, blocks))
        return chain(*parts)

    def restore(self, values: dict[str, Any]) -> None:
        """Replace all fields with values that have been decoded."""
        self.forget()
        self._values.update(values)
        for name, value in values.items():
            self._put(name, value, value)

    def restore_set_order(self, state_machine: Any) -> None:
        """Give the sets of a new instance their built-in order. They were sorted before its node told the version."""
        types = {name: field.declared_type for name, field in self._fields.items()}
        names = [name for name, each in types.items() if each.has_sets and self._values.get(name)]
        if not names:
            return
        new = object.__new__(type(state_machine))
        new._tracker = Version1State(new, self._fields)
        for name, field in self._fields.items():
            if field.is_set_before_init:
                setattr(new, name, field.initial())
        args, kwargs = state_machine._init_arguments
        new.__init__(*args, **kwargs)
        new._tracker.commit()
        for name in names:
            if (value := vars(new).get(name)) == self._values[name]:
                if self._types[name].container is not None:
                    value = wrap_container(
                        self._types[name], self, shallow_copy(value), maxlen=getattr(value, "maxlen", None)
                    )
                self._values[name] = value
