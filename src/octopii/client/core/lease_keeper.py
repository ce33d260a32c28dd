"""Keeps the leases of one client alive, and knows when the client can no longer rely on one.

The client sends one `KeepAlive` for all of its leases, `KEEP_ALIVES_PER_TTL` times in the shortest ttl. The leader
counts the ttl from the arrival of the last keep-alive, which is later than its sending. The client counts from the
first sending, and gives a lease up when `TRUSTED_PART` of the ttl has passed without an answer. So it knows that a
lease is lost before anyone else can see its keys deleted.
"""

import math
from collections.abc import Callable

import msgspec

from octopii.errors import LeaseEnded, Overloaded
from octopii.wire.requests import KeepAlive

KEEP_ALIVES_PER_TTL = 5
"""Keep-alives in the shortest time to live of all leases. Several may get lost."""

TRUSTED_PART = 0.9
"""Part of the ttl for which a client relies on a lease. The rest allows for clocks that run at different speeds."""

MAX_LEASES = 50_000
"""Maximum leases of one client. Each attempt to get a lock has one; keys can share theirs."""

MANY_LEASES = MAX_LEASES * 4 // 5
"""Leases above which a client warns, once. No node knows which leases are of the same client."""


class HeldLease(msgspec.Struct):
    """A lease of this client: it relies on it until `trusted_until`.

    Its user may read that from any thread, and so notices a loss even if the client's thread was paused.
    """

    lease: int
    ttl: float
    trusted_until: float = math.inf

    def confirm(self, sent_at: float) -> None:
        """Note the answer to a keep-alive that was first sent at this time."""
        self.trusted_until = max(self.trusted_until, sent_at + TRUSTED_PART * self.ttl)


def lost_error(held: HeldLease) -> LeaseEnded:
    """Return the error of a lease that the client can no longer rely on."""
    text = f"no node has confirmed the lease for {TRUSTED_PART * held.ttl:g} s, {TRUSTED_PART:.0%} of its ttl"
    return LeaseEnded(text, lease=held.lease)


class KeepAliveRound(msgspec.Struct, frozen=True):
    """A keep-alive without an answer yet: when it was first sent, and for which leases, by call id."""

    sent_at: float
    held: list[int]


class LeaseKeeper:
    """The leases of one client by the id of the call that holds each."""

    def __init__(self, warn: Callable[[str], None] | None = None) -> None:
        self._warn = warn
        self._held: dict[int, HeldLease] = {}
        self.rounds: dict[int, KeepAliveRound] = {}
        """Keep-alives in flight by the id of their call."""
        self._next_round = math.inf
        self._first_loss = math.inf  # no lease is lost before this time
        self.next_wake: float = math.inf
        """When `take_lost` and `begin_round` are due."""

    def hold(self, call_id: int, held: HeldLease, now: float) -> None:
        """Keep a lease alive. Its creation is sent now or later. Raises `Overloaded`."""
        if len(self._held) >= MAX_LEASES:
            raise Overloaded(f"the client has {MAX_LEASES} leases; use one lease for several keys", limit="max_leases")
        held.trusted_until = now + TRUSTED_PART * held.ttl
        self._held[call_id] = held
        if len(self._held) > MANY_LEASES and (warn := self._warn) is not None:
            self._warn = None
            warn(f"the client has {len(self._held):,} of at most {MAX_LEASES:,} leases; use one lease for several keys")
        self._first_loss = min(self._first_loss, held.trusted_until)
        self._next_round = min(self._next_round, now + held.ttl / KEEP_ALIVES_PER_TTL)
        self.next_wake = min(self._first_loss, self._next_round)

    def release(self, call_id: int) -> None:
        """Never renew a lease again."""
        self._held.pop(call_id, None)

    def take_all(self) -> list[int]:
        """Forget all leases, and return their calls."""
        held, self._held, self.next_wake = list(self._held), {}, math.inf
        return held

    def renew_now(self, now: float) -> None:
        """Make a keep-alive due, unless one is on its way."""
        if self._held and not self.rounds:
            self._next_round = self.next_wake = now

    def take_lost(self, now: float) -> list[tuple[int, LeaseEnded]]:
        """Forget the leases that the client can no longer rely on; return their calls, each with its error."""
        if now < self._first_loss:
            return []
        lost = [(call_id, held) for call_id, held in self._held.items() if held.trusted_until <= now]
        for call_id, _ in lost:
            del self._held[call_id]
        self._first_loss = min((held.trusted_until for held in self._held.values()), default=math.inf)
        self.next_wake = min(self._first_loss, self._next_round)
        return [(call_id, lost_error(held)) for call_id, held in lost]

    def begin_round(self, now: float) -> tuple[KeepAlive, float] | None:
        """Return the keep-alive that is due, with its deadline; then call `sent`."""
        if now < self._next_round:
            return None
        if not self._held:
            self._next_round = self.next_wake = math.inf
            return None
        self._next_round = now + min(held.ttl for held in self._held.values()) / KEEP_ALIVES_PER_TTL
        self.next_wake = min(self._first_loss, self._next_round)
        deadline = max(held.trusted_until for held in self._held.values())
        return KeepAlive(0, [held.lease for held in self._held.values()]), deadline

    def sent(self, call_id: int, now: float) -> None:
        """The keep-alive of `begin_round` is on its way."""
        self.rounds[call_id] = KeepAliveRound(now, list(self._held))

    def on_answer(self, call_id: int) -> None:
        """The leader has confirmed a keep-alive. A lease that was given up stays so."""
        answered = self.rounds.pop(call_id)
        for number in answered.held:
            held = self._held.get(number)
            if held is not None:
                held.confirm(answered.sent_at)
