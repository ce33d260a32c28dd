"""Decodes the arguments or the result of a job without its task. Unlike `payloads.py`, it needs no typed codec."""

import contextlib
from typing import Any, Final

import msgspec


class _AnyKey:
    """The key of a map, which is hashable whatever its value is."""

    def __init__(self, value: object) -> None:
        self.value = value


_decode_parts: Final = msgspec.msgpack.Decoder(
    list[msgspec.Raw] | dict[_AnyKey, msgspec.Raw], dec_hook=lambda _, value: _AnyKey(value)
).decode


def decode_untyped(encoded: bytes | msgspec.Raw) -> Any:
    """Decode arguments or a result without their types. A dict with records as keys becomes a list of pairs."""
    with contextlib.suppress(msgspec.DecodeError):
        return msgspec.msgpack.decode(encoded)
    parts = _decode_parts(encoded)
    if isinstance(parts, list):
        return list(map(decode_untyped, parts))
    pairs = [(key.value, decode_untyped(value)) for key, value in parts.items()]
    try:
        return dict(pairs)
    except TypeError:
        return pairs
