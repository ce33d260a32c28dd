"""The commands of a typed state machine, and how the log stays valid when they change.

The log contains calls by name, and a node applies them again after each start. A program without one of these commands
would return an error where other replicas changed their state. Three rules prevent that:

- A leader appends a command unchanged only if its own program has the command and the cluster's active version includes
  it. It guards any other command, by adding the first version that has it, or `NEVER` for an unknown one. All replicas
  reject a guarded command below that version, whatever their programs support.
- A replica that applies an unguarded command which it does not have runs the wrong program. It stops.
- The data directory records the commands, so a node notices at startup if its program has lost one.

    call            [name, [argument, ...]]
    guarded call    [name, [argument, ...], version]
    older call      [name, [argument, ...], [[record, field], ...]]

A leader logs an older call in place of a call whose caller lacks these fields; see resets.py.

The same holds for the typed parts of a composite, whose calls follow a prefix such as "items:".
"""

import inspect
import re
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import msgspec

from octopii.errors import CommandError
from octopii.typed.method import MAX_NAME_CHARACTERS
from octopii.version import GUARDED_PARTS_VERSION

if TYPE_CHECKING:
    from octopii.typed.method import Method

NEVER = (1 << 32) - 1
"""The version of commands that do not exist."""

_PREFIX = re.compile(rb"[\x00-\x7f]*:")
"""The names of parts are ASCII, and the first byte of a call is not."""

NOT_A_CALL: Final = (
    "not a typed call: this state machine has typed methods; use client.call(StateMachineClass.method, ...)"
)

NAMES_NO_PART: Final = "the typed call names no part; choose one with Class.method.options(part=...)"

WRONG_PREFIX: Final = (NOT_A_CALL, NAMES_NO_PART)
"""The rejections of a call that names a part although the class is alone, or the reverse."""

Lacking: TypeAlias = tuple[tuple[str, str], ...]
"""The fields that a caller does not know, each with the name of its record first."""

decode_call: Final = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw]).decode
_decode_guarded = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, int]).decode
_decode_older = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, Annotated[Lacking, msgspec.Meta(min_length=1)]]).decode
_encode = msgspec.msgpack.Encoder().encode

_no_arguments = msgspec.Raw(_encode([]))

_SHORT_NAME = 0xA0
"""First byte of a MessagePack string of up to 31 bytes, whose length is added to it."""


class UnknownCommand(CommandError):
    """The state machine has no such command. If the command is from the log, this replica runs the wrong program."""


def unknown(kind: str, name: str) -> str:
    """Return the error text for an unknown method. It is a result, so it must be the same on every replica."""
    return f"there is no {kind} {name[:64]!a}"


def split_prefix(command: bytes) -> tuple[str, bytes]:
    """Return the prefix of a typed call, which may be empty, and the call."""
    found = _PREFIX.match(command)
    return ("", command) if found is None else (found[0].decode(), command[found.end() :])


def called_name(call: bytes) -> str | None:
    """Return the name in a call, of any form; None for other bytes."""
    for decode in (decode_call, _decode_guarded, _decode_older):
        try:
            return decode(call)[0]
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
            continue
    return None


def older_call(call: bytes, lacking: Lacking) -> bytes:
    """Return a plain call with the fields that its caller lacks."""
    return _encode((*decode_call(call), lacking))


def split_lacking(call: bytes) -> tuple[bytes, Lacking]:
    """Undo `older_call`. For other bytes, return these bytes and no fields."""
    try:
        name, arguments, lacking = _decode_older(call)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        return call, ()
    return _encode((name, arguments)), lacking


def is_guarded(command: bytes) -> bool:
    """Whether a leader has guarded this command before it appended it to the log."""
    try:
        _decode_guarded(split_prefix(command)[1])
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        return False
    return True


def open_guarded(call: bytes, active_version: int) -> tuple[str, msgspec.Raw]:
    """Return name and arguments of a guarded call. Raises `CommandError` below its version, and for other bytes."""
    try:
        name, arguments, version = _decode_guarded(call)
    except msgspec.DecodeError as error:
        raise CommandError(NOT_A_CALL) from error
    if version > active_version:
        raise CommandError(unknown("command", name))
    return name, arguments


