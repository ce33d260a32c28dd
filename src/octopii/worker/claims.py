"""When a worker claims, and what it sends. There is no input or output here, so the simulator runs the same code.

One claim is in flight at a time. It records outcomes, and takes as many jobs as there is room for. After one that has
found too few, the next is due when the cluster has news, or when an attempt ends.
"""

from collections import deque
from typing import Final

from octopii.jobs.messages import MAX_PAYLOAD_BYTES, Claim, Claimed, Outcome, Work

MAX_OUTCOME_BYTES = MAX_PAYLOAD_BYTES
"""Bytes of outcomes after which a claim takes no further one."""

OUTCOME_BYTES = 40
"""Bytes of an outcome beside its result and texts."""


class Claims:
    """The claims of one worker, under one lease after the other."""

    def __init__(self) -> None:
        self.outcomes: Final[deque[Outcome]] = deque()
        """Those that no reply has confirmed; at most one for each job that was claimed."""
        self.has_news: bool = False
        """Whether a claim is due even without room: for revoked jobs, to give some back, or for lack of a reply."""
        self._lease = self._sequence = self._revocations = 0
        self._may_find_jobs = False
        self._is_unanswered = self._is_repeated = False  # of the last claim

    def on_lease(self, lease: int) -> None:
        """The worker has registered under a new lease."""
        self._lease, self._revocations, self.has_news = lease, 0, True

    def on_work(self, work: Work) -> None:
        """The observed `GetWork` has another result."""
        self._may_find_jobs |= work.has_jobs
        self.has_news |= work.revocations != self._revocations
        self._revocations = work.revocations

    def is_due(self, room: int) -> bool:
        """Whether a worker with room for this many jobs has a reason to claim."""
        return bool(self.outcomes or self.has_news or self._is_unanswered or (self._may_find_jobs and room))

    def begin(self, running: list[int], room: int) -> Claim:
        """Return the next claim. `running` has the jobs whose code has not ended."""
        outcomes, kept, size = list[Outcome](), list[int](), 0
        for outcome in self.outcomes:
            if size > MAX_OUTCOME_BYTES:
                kept.append(outcome.job)
            else:
                outcomes.append(outcome)
                size += OUTCOME_BYTES + len(outcome.result) + 4 * (len(outcome.error) + len(outcome.traceback))
        self._sequence += 1
        self._may_find_jobs &= not room
        self.has_news, self._is_repeated, self._is_unanswered = False, self._is_unanswered, True
        return Claim(self._lease, self._sequence, outcomes, running + kept, room)

    def on_reply(self, claim: Claim, claimed: Claimed) -> list[int]:
        """Handle the reply to the last claim. Returns the jobs whose outcomes are known to have come too late."""
        self._is_unanswered = False
        self._may_find_jobs |= claimed.more and bool(claim.wanted)
        for _ in claim.outcomes:
            self.outcomes.popleft()
        return [] if self._is_repeated else claimed.refused  # an earlier try may have recorded them
