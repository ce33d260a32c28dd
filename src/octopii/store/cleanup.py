"""Which commands of the built-in state pass while the cluster's memory or disks are full.

A command passes if it deletes data, or if a program needs it to keep what it has or to work off what is stored. Give
each new command a row in `IS_CLEANUP`; one without a row is refused. A node decides this before the command enters the
log, so the rules may differ between releases.
"""

from collections.abc import Callable
from typing import Final

from octopii.errors import CommandError
from octopii.jobs.messages import AddWorker, CancelJob, Claim, Enqueue, EnqueueMany, PauseQueue, RetryJob, Tick
from octopii.store.messages import EndLeases, Item, KeyChange, Write, decode_command
from octopii.store.store import is_attempt

IS_CLEANUP: Final[dict[type, bool]] = {
    EndLeases: True,
    Enqueue: False,
    EnqueueMany: False,
    AddWorker: True,
    Claim: True,  # it carries the outcomes, too
    Tick: True,  # a schedule makes one job at a time, and that job may be the one that deletes data
    CancelJob: True,
    RetryJob: True,
    PauseQueue: True,  # or a paused queue could not be worked off
}
"""For each command but `Write`, which depends on its changes."""

RENEWAL_BYTES = 256
"""Bytes that the value of a renewed key may have even if the old one had fewer, as a longer number needs."""


def is_cleanup(command: bytes, find_key: Callable[[str], Item | None]) -> bool:
    """Whether a command passes. `find_key` returns what a key holds at the moment."""
    try:
        decoded = decode_command(command)
    except CommandError:
        return False
    if not isinstance(decoded, Write):
        return IS_CLEANUP.get(type(decoded), False)
    if is_attempt(decoded):  # the program that deletes may need a lock, as each transaction of SQL does
        return True
    return not decoded.leases and all(each.value is None or _renews(each, find_key) for each in decoded.changes)


def _renews(put: KeyChange, find_key: Callable[[str], Item | None]) -> bool:
    """Whether a put only gives a key that would expire a new ttl."""
    old = find_key(put.key) if put.ttl else None
    return old is not None and old.lease > 0 and len(put.value or b"") <= max(len(old.value), RENEWAL_BYTES)