class CommandTable:
    """The commands of one class, as a replica needs them."""

    def __init__(self, methods: Mapping[str, "Method[..., Any]"], *, removed: Iterable[str]) -> None:
        self._methods = {name: method for name, method in methods.items() if not method.is_query}
        self.removed: Final = frozenset(removed)
        self._active = 0
        self._heads: frozenset[bytes] = frozenset()  # the first bytes of calls of active commands

    @cached_property
    def signatures(self) -> dict[str, list[str]]:
        """The parameters of each command, as "name: type". Raises `TypeError` for a type that cannot be encoded."""
        return {
            name: [f"{parameter}: {inspect.formatannotation(hint)}" for parameter, hint in method.parameters.items()]
            for name, method in self._methods.items()
        }

    def encoded_defaults(self, name: str) -> Mapping[int, bytes]:
        """Return the defaults of a command's parameters by position; none for an unknown command."""
        return self._methods[name]._arguments.encoded_defaults if name in self._methods else {}

    # --- appending to the log -----------------------------------------------------------------------------------

    def guard(self, commands: list[bytes], active_version: int) -> list[bytes]:
        """Return the commands as they may be appended to the log. A leader calls this for every command."""
        if active_version != self._active:
            self._active = active_version
            names = [name for name, method in self._methods.items() if method.since <= active_version]
            self._heads = frozenset(_encode((name, None))[:-1] for name in names)
        heads = self._heads
        # Comparing the first bytes is much cheaper than decoding, and nearly always enough.
        try:
            for command in commands:
                if command[: command[1] - _SHORT_NAME + 2] not in heads:
                    break
            else:
                return commands
        except IndexError:  # a command shorter than two bytes
            pass
        return [self._guarded(command) for command in commands]

    def _guarded(self, command: bytes) -> bytes:
        try:
            name, arguments = decode_call(command)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
            plain, lacking = split_lacking(command)
            if lacking:  # the checks of callers come before this guard
                guarded = self._guarded(plain)
                return command if guarded is plain else guarded
            # Only leaders write guarded calls. What is no call at all, every program rejects in the same way.
            forged = called_name(command)
            return command if forged is None else _refused(forged)
        method = self._methods.get(name)
        if method is None:
            return _refused(name)
        return command if method.since <= self._active else _encode((name, arguments, method.since))

    # --- reading the log of an earlier program ------------------------------------------------------------------

    def was_checked(self, command: bytes, cluster_version: int) -> bool:
        """Whether the leader that appended this command has passed it through `guard`."""
        return True

    def name_in_class(self, name: str) -> str:
        """Return a name of `signatures` as its class writes it."""
        return name

    def missing(self, remembered: Mapping[str, list[str]]) -> list[str]:
        """Return the commands that the earlier program had, and that this one neither has nor lists as removed."""
        return sorted(remembered.keys() - self._methods.keys() - self.removed)

    def changed(self, remembered: Mapping[str, list[str]]) -> dict[str, list[str]]:
        """Return the earlier parameters of all changed commands, whose calls in the log must be checked."""
        return {name: before for name, before in remembered.items() if self.signatures.get(name) != before}

    def incompatibility(self, command: bytes, changed: Mapping[str, list[str]]) -> str:
        """Return why this program cannot apply an earlier program's call, or "". `changed` comes from `changed()`."""
        try:
            name, arguments = decode_call(command)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
            return ""
        if name not in changed:
            return ""
        method = self._methods.get(name)
        if method is None:
            return f"command {name!r}, which has been removed"
        before, now = ([each.partition(":")[0] for each in one] for one in (changed[name], self.signatures[name]))
        moved = any(parameter in now and now.index(parameter) != place for place, parameter in enumerate(before))
        if moved or not method.accepts(arguments):
            return f"command {name!r} with the parameters ({', '.join(changed[name])})"
        return ""


class CompositeCommandTable(CommandTable):
    """The commands of a composite, named "part:command". `tables` has each part by prefix; None if it is not typed."""

    def __init__(self, tables: Mapping[str, CommandTable | None]) -> None:
        self._tables = {prefix: table for prefix, table in tables.items() if table is not None}
        self._untyped = tuple(prefix.encode() for prefix, table in tables.items() if table is None)
        typed = self._tables.items()
        super().__init__(
            {prefix + name: method for prefix, table in typed for name, method in table._methods.items()},
            removed=(prefix + name for prefix, table in typed for name in table.removed),
        )

    def guard(self, commands: list[bytes], active_version: int) -> list[bytes]:
        """Let each typed part guard its commands, and refuse the typed calls of parts that this program lacks."""
        untyped = self._untyped
        return [each if each.startswith(untyped) else self._guard_one(each, active_version) for each in commands]

    def _guard_one(self, command: bytes, active_version: int) -> bytes:
        prefix, call = split_prefix(command)
        if table := self._tables.get(prefix):
            (guarded,) = table.guard([call], active_version)
            return command if guarded is call else prefix.encode() + guarded
        name = called_name(call) if prefix else None
        return command if name is None else prefix.encode() + _refused(prefix + name)

    def was_checked(self, command: bytes, cluster_version: int) -> bool:
        """Leaders of release 1.0 have not checked any."""
        return cluster_version >= GUARDED_PARTS_VERSION and not command.startswith(self._untyped)

    def name_in_class(self, name: str) -> str:
        """Return the name without its prefix."""
        known = (name.removeprefix(prefix) for prefix in self._tables if name.startswith(prefix))
        return next(known, name.rpartition(":")[2])

    def missing(self, remembered: Mapping[str, list[str]]) -> list[str]:
        """Leave out the parts that no longer declare their commands."""
        return [name for name in super().missing(remembered) if not name.encode().startswith(self._untyped)]

    def incompatibility(self, command: bytes, changed: Mapping[str, list[str]]) -> str:
        """Ask the part that the command is for."""
        prefix, call = split_prefix(command)
        if prefix not in self._tables:
            return ""
        own = {name.removeprefix(prefix): before for name, before in changed.items() if name.startswith(prefix)}
        found = self._tables[prefix].incompatibility(call, own)
        return found and f"in part {prefix[:-1]!r}, {found}"


def _refused(name: str) -> bytes:
    return _encode((name[:MAX_NAME_CHARACTERS], _no_arguments, NEVER))
