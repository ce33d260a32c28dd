"""Sends the results of subscriptions, a limited number of bytes in each pass of the driver.

Thousands of subscriptions may share one large result, and each gets a copy of its own when its event is encoded. Making
all copies at once would delay the heartbeats, and exceed the memory of the connections even if their clients read.

So an event that cannot leave now waits here with a reference to its result. It counts for the subscription's window as
if it had been sent. Waiting therefore changes only when an event arrives: a watch does not fall back on the history,
which may be gone by then. The events of a client stay in order, and its replies to calls overtake them.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from octopii.replica.calls.subscription import Subscription
from octopii.replica.core.actions import ActionQueue, Origin
from octopii.replica.core.local_node import Connections, LocalClock
from octopii.wire.entries import CommandResult
from octopii.wire.requests import result_size
from octopii.wire.subscriptions import Event

MAX_PASS_BYTES = 1 << 20
"""Bytes of results after which events pause. Encoding and writing them takes a few milliseconds."""

PAUSE_SECONDS = 0.001
"""Length of that pause. It counts from the beginning of the pass, so it is usually over when the pass ends."""

SMALL_RESULT_BYTES = 1024
"""Bytes of a result that is sent without a look at the connection, unless other events of its client wait."""

MAX_WAITING_BYTES = 96 << 20
"""Bytes of waiting events from which a client with waiting events gets no further ones. A result counts once, however
many events share it."""

UNREAD_SHARE = 0.5
"""The share of that limit from which a client with a full connection gets none. The rest is for clients that read."""

WAITING_EVENT_BYTES = 256
"""Bytes that a waiting event uses in addition to its result."""


class EventQueue:
    """See the module's docstring."""

    def __init__(self, outbox: ActionQueue, clock: LocalClock, connections: Connections) -> None:
        self._outbox = outbox
        self._clock = clock
        self._connections = connections
        self.waiting: Final[dict[Origin, deque[tuple[Subscription, CommandResult | None]]]] = {}
        """The events of each client, the next client first. None is the place of a result that was not accepted."""
        self._references: dict[int, int] = {}  # by the `id` of a result
        self._waiting_bytes = 0
        self._sent_bytes = 0  # since the last pause
        self.paused_until: float = 0.0

    def send(self, subscription: Subscription, result: CommandResult) -> bool:
        """Send a result now or later. If this returns False, the subscription has no room until `release` says so."""
        origin = subscription.origin
        size = result_size(result)
        is_behind = origin in self.waiting
        is_full = (is_behind or size > SMALL_RESULT_BYTES) and self._connections.is_full(origin)
        if is_behind or is_full or self._clock.now < self.paused_until:
            events = self.waiting.setdefault(origin, deque())
            limit = UNREAD_SHARE * MAX_WAITING_BYTES if is_full else MAX_WAITING_BYTES
            # An error is always accepted, because it may be the last result of its subscription.
            if (is_behind or is_full) and self._waiting_bytes > limit and isinstance(result, bytes):
                subscription.is_blocked = True
                events.append((subscription, None))
                return False
            events.append((subscription, result))
            self._count(result, 1)
        else:
            self._reply(subscription, result, size)
        subscription.unacknowledged += size
        return True

    def release(self, on_room: Callable[[Subscription], None]) -> None:
        """Send waiting events until the next pause. Clients are served round robin, unless they have to read first."""
        for origin in list(self.waiting):
            if self._clock.now < self.paused_until:
                return
            if self._connections.is_full(origin):
                continue
            events = self.waiting.pop(origin)
            while events and self._clock.now >= self.paused_until:
                subscription, result = events.popleft()
                if result is None:
                    subscription.is_blocked = False
                    on_room(subscription)
                else:
                    self._count(result, -1)
                    self._reply(subscription, result, result_size(result))
            if events:
                self.waiting[origin] = events

    def discard(self, origin: Origin) -> None:
        """Drop the events of a client that has no subscription any more."""
        for _, result in self.waiting.pop(origin, ()):
            if result is not None:
                self._count(result, -1)

    def _reply(self, subscription: Subscription, result: CommandResult, size: int) -> None:
        self._outbox.reply(subscription.origin, Event(subscription.request_id, result))
        self._sent_bytes += size
        if self._sent_bytes >= MAX_PASS_BYTES:
            self._sent_bytes = 0
            self.paused_until = self._clock.now + PAUSE_SECONDS

    def _count(self, result: CommandResult, change: int) -> None:
        """Count the memory of an event that begins to wait (1) or stops waiting (-1)."""
        before = self._references.pop(id(result), 0)
        if after := before + change:
            self._references[id(result)] = after
        self._waiting_bytes += change * (WAITING_EVENT_BYTES + (0 if before and after else result_size(result)))
