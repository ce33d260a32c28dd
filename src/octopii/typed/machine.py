"""`TypedStateMachine`, which dispatches calls to methods and stores the declared state."""

import functools
import typing
from abc import ABCMeta
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, ClassVar

import msgspec

from octopii.errors import CommandError
from octopii.snapshot_format import read_blocks, write_blocks
from octopii.state_machine import Clock, StateMachine
from octopii.typed.arguments import ErrorCodec, error_codecs
from octopii.typed.commands import (
    CommandTable,
    CompositeCommandTable,
    UnknownCommand,
    decode_call,
    open_guarded,
    unknown,
)
from octopii.typed.containers import (
    ChangeTracker,
    TrackedDeque,
    TrackedDict,
    TrackedSet,
    shallow_copy,
    view,
    wrap_container,
)
from octopii.typed.method import Method
from octopii.typed.parts import find_parts
from octopii.typed.snapshot import SnapshotBlock, add_block, check_block, iter_blocks
from octopii.typed.state import StateField, state_fields
from octopii.typed.transactional import declare

_KIND = "typed/1"

_block_decoder = msgspec.msgpack.Decoder(SnapshotBlock)

_SETTINGS = frozenset({"errors", "removed_commands", "snapshot_version", "command_version"})
"""Class attributes that configure the class, and are not part of the state."""

_OWN_ATTRIBUTES = frozenset({"clock", "_init_arguments", "_tracker"})
"""Instance attributes that are not part of the state."""


