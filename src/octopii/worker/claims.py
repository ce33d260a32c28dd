"""When a worker claims, and what it sends. There is no input or output here, so the simulator runs the same code.

One claim is in flight at a time. It records outcomes, and takes as many jobs as there is room for. After one that has
found too few, the next is due when the cluster has news, or when an attempt ends.

Meanwhile, a worker with room lets a claim wait at the leader; see `replica/calls/waiting_claims.py`. That one borrows
the sequence number of the next claim, so the worker never has to wait for its end:

    it gets jobs, and the reply arrives    The worker starts them, and the number is used up.
    the next claim is applied first        The waiting one is obsolete.
    it gets jobs before the next claim     The worker ignores the reply, and the next claim returns the same attempts.
    it gets more jobs than fit by now      The same. The jobs beyond that claim's room keep their attempt.
    it gets jobs, and the reply is lost    `Work.handed` shows that, and makes the next claim due.
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec

from octopii.errors import Overloaded
from octopii.jobs.messages import MAX_PAYLOAD_BYTES, Claim, Claimed, Outcome, Work
from octopii.wire.entries import WaitingClaim
from octopii.wire.handshake import hash_names
from octopii.wire.requests import MAX_WAITING_TASKS, WAIT_SECONDS, JobsReply, WaitForJobs

MAX_OUTCOME_BYTES = MAX_PAYLOAD_BYTES
"""Bytes of outcomes after which a claim takes no further one."""

OUTCOME_BYTES = 40
"""Bytes of an outcome beside its result and texts."""

RENEW_SECONDS = WAIT_SECONDS / 2
"""Seconds after which a waiting claim is renewed."""

BUSY_SECONDS = 0.01
"""Seconds for which a worker that runs jobs lets no claim wait. Short jobs make the next claim due before that."""

FULL_SECONDS = 10.0
"""Seconds after which a worker asks again if the leader had too many waiting claims."""

_decode_claimed: Final = msgspec.msgpack.Decoder(Claimed).decode


class Claims:
    """The claims of one worker, under one lease after the other."""

    def __init__(self) -> None:
        self.outcomes: Final[deque[Outcome]] = deque()
        """Those that no reply has confirmed; at most one for each job that was claimed."""
        self.begun: Final[set[tuple[int, int]]] = set()
        """The job and the number of each attempt whose code may have begun, until the cluster knows of its end."""
        self.has_news: bool = False
        """Whether a claim is due even without room: for revoked jobs, to give some back, or for lack of a reply."""
        self._lease = self._sequence = self._revocations = 0
        self._may_find_jobs = False
        self._is_unanswered = self._is_repeated = False  # of the last claim
        self.next_wait: float = math.inf
        """When to call `maybe_wait` again at the latest."""
        self.handed: Claimed | None = None
        """What the waiting claim has got; see `take_handed`."""
        self._tasks = b""  # their hashes
        self._last_handed: int | None = None  # as in `Work`
        self._waits_for = 0  # the room that the leader knows of
        self._open_waits = 0  # requests without an end
        self._full_until = -math.inf

    def on_lease(self, lease: int, tasks: Sequence[str]) -> None:
        """The worker has registered under a new lease."""
        self._lease, self._revocations, self.has_news = lease, 0, True
        self._tasks, self._last_handed, self.handed = hash_names(tasks[:MAX_WAITING_TASKS]), None, None

    def on_work(self, work: Work) -> None:
        """The observed `GetWork` has another result."""
        self._may_find_jobs |= work.has_jobs
        self.has_news |= work.revocations != self._revocations
        self._revocations, self._last_handed = work.revocations, work.handed

    def is_due(self, room: int) -> bool:
        """Whether a worker with room for this many jobs has a reason to claim."""
        if self.outcomes or self.has_news or self._is_unanswered or self.handed or (self._may_find_jobs and room):
            return True
        return not self._open_waits and (self._last_handed or 0) > self._sequence

    def begin(self, running: list[int], room: int) -> Claim:
        """Return the next claim. `running` has the jobs whose code has not ended."""
        outcomes, kept, size = list[Outcome](), list[int](), 0
        for outcome in self.outcomes:
            self.begun.discard((outcome.job, outcome.attempt))
            if size > MAX_OUTCOME_BYTES:
                kept.append(outcome.job)
            else:
                outcomes.append(outcome)
                size += OUTCOME_BYTES + len(outcome.result) + len(outcome.numbering)
                size += 4 * (len(outcome.error) + len(outcome.traceback))
        self._sequence += 1
        self.handed, self._waits_for, self.next_wait = None, 0, math.inf
        self._may_find_jobs &= not room
        self.has_news, self._is_repeated, self._is_unanswered = False, self._is_unanswered, True
        goes_on = set(running)
        interrupted = sorted(each for each in self.begun if each[0] not in goes_on)
        return Claim(self._lease, self._sequence, outcomes, running + kept, room, interrupted)

    def on_reply(self, claim: Claim, claimed: Claimed) -> list[int]:
        """Handle the reply to the last claim. Returns the jobs whose outcomes are known to have come too late."""
        self._is_unanswered = False
        self.begun.difference_update(claim.interrupted or ())
        self._may_find_jobs |= claimed.more and bool(claim.wanted)
        for _ in claim.outcomes:
            self.outcomes.popleft()
        return [] if self._is_repeated else claimed.refused  # an earlier try may have recorded them

    # --- waiting claims -----------------------------------------------------------------------------------------------

    def maybe_wait(self, room: int, now: float, *, is_busy: bool) -> WaitForJobs | None:
        """Return a request to send, or None. Call it while no claim is due or in flight, and then `on_wait_ended`."""
        if self._last_handed is None or self._last_handed > self._sequence or not (room or self._waits_for):
            self.next_wait = math.inf
            return None
        if self.next_wait == math.inf:
            self.next_wait = max(now + BUSY_SECONDS * is_busy, self._full_until)
        if now < self.next_wait and self._waits_for in (0, room):
            return None
        self._waits_for, self.next_wait = room, now + RENEW_SECONDS
        self._open_waits += 1
        return WaitForJobs(0, WaitingClaim(self._lease, self._sequence + 1, room), self._tasks)

    def on_wait_ended(self, request: WaitForJobs, reply: object, now: float) -> None:
        """Handle the reply to such a request, or its error."""
        self._open_waits -= 1
        is_current = request.claim.worker == self._lease and request.claim.sequence == self._sequence + 1
        if isinstance(reply, Overloaded):
            self._full_until, self._waits_for, self.next_wait = now + FULL_SECONDS, 0, math.inf
        elif isinstance(reply, JobsReply) and is_current:
            self.handed = _decode_claimed(reply.claimed)

    def handed_jobs_fit(self, room: int) -> bool:
        """Whether to call `take_handed`. A worker has less room if it stops, or has lost a child process."""
        return self.handed is not None and len(self.handed.jobs) <= room

    def take_handed(self) -> Claimed:
        """Return `handed`, whose jobs the worker has to start now."""
        claimed, self.handed = self.handed, None
        assert claimed is not None
        self._sequence += 1
        self._waits_for, self.next_wait = 0, math.inf
        self._may_find_jobs |= claimed.more
        return claimed
