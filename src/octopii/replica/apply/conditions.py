"""Checks the conditions of a batch when its entry is applied, and keeps the result for its key.

A batch that does not run gets a result nevertheless, which its session caches like any other. So a refusal is final,
even if another copy of the batch follows in the log.

A typed result with records or enums is kept with the shape of its type, because no migration converts it.
"""

import functools
from collections.abc import Mapping
from typing import Any

import msgspec

from octopii.store.idempotency import IdempotencyTable, KeyRecord
from octopii.store.store import Store
from octopii.typed import Method
from octopii.typed.commands import called_name, split_prefix
from octopii.typed.shape_changes import harmful_changes
from octopii.typed.shapes import decode_shape, encode_shape, shape_from_type
from octopii.wire.conditions import KEY_REUSED, KEYS_FULL, LOCK_NOT_HELD, RESULT_NOT_KEPT
from octopii.wire.entries import ApplyFailedResult, BatchWithConditions, CommandResult

_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[tuple[CommandResult, bytes]] = msgspec.msgpack.Decoder(tuple[CommandResult, bytes])

Methods = Mapping[str, Method[..., Any]]
"""The typed methods of a program, as `typed_methods` returns them."""


def check_conditions(
    batch: BatchWithConditions, store: Store, now_ns: int, methods: Methods
) -> list[CommandResult] | None:
    """Return None if the batch has to run. Otherwise return its results: that of an earlier call, or a refusal.

    The repetition of a call that has run gets its result, even if its lock is no longer held.
    """
    results = _check_key(batch, store.idempotency, now_ns, methods)
    if results is None and batch.fence and not store.has_lease(batch.fence):
        return [ApplyFailedResult(LOCK_NOT_HELD)] * len(batch.commands)
    return results


def _check_key(
    batch: BatchWithConditions, table: IdempotencyTable, now_ns: int, methods: Methods
) -> list[CommandResult] | None:
    key = batch.key
    if key is None:
        return None
    record = table.find(key.id, now_ns)
    result: CommandResult
    if record is None:
        if table.make_room(key.max_keys, now_ns):
            return None
        result = ApplyFailedResult(KEYS_FULL, f"{key.max_keys}")
    elif key.command_hash != record.command_hash and not (key.request_hash and key.request_hash == record.request_hash):
        result = ApplyFailedResult(KEY_REUSED)
    elif not record.result:
        result = ApplyFailedResult(RESULT_NOT_KEPT, "rejected" if record.is_rejection else "applied")
    else:
        result, shape = _decoder.decode(record.result)
        if shape and not _can_read(shape, _shape_of_result(batch, methods)):
            result = ApplyFailedResult(RESULT_NOT_KEPT, "applied")
    return [result] * len(batch.commands)


def keep_result(
    batch: BatchWithConditions, table: IdempotencyTable, now_ns: int, methods: Methods, result: CommandResult
) -> None:
    """Record the key of a batch that has run."""
    if (key := batch.key) is not None:
        is_rejection = type(result) is not bytes
        kept = _encode((result, b"" if is_rejection else _shape_of_result(batch, methods)))
        table.add(KeyRecord(now_ns + key.ttl_ns, key.id, key.command_hash, key.request_hash, is_rejection, kept))


def _shape_of_result(batch: BatchWithConditions, methods: Methods) -> bytes:
    prefix, call = split_prefix(batch.commands[0])
    method = methods.get(prefix + (called_name(call) or ""))
    return b"" if method is None else _shape_with_names(method)


@functools.lru_cache
def _shape_with_names(method: Method[..., Any]) -> bytes:
    """Return the shape of a result type; empty if it has no fields or members, whose meaning could change."""
    try:
        shape = shape_from_type(method.result_type)
    except TypeError:  # the type cannot be encoded, so the method has no results
        return b""
    return encode_shape(shape) if any(node.kind in ("record", "enum", "flag") for node in shape) else b""


@functools.lru_cache
def _can_read(stored: bytes, own: bytes) -> bool:
    return bool(own) and not harmful_changes(decode_shape(stored), decode_shape(own), "")