class _Checked(ABCMeta):
    """Checks each new instance for fields without a value."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        state_machine: TypedStateMachine = super().__call__(*args, **kwargs)
        state_machine._tracker.canonicalize()
        kind = type(state_machine)
        missing = sorted(_fields_of(kind).keys() - vars(state_machine).keys()) if _is_saved(kind) else []
        if missing:
            raise TypeError(
                f"{kind.__name__}.{missing[0]} has no value: give it a default in the class body, or set it in __init__"
            )
        return state_machine


class MutableField:
    """A field with a mutable value that is not a container, such as a struct. Each command gets its own copy."""

    def __init__(self, name: str, field: StateField) -> None:
        self._name = name
        self._field = field

    def __get__(self, state_machine: "TypedStateMachine | None", owner: type) -> Any:
        if state_machine is None:
            if self._field.default is msgspec.UNSET:
                raise AttributeError(self._name)
            return self._field.default
        slots = vars(state_machine)
        if self._name not in slots:
            raise AttributeError(f"{owner.__name__}.{self._name} has no value yet")
        value = slots[self._name]
        working = slots[self._name] = state_machine._tracker.working_copy(
            state_machine._put, self._name, self._field.declared_type, value
        )
        return working

    def __set__(self, state_machine: "TypedStateMachine", value: Any) -> None:
        raise AssertionError("TypedStateMachine.__setattr__ stores all fields")


class TypedStateMachine(StateMachine, metaclass=_Checked):
    """Base class for typed state machines.

    Declare the state as annotated attributes, and methods with `@command` and `@query`. `errors` lists subclasses of
    `CommandError` that callers get as they are. `command_version` defaults to the highest `since` of the methods, and a
    class may set a higher one. `removed_commands` names commands that earlier versions of the class had.
    """

    errors: ClassVar[tuple[type[CommandError], ...]] = ()
    removed_commands: ClassVar[tuple[str, ...]] = ()

    _methods: ClassVar[dict[str, Method[..., Any]]] = {}
    _error_codecs: ClassVar[dict[str, ErrorCodec]] = {}
    _fields: ClassVar[dict[str, StateField] | None] = None
    _init_arguments: tuple[tuple[Any, ...], dict[str, Any]]
    __slots__ = ("_tracker",)
    _tracker: ChangeTracker

    def __init_subclass__(cls, *, transactional: bool | None = None, **kwargs: Any) -> None:
        """Check the declarations. Raises `TypeError` for a reserved name or an invalid error class."""
        super().__init_subclass__(**kwargs)
        declare(cls, transactional)
        cls._methods = _methods_of(cls)
        cls.command_version = _command_version(cls)
        _require_removed(cls)
        cls._error_codecs = error_codecs(cls.__name__, cls.errors)
        for name in ("compact", "restore"):
            if name in vars(cls):
                setattr(cls, name, _changing(vars(cls)[name]))
        cls._fields = None  # set by the first instance, as annotations may name later types

    def __new__(cls, *args: Any, **kwargs: Any) -> "typing.Self":
        """Create the instance with its declared defaults, so that `__init__` is optional."""
        state_machine = super().__new__(cls)
        state_machine._tracker = ChangeTracker()
        state_machine._init_arguments = (args, kwargs)
        for name, field in _fields_of(cls).items():
            if field.has_default:
                setattr(state_machine, name, field.initial())
        return state_machine

    def __setattr__(self, name: str, value: Any) -> None:
        """Store a value of the state. Raises `TypeError` for one that a snapshot would not restore unchanged."""
        cls = type(self)
        field = _fields_of(cls).get(name)
        if field is not None:
            before = vars(self).get(name)
            if isinstance(before, TrackedDeque) and getattr(value, "maxlen", before.maxlen) != before.maxlen:
                raise TypeError(f"{cls.__name__}.{name} has maxlen={before.maxlen}, which cannot change")
            vars(self)[name] = self._tracker.store(self._put, name, field.declared_type, value)
        elif name in _OWN_ATTRIBUTES or hasattr(getattr(cls, name, None), "__set__") or not _is_saved(cls):
            super().__setattr__(name, value)
        else:
            raise TypeError(
                f"{cls.__name__} does not declare {name}, so snapshots would lose it: "
                f"write `{name}: <type>` in the class body, or use a local variable"
            )

    def __delattr__(self, name: str) -> None:
        """Raises `TypeError` for a field of the state, because snapshots contain all of them."""
        if name in _fields_of(type(self)):
            raise TypeError(f"{type(self).__name__}.{name} is a field of the state and cannot be deleted")
        super().__delattr__(name)

    def _put(self, name: str, working: Any, canonical: Any) -> None:
        """Replace the working copy of a command with a canonical value."""
        if vars(self).get(name) is working:
            declared_type = _fields_of(type(self))[name].declared_type
            if declared_type.container is not None:
                maxlen = getattr(working, "maxlen", None)
                canonical = wrap_container(declared_type, self._tracker, canonical, maxlen=maxlen, is_field=True)
            vars(self)[name] = canonical

    def _as_command(self, function: Callable[[Any], Any], argument: Any) -> Any:
        """Run a function that may change the state, and canonicalize what it touched."""
        tracker = self._tracker
        if tracker.is_running:
            return function(argument)
        tracker.is_running = tracker.is_writable = True
        try:
            result = function(argument)
            if tracker.touched:
                tracker.canonicalize()
            return result
        except (MemoryError, OSError):
            raise  # this replica stops, so its state no longer matters
        except BaseException:
            tracker.canonicalize()
            raise
        finally:
            tracker.is_running, tracker.is_writable = False, not self.clock._follows_log

    def _call_locally(self, method: Method[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a command that was called on the object itself, by another command or without a cluster, as in a test."""
        if self.clock._follows_log and not self._tracker.is_running:
            name = f"{type(self).__name__}.{method.function.__name__}"
            raise RuntimeError(
                f"{name}() was called on the state machine of a running node, where the change would be lost: "
                f"use `await node.call({name}, ...)`"
            )
        return self._as_command(lambda own: method.function(own, *args, **kwargs), self)

    def use_clock(self, clock: Clock) -> None:
        """Use `clock`. Once a replica drives it, only commands can change the state."""
        super().use_clock(clock)
        self._tracker.is_writable = self._tracker.is_running or not clock._follows_log

    def apply(self, command: bytes) -> bytes:
        """Run a `@command`. Raises `CommandError` if it is unknown or its arguments do not match."""
        result: bytes = self._as_command(self._run, command)
        return result

    def query(self, command: bytes) -> bytes:
        """Run a `@query`. Raises `CommandError` if it is unknown or its arguments do not match."""
        tracker = self._tracker
        before, tracker.is_writable = tracker.is_writable, False
        try:
            return self._run(command, True)
        finally:
            tracker.is_writable = before

    def _run(self, call: bytes, is_query: bool = False, /) -> bytes:
        try:
            name, arguments = decode_call(call)
        except msgspec.DecodeError:
            name, arguments = open_guarded(call, self.active_version)
        method = self._methods.get(name)
        if (
            method is None
            or method.is_query is not is_query
            or (method.since > 1 and method.since > self.active_version)  # rejected like an unknown one
        ):
            raise CommandError(unknown("query", name)) if is_query else UnknownCommand(unknown("command", name))
        try:
            return method.run(self, arguments)
        except CommandError as error:
            declared = self._error_codecs.get(type(error).__name__)
            if declared is not None and type(error) in self.errors:
                declared.declare(error)
            raise

    def snapshot(self) -> Callable[[], Iterator[bytes]]:
        """Return a frozen view of the declared fields, which is encoded block by block."""
        self._tracker.canonicalize()
        fields, slots = _fields_of(type(self)), vars(self)
        values = {
            name: slots[name] if field.declared_type.container is None else view(slots[name])
            for name, field in fields.items()
        }
        self._tracker.snapshot_count += 1

        def encode() -> Iterator[bytes]:
            parts = (iter_blocks(name, values.pop(name), field.declared_type) for name, field in fields.items())
            return write_blocks(_KIND, chain.from_iterable(parts))

        return encode

    def verify_snapshot(self, data: memoryview) -> Iterator[None]:
        """Decode a snapshot block by block. Raises `ValueError` for a value of the wrong type."""
        if type(self).snapshot is not TypedStateMachine.snapshot:
            return  # the subclass has its own format
        fields = _fields_of(type(self))
        for block in read_blocks(_KIND, data, _block_decoder):
            check_block(block, fields[block.field].declared_type)
            yield

    def restore(self, data: memoryview) -> None:
        """Replace all declared fields. Raises `ValueError`, and changes nothing, if the snapshot does not match."""
        fields = _fields_of(type(self))
        restored: dict[str, Any] = {}
        for block in read_blocks(_KIND, data, _block_decoder):
            name = block.field
            field = fields.get(name)
            if field is None:
                raise ValueError(f"the snapshot has a field {name!r}, which {type(self).__name__} does not declare")
            if field.declared_type.container is not None:
                if name not in restored:
                    restored[name] = self._empty(name, field)
                add_block(block, restored[name], field.declared_type)
                continue
            if name in restored or block.path:
                raise ValueError(f"the snapshot has field {name!r} twice")
            try:
                restored[name] = field.declared_type.decode(block.payload)
            except msgspec.DecodeError as error:
                raise ValueError(f"the snapshot's field {name!r} does not match its type: {error}") from None
        if restored.keys() != fields.keys():
            # Fields that this version has added get the values of a new instance.
            args, kwargs = self._init_arguments
            new = vars(type(self)(*args, **kwargs))
            for name in fields.keys() - restored.keys():
                restored[name] = new[name]
                if fields[name].declared_type.container is not None:
                    restored[name] = self._empty(name, fields[name], shallow_copy(new[name]))
        for value in restored.values():
            if isinstance(value, TrackedDict | TrackedSet):
                value.update_views()
        self._tracker.forget()
        vars(self).update(restored)

    def _empty(self, name: str, field: StateField, items: Any = ()) -> Any:
        """Return a new container for a field, with the given items and the field's `maxlen`."""
        maxlen = getattr(vars(self)[name], "maxlen", None)
        return wrap_container(field.declared_type, self._tracker, items, maxlen=maxlen, is_field=True)


