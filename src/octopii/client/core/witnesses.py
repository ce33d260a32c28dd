"""Linearizable reads in one round trip: the client asks followers for their term while the leader runs the query.

This is the argument of ReadIndex (Raft thesis, section 6.4), and it needs no clocks. If a quorum is still in the
leader's term after a read has begun, no later leader has committed anything before that read. Each side checks a part:

    the leader    It leads in that term, has committed in it, and is a quorum together with the *witnesses*. Each of
                  these is the process that the leader is connected to. Otherwise it refuses the query.
    the client    Each witness has replied to the question of this very read that it follows the leader in that term.
                  Otherwise the client drops the result.

A read that fails either check is repeated in the ordinary way. This module has no I/O; `client/witnesses.py` drives it.
"""

import math
from collections.abc import Iterable

from octopii.wire.requests import AskTerm, Done, Query, Reply, StoreQuery, WitnessedQuery, WitnessList

MAX_LOST_SECONDS = 0.05
"""Witnesses are dismissed when waiting for them has cost this much more than it has saved."""

MIN_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 60.0
"""Limits of the time between two searches for witnesses. It doubles until they have confirmed `USEFUL_READS`."""

USEFUL_READS = 1000


class WitnessCheck:
    """The witnesses of one client, and what they say about its current read."""

    def __init__(self) -> None:
        self.seated: dict[int, bytes] | None = None
        """By node id, the incarnation of each witness. None while reads take the ordinary way."""
        self.search_at: float = -math.inf
        """When to ask the leader for witnesses, if there are none."""
        self.awaited: set[int] = set()
        """The witnesses that have not confirmed the current read."""
        self._leader = 0
        self._confirmation = Done(0)  # the reply that each has to give
        self._retry_seconds = MIN_RETRY_SECONDS
        self._lost_seconds = 0.0
        self._reads = 0

    def begin_search(self, now: float) -> None:
        """The leader is being asked for a `WitnessList`."""
        if self._reads >= USEFUL_READS:
            self._retry_seconds = MIN_RETRY_SECONDS
        self.search_at = now + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, MAX_RETRY_SECONDS)
        self._lost_seconds = 0.0
        self._reads = 0

    def seat(self, listed: WitnessList, reached: Iterable[int]) -> None:
        """Use the listed processes to which the client has a connection, if they are enough."""
        seated = {each: listed.incarnations[each] for each in reached}
        self.seated = seated if len(seated) >= listed.needed > 0 else None
        self._leader = listed.leader
        self._confirmation = Done(0, listed.term)

    def begin(self, query: Query) -> tuple[WitnessedQuery, AskTerm]:
        """Return the requests for the leader and for each witness. No earlier query may have had this request id."""
        assert self.seated is not None
        self.awaited = set(self.seated)
        term = self._confirmation.index
        self._confirmation = Done(query.request_id, term)
        witnessed = WitnessedQuery(
            request_id=query.request_id,
            consistency=query.consistency,
            commands=query.commands,
            timeout_ns=query.timeout_ns,
            patience_ms=query.patience_ms,
            for_store=type(query) is StoreQuery,
            term=term,
            witnesses=self.seated,
        )
        return witnessed, AskTerm(query.request_id, self._leader)

    def on_reply(self, witness: int, reply: Reply) -> None:
        """Handle a message of a witness. A late reply to an earlier question confirms nothing."""
        if reply == self._confirmation:
            self.awaited.discard(witness)
        elif type(reply) is Done and reply.index != self._confirmation.index:
            self.dismiss()

    def finish(self, *, leader_seconds: float, further_seconds: float) -> bool:
        """Return whether the leader's result counts. The caller has waited for it, and then for the witnesses."""
        is_confirmed = self.seated is not None and not self.awaited
        # A round of heartbeats would have taken about as long as the leader's reply.
        lost = further_seconds - leader_seconds if is_confirmed else further_seconds + leader_seconds
        self._lost_seconds = max(0.0, self._lost_seconds + lost)
        self._reads += 1
        if self._lost_seconds > MAX_LOST_SECONDS:
            self.dismiss()
        return is_confirmed

    def dismiss(self) -> None:
        """Do without witnesses until the next search: the leader has refused them, or one is slow or gone."""
        self.seated = None
