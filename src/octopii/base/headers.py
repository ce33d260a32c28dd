"""The headers of a job or a command: a small map of texts that travels beside the arguments, for tracing.

Nodes store and count the encoded map, and never read it. It counts neither for idempotency keys nor for unique jobs.
Headers must not make a call or a job fail, so what does not fit or cannot be read is left out.
"""

from collections.abc import Mapping
from typing import Annotated, Final, TypeAlias

import msgspec

MAX_HEADER_BYTES = 1024
"""Maximum bytes of the encoded headers of one job or command. The W3C asks for room for 567 characters of context."""

Headers: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=MAX_HEADER_BYTES)]
"""A MessagePack map from names to texts, or empty."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(dict[str, str]).decode


def encode_headers(headers: Mapping[str, str]) -> bytes:
    """Encode headers, without the last ones if they do not all fit."""
    kept = dict(headers)
    while len(encoded := _encode(kept)) > MAX_HEADER_BYTES:
        kept.popitem()
    return encoded if kept else b""


def decode_headers(encoded: bytes) -> dict[str, str]:
    """Decode headers. Returns none for bytes that are no such map."""
    try:
        return _decode(encoded)
    except ValueError:
        return {}
