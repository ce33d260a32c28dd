"""The two forms of a typed call that only nodes see, and no state machine.

    checked call    CHECKED, the length of the numbering (2 bytes), the caller's numbering, the call with its prefix
    refused call    REFUSED, the reason as text

A caller sends the first. The leader logs the plain call in its place, or the second. `evolution/numbering.py` says what
a numbering is.
"""

from typing import Final

CHECKED: Final = b"\xc1oct\xff\x01"
REFUSED: Final = b"\xc1oct\xff\x02"
"""Neither MessagePack nor UTF-8 begins like this."""

MARK_BYTES: Final = len(CHECKED)

MAX_NUMBERING_BYTES = 16 << 10
"""Room for about 4,000 members. A method with more is not checked, because each call would carry them."""

_HEAD_BYTES: Final = MARK_BYTES + 2


def checked_head(numbering: bytes) -> bytes:
    """Return what precedes the calls of a method with this numbering; nothing if there is none."""
    if not 0 < len(numbering) <= MAX_NUMBERING_BYTES:
        return b""
    return CHECKED + len(numbering).to_bytes(2, "little") + numbering


def split_checked(command: bytes) -> tuple[bytes, bytes]:
    """Return the numbering and the plain call. For other bytes, return no numbering and these bytes."""
    if command[:MARK_BYTES] != CHECKED:
        return b"", command
    length = int.from_bytes(command[MARK_BYTES:_HEAD_BYTES], "little")
    end = _HEAD_BYTES + length
    return (command[_HEAD_BYTES:end], command[end:]) if length <= MAX_NUMBERING_BYTES else (b"", command)


def plain_calls(commands: list[bytes]) -> list[bytes]:
    """Return commands or queries without their numberings, for a node of 1.0 or 1.1."""
    return [split_checked(each)[1] if each[:MARK_BYTES] == CHECKED else each for each in commands]
