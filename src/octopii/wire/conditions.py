"""The conditions that a client can attach to a command, and the results of a command that they keep from running.

Such a result is an `ApplyFailedResult`. Its name has a dot, so no exception of a state machine has the same.
"""

import re
from typing import Annotated

import msgspec
from msgspec import Meta

from octopii.errors import (
    MAX_IDEMPOTENCY_KEY_CHARACTERS,
    IdempotencyKeyReused,
    OctopiiError,
    Overloaded,
    ResultNotKept,
)
from octopii.wire.entries import ApplyFailedResult, Number, Principal, ShortHash

KEY_REUSED = "octopii.IdempotencyKeyReused"

KEYS_FULL = "octopii.IdempotencyKeysFull"
"""The text is the leader's `max_idempotency_keys`, and when the next key expires. Sessions of 1.1 lack the latter."""

_NEXT_EXPIRY = re.compile(r"; the next key expires in (\d{1,12}) s$")

RESULT_NOT_KEPT = "octopii.ResultNotKept"
"""The text is "applied" or "rejected"."""

LOCK_NOT_HELD = "octopii.LockNotHeld"
"""The caller makes the exception, because only it knows the lock."""


class IdempotencyKey(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A key, as its caller has chosen it.

    A node that calls for a client of HTTP names it in `principal`; with TLS, the field counts only from members.
    `request_hash` identifies the text or the typed call that the command was built from, if any. Two calls are the same
    if their commands are equal or these hashes: tries may differ in a default such as `uuid4`, or in their prefix.
    """

    key: Annotated[str, Meta(min_length=1, max_length=MAX_IDEMPOTENCY_KEY_CHARACTERS)]
    principal: Principal = ""
    request_hash: ShortHash = b""


class Conditions(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What has to hold for a command to run. A node ignores fields that it does not know, so a new one needs a new
    cluster version. `fence` is the lease of a lock that has to exist, or 0.
    """

    key: IdempotencyKey | None = None
    fence: Number = 0


def keys_full(max_keys: int, seconds: int) -> ApplyFailedResult:
    """Return the result for a key without room."""
    return ApplyFailedResult(KEYS_FULL, f"{max_keys}; the next key expires in {seconds} s")


def error_from_condition(result: ApplyFailedResult) -> OctopiiError | None:
    """Return the exception for a command that a condition has kept from running; None for any other result."""
    if result.exception == KEY_REUSED:
        return IdempotencyKeyReused(
            "the idempotency key was already used for another command or other arguments; repeat that call unchanged, "
            "or use a new key"
        )
    if result.exception == KEYS_FULL:
        expiry = _NEXT_EXPIRY.search(result.text)
        return Overloaded(
            f"too many idempotency keys: none has expired (max_idempotency_keys = {result.text}); try again later, "
            "or raise the setting on all nodes; a lower idempotency_ttl frees future keys sooner",
            limit="max_idempotency_keys",
            retry_after=float(expiry[1]) if expiry else None,
        )
    if result.exception == RESULT_NOT_KEPT:
        return ResultNotKept(
            f"the first call with this idempotency key was {result.text}, but its result has been displaced by newer "
            "ones, or a deploy has changed its type; it was not run again, so query the state",
            was_rejected=result.text == "rejected",
        )
    return None