def _is_saved(cls: type[TypedStateMachine]) -> bool:
    """Whether snapshots contain exactly the declared fields."""
    return cls.snapshot is TypedStateMachine.snapshot


def command_table(state_machine: StateMachine) -> CommandTable | None:
    """Return the commands of a typed or composite state machine; None for others, and with its own `apply`."""
    tables = {
        prefix: CommandTable(part._methods, removed=part.removed_commands)
        if isinstance(part, TypedStateMachine) and type(part).apply is TypedStateMachine.apply
        else None
        for prefix, part in find_parts(state_machine, through_wrappers=False)
    }
    return tables[""] if "" in tables else CompositeCommandTable(tables)


def typed_methods(state_machine: StateMachine) -> dict[str, Method[..., Any]]:
    """Return the typed methods by their stable names, as their classes have them; those of parts as "part:name"."""
    methods = {}
    for prefix, part in find_parts(state_machine):
        if isinstance(part, TypedStateMachine):
            for name, method in part._methods.items():
                own = method.__get__(None, type(part))
                methods[prefix + name] = own.options(part=prefix[:-1]) if prefix else own
    return methods


def _reserved_names() -> set[str]:
    """Return the names that the base classes define."""
    return {name for base in TypedStateMachine.__mro__ for name in vars(base)}


