"""One holding of a lock, from its grant to its release, and the writes that depend on it.

A handle of a lock or election can be granted many times. Code that began under one grant has to keep seeing that one,
so the context of each task or thread records its own.
"""

import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import msgspec

from octopii.client.api.leases import LeaseHandle
from octopii.errors import LockLost, LockNotHeld
from octopii.store.messages import KeyRead
from octopii.typed.method import Fence, check_fence
from octopii.wire.conditions import LOCK_NOT_HELD
from octopii.wire.entries import ApplyFailedResult, CommandResult

MAX_HOLDINGS = 100
"""Maximum grants that a context records, because each call looks at all: the oldest ones, and the newest."""


class Grant(msgspec.Struct, eq=False):
    """A lock that was granted. `subject` names it in messages, and `key` is that of its attempt."""

    subject: str
    name: str
    token: int
    key: str
    lease: LeaseHandle
    is_released: bool = False

    def lost_error(self, kind: type[LockLost] = LockLost) -> LockLost:
        """Return the error for a grant whose lease is lost."""
        error = kind(
            f"{self.subject} with token {self.token} was lost: {self.lease.error}", name=self.name, token=self.token
        )
        error.__cause__ = self.lease.error
        return error

    def not_held_error(self) -> LockNotHeld:
        """Return the error for a write that the fence has stopped."""
        how = "released" if self.is_released else "lost"
        text = f"the write was not applied, because {self.subject} with token {self.token} was {how} before it"
        return LockNotHeld(text, name=self.name, token=self.token)

    @property
    def key_read(self) -> KeyRead:
        """The condition for a write of keys. The key of an attempt never changes, so its revision is the token."""
        return KeyRead(self.key, self.token)

    def check_result(self, result: CommandResult) -> None:
        """Raise `LockNotHeld` if the fence has stopped a command."""
        if type(result) is ApplyFailedResult and result.exception == LOCK_NOT_HELD:
            raise self.not_held_error()


def grant_from_fence(fence: Fence, *, may_be_repetition: bool = False) -> Grant:
    """Return the grant that a write depends on. Raises `LockNotHeld` if there is no need to ask the cluster.

    The repetition of a call is sent in any case, because its first try may have been applied.
    """
    grant: Grant = check_fence(fence)._grant()
    grant.lease.check_own()
    if not may_be_repetition and (grant.is_released or grant.lease.is_lost):
        raise grant.not_held_error()
    return grant


class Holding(msgspec.Struct, eq=False):
    """A grant as a context records it. `owner` is the task or thread that got it through `handle`.

    After `acquire`, another task or thread may be the one that releases it, or none. So only the record of a with
    block, which its end removes, keeps the lock and its client alive.
    """

    handle: "weakref.ref[object]"
    owner: object
    subject: str
    token: int
    lease: "weakref.ref[LeaseHandle]"
    block: Grant | None
    """The grant, if a with block holds it."""

    @property
    def is_held(self) -> bool:
        """Whether the lock is neither released nor lost."""
        lease = self.lease()
        return lease is not None and lease.is_renewed

    @property
    def is_needed(self) -> bool:
        """Whether the lock is held, or code of its with block may still ask for the grant."""
        return self.is_held if self.block is None else self.handle() is not None


_HOLDINGS: Final[ContextVar[tuple[Holding, ...]]] = ContextVar("octopii_holdings", default=())


def record_holding(handle: object, owner: object, grant: Grant, *, is_block: bool) -> None:
    """Note a new grant in the present context, in place of earlier ones of its handle."""
    others = find_holdings(lambda each: each.handle() is not handle and each.is_needed)
    block = grant if is_block else None
    holding = Holding(weakref.ref(handle), owner, grant.subject, grant.token, weakref.ref(grant.lease), block)
    _HOLDINGS.set((*others[: MAX_HOLDINGS - 1], holding))


def forget_holding(handle: object) -> None:
    """Remove a grant from the present context. Tasks and threads that began under it keep their copies."""
    _HOLDINGS.set(tuple(find_holdings(lambda each: each.handle() is not handle)))


def find_holdings(matches: Callable[[Holding], bool]) -> list[Holding]:
    """Return the grants of the present context that match."""
    return list(filter(matches, _HOLDINGS.get()))
