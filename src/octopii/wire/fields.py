"""The query for the typed fields of the state machine, without its tables. It needs the same role as a snapshot.

It travels as a query of the built-in store, so it is as fresh as any query, and release 1.8 rejects it like any other
that it does not know:

    FIELDS_QUERY | checksum u64 | position u64          little-endian

Position 0 makes a new copy of the fields, and ignores the checksum. Any other continues the copy with that checksum.
"""

import struct
from typing import Final

import msgspec

from octopii.errors import CommandError

FIELDS_QUERY: Final = b"\xc1fields"
"""The store's own queries are MessagePack, which never uses this first byte."""

_ARGUMENTS: Final = struct.Struct("<QQ")


class FieldsPage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The result: a piece of a copy that has this XXH3-64 `checksum`, and `size` bytes."""

    checksum: int
    size: int
    data: bytes


def encode_fields_query(checksum: int, position: int) -> bytes:
    """Return the query for a page."""
    return FIELDS_QUERY + _ARGUMENTS.pack(checksum, position)


def decode_fields_query(query: bytes) -> tuple[int, int]:
    """Return the checksum and the position. Raises `CommandError`."""
    if len(query) != len(FIELDS_QUERY) + _ARGUMENTS.size:
        raise CommandError("a query for the fields needs a checksum and a position")
    return _ARGUMENTS.unpack_from(query, len(FIELDS_QUERY))
