"""A leader confirms its reads with only a quorum. If a member of that stalls, the leader soon asks all members."""

from octopii.raft import RawNode

FALLBACK_SECONDS = 0.005
"""Maximum seconds that a read waits for the chosen quorum alone. A slower network leads to one further round in each
heartbeat interval, and to no delay."""


class ReadFallback:
    """Times the heartbeat rounds that have left members out. Times are monotonic seconds."""

    def __init__(self, raft: RawNode) -> None:
        self._raft = raft
        self._round = 0  # the one that `next_wake` belongs to
        self.next_wake: float | None = None
        """When `poll` has to be called; None if no such round is in flight."""

    def poll(self, now: float) -> None:
        """Note a round that has begun or ended, and ask all members if one is late."""
        raft = self._raft
        if not raft.unasked_members:
            self.next_wake = None
        elif (number := raft.heartbeat_round) != self._round or self.next_wake is None:
            self._round, self.next_wake = number, now + FALLBACK_SECONDS
        elif now >= self.next_wake:
            raft.ask_all_members()
            self.next_wake = None
