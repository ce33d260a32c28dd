"""Reads without log entries (thesis, section 6.4): the leader confirms that it still leads, and returns an index.

Heartbeats are numbered in rounds. A read is confirmed by a round that started after the read arrived. Its index is the
commit index at the time of arrival. Reads that arrive during a round wait for the next one, so any number of them costs
one round. Responses to older rounds confirm nothing new.

Reads that arrive before the leader has committed an entry of its own term have to wait, because the leader may not know
the newest commit index until then (paper, section 8).
"""

import msgspec


class PendingRead(msgspec.Struct, frozen=True, gc=False):
    """One read: the node that asked, its context, and the index that the read has to wait for."""

    node_id: int
    context: bytes
    index: int = 0


class ReadQueue:
    """The pending reads of a leader, at most `max_pending`; empty on all other nodes."""

    def __init__(self, *, max_pending: int) -> None:
        self._max_pending = max_pending
        self._pending = 0
        self.round: int = 0
        self.confirmed_round: int = 0
        self.acked: dict[int, int] = {}
        self.postponed: list[PendingRead] = []  # before the first commit of the term
        self._gathering: list[PendingRead] = []  # for the next round
        self._in_flight: list[tuple[int, list[PendingRead]]] = []

    def reset(self) -> None:
        """Drop all reads on a new role or term; callers retry. Round numbers continue, so old responses stay old."""
        self.confirmed_round = self.round
        self.acked = {}
        self.postponed, self._gathering, self._in_flight, self._pending = [], [], [], 0

    def forget(self, node_id: int) -> None:
        """Drop the reads of one member."""
        self.postponed = [read for read in self.postponed if read.node_id != node_id]
        self._gathering = [read for read in self._gathering if read.node_id != node_id]
        self._in_flight = [
            (number, [read for read in reads if read.node_id != node_id]) for number, reads in self._in_flight
        ]
        self._pending = sum(map(len, [self.postponed, self._gathering, *(reads for _, reads in self._in_flight)]))

    def postpone(self, read: PendingRead) -> None:
        """Keep a read until the first commit of the term."""
        if self._pending < self._max_pending:
            self._pending += 1
            self.postponed.append(read)

    def take_postponed(self) -> list[PendingRead]:
        """Return the reads that waited for the first commit of the term."""
        held, self.postponed = self.postponed, []
        self._pending -= len(held)
        return held

    def add(self, read: PendingRead) -> bool:
        """Add a read; return whether the caller should start a round for it now."""
        if self._pending < self._max_pending:
            self._pending += 1
            self._gathering.append(read)
        return not self._in_flight

    @property
    def has_waiting(self) -> bool:
        """Whether reads are waiting for the next round."""
        return bool(self._gathering)

    def begin_round(self) -> int:
        """Start a round for all waiting reads; return its number."""
        self.round += 1
        if self._gathering:
            self._in_flight.append((self.round, self._gathering))
            self._gathering = []
        return self.round

    def confirm(self, number: int) -> list[PendingRead]:
        """Return the reads of round `number` and earlier ones, which a quorum has now confirmed."""
        self.confirmed_round = max(self.confirmed_round, number)
        done = [read for round_, reads in self._in_flight if round_ <= number for read in reads]
        self._in_flight = [pair for pair in self._in_flight if pair[0] > number]
        self._pending -= len(done)
        return done
