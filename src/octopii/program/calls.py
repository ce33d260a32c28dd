"""Reads typed calls without running them."""

import re

import msgspec

from octopii.typed.call_marks import split_checked
from octopii.typed.commands import CommandTable, called_name, decode_call, split_prefix
from octopii.typed.method import MAX_NAME_CHARACTERS

MAX_NORMALIZED_BYTES = 64 << 10
"""Larger typed calls are compared by their bytes. Decoding them would take the node's thread too long."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode

_CALL = re.compile(rb"([ -~]{1,200}:)?[\x92\x93](?:([\xa1-\xbf])|\xd9(.))", re.DOTALL)
"""The beginning of a typed call, up to the length of its name, optionally after the parts of a composite."""


def call_name(command: bytes) -> str | None:
    """Return the name of a typed call. Other commands have none: their bytes are data, which no status may show."""
    prefix, call = split_prefix(split_checked(command)[1])
    name = called_name(call)
    return None if name is None else (prefix + name)[:MAX_NAME_CHARACTERS]


def peek_name(command: bytes) -> str:
    """Like `call_name`, but it reads only the first bytes, and returns "" unless it finds a printable name."""
    head = _CALL.match(command)
    if head is None:
        return ""
    length = head[2][0] & 0x1F if head[2] else head[3][0]
    name = ((head[1] or b"") + command[head.end() : head.end() + length]).decode(errors="replace")
    return name if name.isprintable() else ""


def normalize_call(command: bytes, table: CommandTable) -> bytes:
    """Return the same bytes for typed calls with equal arguments: dicts in any order, and 5.0 for 5.

    Defaults at the end do not count, because a deploy between two tries may have added their parameters.
    """
    if len(command) > MAX_NORMALIZED_BYTES:
        return command
    prefix, call = split_prefix(command)
    try:
        name, arguments = decode_call(call)
        values = [_encode(_normalized(each)) for each in msgspec.msgpack.decode(arguments, type=list)]
        defaults = table.encoded_defaults(prefix + name)
        while (default := defaults.get(len(values) - 1)) and values[-1] == _encode(_normalized(_decode(default))):
            values.pop()
        return prefix.encode() + _encode((name, values))
    except (ValueError, TypeError, OverflowError, RecursionError):  # no typed call
        return command


def _normalized(value: object) -> object:
    if isinstance(value, list):
        return [_normalized(each) for each in value]
    if isinstance(value, dict):
        return {key: _normalized(value[key]) for key in sorted(value, key=_encode)}
    return int(value) if isinstance(value, float) and value.is_integer() and abs(value) < 1 << 63 else value
