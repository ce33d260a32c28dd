"""What a leader knows of each member's log, and how fast it may send.

    PROBE      the leader guesses where the logs match; it sends one message at a time and waits for the response
    REPLICATE  the logs match up to `match`; several messages may be in flight, and `next` runs ahead of the responses
    SNAPSHOT   a snapshot is being sent; the leader sends no entries until it has arrived or failed

Invariant: match < next.
"""

import enum
from collections import deque
from typing import Final


class ProgressState(enum.Enum):
    """How the leader sends entries to a member."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


PROBE = ProgressState.PROBE
REPLICATE = ProgressState.REPLICATE
SNAPSHOTTING = ProgressState.SNAPSHOT


class Inflights:
    """The unanswered appends to one member, limited by number and bytes."""

    __slots__ = ("_bytes", "_max_bytes", "_max_messages", "_sent", "full")

    def __init__(self, *, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._sent: deque[tuple[int, int]] = deque()  # (last index, bytes) of each message
        self._bytes = 0
        self.full: bool = False
        """Whether the limit is reached. A single message may exceed the limit on bytes."""

    def __len__(self) -> int:
        return len(self._sent)

    @property
    def bytes(self) -> int:
        """Bytes of the entries in flight."""
        return self._bytes

    def add(self, last_index: int, size: int) -> None:
        """Add a message whose last entry is `last_index`."""
        assert not self.full
        self._sent.append((last_index, size))
        self._bytes += size
        self.full = len(self._sent) >= self._max_messages or self._bytes >= self._max_bytes

    def free_to(self, index: int) -> None:
        """Remove all messages up to `index`, which were answered."""
        sent = self._sent
        while sent and sent[0][0] <= index:
            self._bytes -= sent.popleft()[1]
            self.full = self._bytes >= self._max_bytes

    def clear(self) -> None:
        """Remove all messages."""
        self._sent.clear()
        self._bytes = 0
        self.full = False


class Progress:
    """The leader's view of one member."""

    __slots__ = (
        "inflights",
        "is_learner",
        "match",
        "next",
        "paused",
        "pending_snapshot",
        "probe_sent",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(self, *, match: int, next_index: int, is_learner: bool, inflights: Inflights) -> None:
        self.match: int = match
        self.next: int = next_index
        self.state: ProgressState = PROBE
        self.pending_snapshot: int = 0
        self.recent_active: bool = False
        self.paused: bool = False
        self.probe_sent: bool = False  # whether a probe at `next` was sent, and more entries follow
        self.sent_commit: int = 0
        self.is_learner: bool = is_learner
        self.inflights: Final = inflights

    def _become(self, state: ProgressState) -> None:
        self.state = state
        self.paused = self.probe_sent = False
        self.pending_snapshot = 0
        self.inflights.clear()

    def become_probe(self) -> None:
        """Probe where the logs match; after a snapshot, start at its end or later."""
        pending = self.pending_snapshot if self.state is SNAPSHOTTING else 0
        self._become(PROBE)
        self.next = max(self.match + 1, pending + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Start streaming entries after `match`."""
        self._become(REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Wait for a snapshot that ends at `index`."""
        self._become(SNAPSHOTTING)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def maybe_update(self, index: int) -> bool:
        """Record an acknowledgement up to `index`; return False if it is stale."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Record the rejection of an append after index `rejected`; return False if it is stale."""
        if self.state is REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            self.sent_commit = min(self.sent_commit, self.next - 1)
            return True
        # A probe is answered before the next one is sent, so a rejection of any other index is a late duplicate.
        if self.next - 1 != rejected or self.state is SNAPSHOTTING:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.paused = self.probe_sent = False
        return True

    @property
    def is_paused(self) -> bool:
        """Whether nothing may be sent now."""
        return self.paused or self.state is SNAPSHOTTING

    def sent(self, entries: int, size: int) -> None:
        """Record that an append with this many entries and bytes was sent."""
        if self.state is REPLICATE:
            if entries:
                self.next += entries
                self.inflights.add(self.next - 1, size)
            self.paused = self.inflights.full
        elif entries:
            self.paused = True
