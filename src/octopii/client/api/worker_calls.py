"""`WorkerCalls`: all that a worker and its schedules ask of their client or node."""

import math
from collections.abc import AsyncGenerator, Callable
from typing import Final

import msgspec

from octopii.client.api.calls import Operation, has_ended
from octopii.client.api.jobs import JobCalls
from octopii.client.api.leases import LeaseHandle
from octopii.client.api.locks import default_holder, find_default_ttl
from octopii.errors import OctopiiError, TtlTooShort
from octopii.jobs.messages import (
    MAX_NAME_CHARACTERS,
    AddWorker,
    Claim,
    Claimed,
    DeclaredTask,
    GetSchedule,
    GetWork,
    ScheduleRecord,
    Tick,
    Work,
)
from octopii.wire.requests import WAIT_SECONDS, WaitForJobs

_decode_claimed: Final = msgspec.msgpack.Decoder(Claimed).decode
_decode_work: Final = msgspec.msgpack.Decoder(Work | None).decode
_decode_schedule: Final = msgspec.msgpack.Decoder(ScheduleRecord | None).decode


class WorkerCalls(JobCalls):
    """Users never see this class. `jobs/messages.py` explains the commands."""

    @property
    def server(self) -> str:
        """The address that spans name; empty for a node in this process."""
        return self._calls._server

    def has_ended(self, error: OctopiiError) -> bool:
        """Whether an error means that all later calls fail too."""
        return has_ended(self._calls, error)

    async def join(
        self, tasks: list[DeclaredTask], previous: int, rank: int, *, ttl: float | None, max_blocked: float | None
    ) -> tuple[LeaseHandle, int]:
        """Register under a new lease, and return it with the rank. The default `ttl` follows the cluster's minimum."""
        seconds, name = ttl or await find_default_ttl(self._calls, None), default_holder()[-MAX_NAME_CHARACTERS:]
        while True:
            lease = LeaseHandle(self._calls, seconds, None, max_blocked=max_blocked, subject="the lease of the worker")
            lease.hold()
            try:
                return lease, await self.register(AddWorker(lease.id, lease.ttl, name, tasks, previous, rank))
            except BaseException as error:
                lease.release()
                if not isinstance(error, TtlTooShort) or ttl is not None:
                    raise
                seconds = self._calls._lock_users.minimum_ttl = error.minimum

    async def register(self, command: AddWorker) -> int:
        """Add a worker whose lease the caller holds, and return its rank."""
        return int(msgspec.msgpack.decode(await self._command(command, None)))

    async def claim(self, claim: Claim, timeout: float | None = None) -> Claimed:
        """Record outcomes, and take jobs."""
        claimed: Claimed = _decode_claimed(await self._command(claim, timeout))
        return claimed

    def wait_for_jobs(self, request: WaitForJobs, on_end: Callable[[object], None]) -> None:
        """Send a claim ahead. `on_end` gets the reply or an error. The request is not repeated."""
        operation = Operation[None](
            lambda protocol, now: protocol.request(request, deadline=now + 2 * WAIT_SECONDS, is_limited=False),
            lambda _: None,
        )
        self._calls._start(operation, on_end)

    async def tick(self, tick: Tick) -> float:
        """Move a schedule on, and return the cluster's date."""
        return float(msgspec.msgpack.decode(await self._command(tick, None)))

    def observe_work(self, lease: int, timeout: float = math.inf) -> AsyncGenerator[Work | None, None]:
        """Yield the news for a worker, or None once its lease has ended. `timeout` is that of the first result."""
        return self._subscribe(GetWork(lease), _decode_work, timeout)

    def observe_schedule(self, task: str) -> AsyncGenerator[ScheduleRecord | None, None]:
        """Yield the schedule of a task now, and whenever it has changed."""
        return self._subscribe(GetSchedule(task), _decode_schedule, math.inf)
