"""Notices if a `__post_init__` replaces stored values during a restore. A deploy has then added or changed it.

A command cannot store such a record, so the program that wrote a snapshot encodes its blocks to the same bytes again.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

import msgspec

from octopii.machine_api.snapshot_options import RESTORE
from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.none_defaults import or_none
from octopii.typed.encoding.records import Record
from octopii.typed.encoding.stored_types import encode
from octopii.typed.evolution.defaults import is_plainly_constant
from octopii.typed.evolution.plain import decode_untyped
from octopii.typed.evolution.shapes import Shape, shape_with_records
from octopii.typed.evolution.stored_values import has_slot, slots, visit_encoded
from octopii.typed.leniency import warn_once
from octopii.typed.transactional import has_replicated_base, is_declared


def report_overwrites(where: str, owner: type, codec: Codec, stored: msgspec.Raw, decoded: Any) -> None:
    """Compare a block of a snapshot with what it was decoded to. `where` names the field, and `owner` is its class.

    Raises `ValueError` for a `Replicated` class unless the snapshot is of the same code, and for any transactional
    class in a strict deploy; `RestoreOptions` defines both. Otherwise it warns.
    """
    restore = RESTORE.get_for_any_clock()
    is_strict = has_replicated_base(owner) or (is_declared(owner) and restore.is_strict_deploy)
    for cls, name in _find_overwrites(codec, stored, decoded):
        advice = "Let it set the field only while that has its default, or declare a derived field with compare=False"
        if is_strict and not restore.is_same_code:
            raise ValueError(
                f"{where}: {cls.__name__}.__post_init__ would overwrite stored values of {name}. {advice}. If you want "
                "the new values, store them with a @migrates method"
            )
        warn_once(
            f"{where}: {cls.__name__}.__post_init__ has overwritten stored values of {name} during a restore. "
            f"{advice}. Once this program is active, only a backup has the earlier values"
        )


def _find_overwrites(codec: Codec, stored: msgspec.Raw, decoded: Any) -> Iterator[tuple[type, str]]:
    """Yield the class and the name of each field of a record that has lost a value."""
    # A default or a `__post_init__` may leave anything in a field, and a warning must not fail the restore.
    with contextlib.suppress(Exception):
        restored = codec.encode(decoded)
        if restored == bytes(stored) or _has_only_additions(decode_untyped(stored), decode_untyped(restored)):
            return
        shape, records = shape_with_records(codec.hint)
        before = _find_records(stored, shape)
        after = _find_records(restored, shape)
        for at, record in records.items():
            if not hasattr(record.cls, "__post_init__"):
                continue
            for slot, name in zip(slots(shape[at]), record.hints):
                old, new = ([each[slot] for each in found[at] if has_slot(each, slot)] for found in (before, after))
                if old and old != new and _is_overwritten(record, name, old, new):
                    yield record.cls, name


def _has_only_additions(old: Any, new: Any) -> bool:
    """Whether all stored values are still in their places. This keeps a deploy quick that has only added fields."""
    if type(old) is type(new) is dict:
        return old.items() <= new.items() or all(map(_has_only_additions, old.values(), map(new.get, old)))
    if type(old) is type(new) is list:
        return len(old) <= len(new) and all(map(_has_only_additions, old, new))
    return bool(old == new)


def _find_records(data: bytes | msgspec.Raw, shape: Shape) -> dict[int, list[Any]]:
    """Return the records in a block as MessagePack has them, by their nodes."""
    found = defaultdict(list)

    def visit(at: int, value: Any) -> Any:
        found[at].append(value)
        return value

    visit_encoded(data, shape, 0, visit)
    return found


def _is_overwritten(record: Record, name: str, old: list[Any], new: list[Any]) -> bool:
    """Whether a field has lost a value. As in a command, its default and a derived value may be replaced."""
    field = getattr(record.cls, "__dataclass_fields__", {}).get(name)
    if field and not field.compare:
        return False

    # Decoding both sides hides what other edits have changed, such as a wider type or a new field of an inner record.
    codec = Codec(or_none(record.hints[name]), name)
    before, after = (Counter(codec.encode(codec.decode(encode(each))) for each in values) for values in (old, new))
    default = record.default_factories().get(name)
    if default and is_plainly_constant(default):
        del before[codec.encode(codec.decode(codec.encode(default())))]
    return bool(before - after)
