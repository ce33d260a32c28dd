"""The clients of a simulated cluster. A `Workload` chooses their calls, and a `WorkloadClient` makes them.

For your own workload, derive from `Workload` and override what you need. Only `command` is required.
"""

import random
from collections.abc import Sequence
from typing import Any

from octopii.client.core.protocol import unwrap_result
from octopii.errors import CallTimeout, NotApplied
from octopii.sim.checks.history import Operation, Query
from octopii.sim.checks.models import Model
from octopii.sim.world.client import ClientCall, SimulatedClient
from octopii.sim.world.node import World
from octopii.state_machine import as_bytes
from octopii.wire.requests import Consistency

TIMEOUTS = (0.5, 2.0, 5.0)
"""Timeouts of calls, in seconds. The short ones expire whenever the leader is lost."""

BURST_SECONDS = 0.012
BURST_PAUSE_SECONDS = 0.0007
"""Length of a burst, and the time between its commands. A leader defers the entries of spare members twice in it."""

MAX_OPEN_CALLS = 8
"""Maximum number of open calls of one client. At the limit it waits."""


class Workload:
    """The calls of the clients, and checks of the state machines in quiet phases.

    Use only the `rng` that is passed for random choices, so that the seed determines the run.
    """

    query_share: float = 0.3
    """The share of calls that are queries, if there are any."""

    model: Model | None = None
    """A model of the state machine, with which the history is checked at the end. None means no check."""

    def command(self, rng: random.Random) -> bytes:
        """Return the next command to propose. Text is encoded as UTF-8, as in a cluster."""
        raise NotImplementedError(f"{type(self).__name__} must define command(), which returns the next command")

    def query(self, rng: random.Random) -> bytes | None:
        """Return the next query, or None if the state machine has no queries."""
        return None

    def final_queries(self) -> Sequence[bytes]:
        """Return queries for the end of the run, after all faults. Their results are part of the history."""
        return ()

    def check_states(self, states: Sequence[Any]) -> None:
        """Check the state machines of all members in the quiet phase of each round. Raise an exception if one is wrong.

        At this time, all of them have applied the same commands.
        """

    def check_history(self, history: Sequence[Operation], states: Sequence[Any]) -> None:
        """Check all calls with their results, and the final states. Raise an exception if they do not match."""