def _changing(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method of the user that a node calls, and that may change the state as a command does."""

    @functools.wraps(method)
    def changing(self: TypedStateMachine, *args: Any, **kwargs: Any) -> Any:
        return self._as_command(lambda own: method(own, *args, **kwargs), self)

    return changing


def _methods_of(cls: type[TypedStateMachine]) -> dict[str, Method[..., Any]]:
    """Return the methods of a class and its bases by their stable names. Overrides replace inherited methods."""
    by_attribute: dict[str, Method[..., Any]] = {}
    for base in reversed(cls.__mro__):
        for attribute, value in vars(base).items():
            if isinstance(value, Method):
                by_attribute[attribute] = value
            else:
                by_attribute.pop(attribute, None)
    methods: dict[str, Method[..., Any]] = {}
    for attribute, method in by_attribute.items():
        for name in {attribute, method.name} & _reserved_names():
            kind = "query" if method.is_query else "command"
            raise TypeError(
                f"{cls.__name__}.{attribute}: {name!r} is a name of StateMachine; choose another one for the {kind}"
            )
        if methods.setdefault(method.name, method) is not method:
            raise TypeError(f"{cls.__name__} has two methods named {method.name!r}; the log needs unique names")
    return methods


def _require_removed(cls: type[TypedStateMachine]) -> None:
    """Raise `TypeError` if `removed_commands` is not a tuple of names, or contains an existing method."""
    removed = cls.removed_commands
    if not isinstance(removed, tuple) or not all(isinstance(name, str) for name in removed):
        raise TypeError(f'{cls.__name__}.removed_commands must be a tuple of names, such as ("old",), not {removed!r}')
    if there := sorted(cls._methods.keys() & set(removed)):
        raise TypeError(f"{cls.__name__}.removed_commands contains {there[0]!r}, which is still a method of the class")


def _command_version(cls: type[TypedStateMachine]) -> int:
    """Return the version that the class sets, or else the highest one that a command needs."""
    needed = max((method.since for method in cls._methods.values()), default=1)
    if "command_version" not in vars(cls):
        return max(needed, cls.command_version)
    said = cls.command_version
    if type(said) is not int or said < needed:
        raise TypeError(f"{cls.__name__}.command_version is {said!r}, but a command has since={needed}")
    return said


def _fields_of(cls: type[TypedStateMachine]) -> dict[str, StateField]:
    """Return the declared state. Raises `TypeError` for an invalid declaration."""
    if cls._fields is None:
        bases = [base for base in reversed(cls.__mro__) if issubclass(base, TypedStateMachine)]
        fields = state_fields(cls, bases[1:], settings=_SETTINGS)
        for name in fields.keys() & _reserved_names():
            raise TypeError(f"{cls.__name__}.{name}: this is a name of StateMachine; choose another one for the field")
        for name, field in fields.items():
            if field.declared_type.is_mutable and field.declared_type.container is None:
                setattr(cls, name, MutableField(name, field))
        cls._fields = fields
    return cls._fields
