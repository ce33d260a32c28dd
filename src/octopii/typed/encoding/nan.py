"""Finds NaN, which breaks what sets and dicts rely on.

It has no order, so `sorted` leaves it wherever it was. Its hash is its address, which differs between members. And it
matches only the same object, which a snapshot cannot restore.
"""

import re
from collections.abc import Hashable
from decimal import Decimal
from typing import Any, Final

import msgspec

from octopii.machine_api.outbox import ACTIVE
from octopii.version import NAN_VERSION

NAN_CLASSES: Final = frozenset({float, Decimal})

_ENCODED_FLOAT: Final = re.compile(rb"\xcb[\x7f\xff](?!\xf0\0{6})[\xf0-\xff]")
"""The start of a MessagePack float with the highest exponent, unless it is infinite."""


_NAN: Final = object()
"""Stands for NaN, which equals nothing."""


def comparable(scalar: Hashable) -> Hashable:
    """Return a simple value as it is, but for any NaN one object that equals itself."""
    is_nan = scalar.is_nan() if isinstance(scalar, Decimal) else scalar != scalar
    return _NAN if is_nan else scalar


def has_nan_rules() -> bool:
    """Whether NaN gets special treatment. It does everywhere but in a command of an earlier cluster version."""
    outbox = ACTIVE.outbox
    return outbox is None or outbox.environment.cluster_version >= NAN_VERSION


def may_have_nan(payload: bytes) -> bool:
    """Whether an encoded value may contain NaN. This is quick, but text and bytes can look the same."""
    return b"NaN" in payload or _ENCODED_FLOAT.search(payload) is not None


def has_nan(key: Any) -> bool:
    """Whether a key or set item is NaN, or contains NaN."""
    plain = msgspec.to_builtins(key, builtin_types=[Decimal], enc_hook=str)
    if isinstance(plain, dict):
        return any(map(has_nan, plain.values()))
    if isinstance(plain, list | tuple):
        return any(map(has_nan, plain))
    return bool(plain != plain)