class WorkloadClient:
    """One client, which makes calls from `begin` until `end`."""

    def __init__(
        self,
        world: World,
        number: int,
        client: SimulatedClient,
        *,
        workload: Workload,
        pause: float,
        rng: random.Random,
        timeouts: Sequence[float] = TIMEOUTS,
        stale_share: float = 0.0,
    ) -> None:
        self.number = number
        self.client = client
        self.history: list[Operation] = []
        self.call_count: int = 0
        self._world = world
        self._workload = workload
        self._pause = pause
        self._timeouts = timeouts
        self._stale_share = stale_share
        self._rng = rng
        self._query_share = rng.choice((workload.query_share, workload.query_share, 0.95))  # some clients mostly query
        self._open = 0
        self._first_call = 0  # index of the first call to the current cluster
        self._round = 0

    def begin(self) -> None:
        """Start making calls."""
        self._round += 1
        self._next(self._round)

    def end(self) -> None:
        """Stop making calls. Open ones continue."""
        self._round += 1

    @property
    def is_idle(self) -> bool:
        """Whether every call has ended."""
        return not self._open

    def _next(self, round_number: int) -> None:
        if self._round != round_number:
            return
        rng = self._rng
        if self._open < MAX_OPEN_CALLS:
            self.call(timeout=rng.choice(self._timeouts))
        self._world.at(rng.expovariate(1 / self._pause), lambda: self._next(round_number))

    def burst(self, seconds: float) -> None:
        """Propose commands in quick succession for this time."""
        if seconds <= 0:
            return
        if self._open < MAX_OPEN_CALLS:
            self.propose(timeout=self._rng.choice(self._timeouts))
        self._world.at(BURST_PAUSE_SECONDS, lambda: self.burst(seconds - BURST_PAUSE_SECONDS))

    def call(self, *, timeout: float) -> None:
        """Make one call that the workload chooses."""
        rng, workload = self._rng, self._workload
        if rng.random() < self._query_share:
            query = workload.query(rng)
            if query is not None:
                query = self._encode("query", query)
                consistency = Consistency.LEASE if rng.random() < 0.4 else Consistency.LINEARIZABLE
                if self._stale_share and rng.random() < self._stale_share:
                    consistency = Consistency.STALE
                self.query(query, consistency, timeout=timeout)
                return
        self.propose(timeout=timeout)

    def propose(self, *, timeout: float) -> ClientCall:
        """Propose one command or a few."""
        count = self._rng.choice((1, 1, 1, 1, 3))
        commands = [self._encode("command", self._workload.command(self._rng)) for _ in range(count)]
        call = self.client.propose(*commands, timeout=timeout)
        self._track(call)
        return call

    def query(self, query: bytes, consistency: Consistency, *, timeout: float) -> ClientCall:
        """Make a query."""
        call = self.client.query(consistency, command=query, timeout=timeout)
        self._track(call)
        return call

    def _encode(self, method: str, given: object) -> bytes:
        """Return a value of the workload as bytes. Raises `TypeError` with the name of the workload."""
        if not isinstance(given, bytes | bytearray | memoryview | str):
            name = type(self._workload).__name__
            raise TypeError(f"{name}.{method}() returned {given!r:.100}, which is neither bytes nor str")
        return as_bytes(given)

    @property
    def calls_of_cluster(self) -> list[ClientCall]:
        """The calls that the current cluster may have received."""
        return self.client.calls[self._first_call :]

    def full_history(self) -> list[Operation]:
        """Return the finished calls, and the open ones, which may or may not have been applied."""
        open_calls = [
            _operation(self.number, call, None, command, None)
            for call in self.calls_of_cluster
            if not call.done and call.consistency is None
            for command in call.commands
        ]
        return self.history + open_calls

    def on_new_cluster(self) -> None:
        """Handle the start of a new cluster without data. Open calls may still be applied there."""
        self.history = []
        calls = self.client.calls
        open_calls = [call for call in self.calls_of_cluster if not call.done]
        calls[self._first_call :] = [call for call in self.calls_of_cluster if call.done] + open_calls
        self._first_call = len(calls) - len(open_calls)
        for call in open_calls:
            call.started_at = self._world.now

    # --- results ------------------------------------------------------------------------------------------------

    def _track(self, call: ClientCall) -> None:
        self.call_count += 1
        self._open += 1
        if call.done:
            self._on_end(call)
        else:
            call.on_end = self._on_end

    def _on_end(self, call: ClientCall) -> None:
        self._open -= 1
        if call.consistency is Consistency.STALE:
            return  # it has no place in a linearizable history; `Checker` has compared the state that it shows
        is_query = call.consistency is not None
        requests = [Query(command) if is_query else command for command in call.commands]
        if call.error is None:
            assert isinstance(call.result, list)
            for request, result in zip(requests, call.result, strict=True):
                outcome = unwrap_result(result)
                if not (is_query and isinstance(outcome, CallTimeout)):  # an interrupted query shows no state
                    self._record(call, request, outcome)
        elif not is_query and not isinstance(call.error, NotApplied):
            for request in requests:
                self.history.append(_operation(self.number, call, None, request, None))

    def _record(self, call: ClientCall, request: bytes, result: object) -> None:
        self.history.append(_operation(self.number, call, call.ended_at, request, result))


def _operation(client: int, call: ClientCall, returned: float | None, request: bytes, result: object) -> Operation:
    return Operation(client=client, invoked=call.started_at, returned=returned, request=request, result=result)
