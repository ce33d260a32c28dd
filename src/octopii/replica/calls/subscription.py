"""What all subscriptions have in common."""

import msgspec

from octopii.replica.core.actions import Origin
from octopii.wire.subscriptions import WINDOW_BYTES


class Subscription(msgspec.Struct, eq=False, kw_only=True):
    """A client's subscription. `unacknowledged` are the bytes of results that the client has not acknowledged."""

    origin: Origin
    request_id: int
    unacknowledged: int = 0
    is_blocked: bool = False
    """Whether `EventQueue` has not accepted a result, and the client has yet to read the events before it."""

    @property
    def has_room(self) -> bool:
        """Whether the node may send something."""
        return self.unacknowledged < WINDOW_BYTES and not self.is_blocked

    def acknowledge(self, size: int) -> bool:
        """The client has used results of `size` bytes. Return whether there is room again."""
        had_room = self.has_room
        self.unacknowledged = max(0, self.unacknowledged - size)
        return self.has_room and not had_room
