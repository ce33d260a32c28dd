"""The claims of an idle worker, connected to a table of jobs without a cluster."""

import msgspec

from octopii.jobs.messages import Claimed, GetWork, Work
from octopii.version import CLUSTER_VERSION
from octopii.worker.claims import Claims
from tests.jobs.tables import Table


class Pair:
    """A table, and the claims of one worker that has found no job."""

    def __init__(self, version: int = CLUSTER_VERSION) -> None:
        self.table, self.claims = Table(version=version), Claims()
        self.lease = self.table.join()
        self.claims.on_lease(self.lease, ["task"])
        self.claim()
        self.observe()

    def observe(self) -> None:
        """Tell the worker the result of its observed query."""
        self.claims.on_work(self.table.query(GetWork(self.lease), Work))

    def claim(self, room: int = 2, running=()) -> list[tuple[int, int]]:
        """Apply the next claim, and return its jobs with their attempts."""
        claim = self.claims.begin(list(running), room)
        self.claims.on_reply(claim, claimed := self.table.apply(claim, Claimed))
        return [(job.id, job.attempt) for job in claimed.jobs]

    def wait(self, room: int = 2, now: float = 0.0, *, is_busy: bool = False):
        """Return the request that the worker sends now, or None."""
        return self.claims.maybe_wait(room, now, is_busy=is_busy)

    def run(self, request) -> bytes | None:
        """Apply the claim of a request."""
        return self.table.built_in.run_claim(*msgspec.structs.astuple(request.claim))
