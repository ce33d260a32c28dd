"""The clock of a simulation, and its scheduled events.

Everything that happens is an event with a time. Events with the same time run in the order in which they were
scheduled. All random numbers come from one generator. So the seed determines the whole run.
"""

import heapq
import random
from collections.abc import Callable
from typing import Final

from octopii.sim.world.links import LinkConditions
from octopii.sim.world.trace import Trace

START_TIME = 100.0
"""Monotonic clock at the start of a simulation, in seconds."""


class NetworkConditions:
    """Network and timing parameters, which may change at any time. Times are in seconds, the rest probabilities."""

    def __init__(self) -> None:
        self.delay: tuple[float, float] = (0.0002, 0.002)
        self.job_time: tuple[float, float] = (0.0, 0.001)  # of a work item of the apply thread
        self.sync_time: tuple[float, float] = (0.0005, 0.002)
        self.loss: float = 0.0
        self.duplicate: float = 0.0
        self.reorder: float = 0.0
        self.breaks: float = 0.0
        self.link: LinkConditions | None = None
        """Latency and bandwidth between nodes; None means `delay`, and no limit. Clients always have `delay`."""


class Timeline:
    """The clock, the scheduled events, and the random numbers of a simulation."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng: Final = random.Random(seed)
        self.now: float = START_TIME
        self.conditions: Final = NetworkConditions()
        self.trace: Final = Trace()
        self.steps: int = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    @property
    def elapsed(self) -> float:
        """Seconds since the start of the simulation."""
        return self.now - START_TIME

    def at(self, delay: float, event: Callable[[], None]) -> None:
        """Schedule an event after a delay in seconds."""
        self._count += 1
        heapq.heappush(self._events, (self.now + delay, self._count, event))

    def between(self, span: tuple[float, float]) -> float:
        """Return a random value between two limits."""
        low, high = span
        return low + (high - low) * self.rng.random()

    def step(self) -> None:
        """Run the next event."""
        time, _, event = heapq.heappop(self._events)
        if time > self.now:
            self.now = time
        self.steps += 1
        event()

    def run(self, seconds: float) -> None:
        """Run all events of the next `seconds`."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.step()
        self.now = end

    def run_until(self, condition: Callable[[], bool], *, limit: float = 60.0, what: str = "") -> None:
        """Run events until `condition` is true. Raises `AssertionError` after `limit` seconds."""
        end = self.now + limit
        while not condition():
            assert self._events, "no more events"
            assert self._events[0][0] <= end, f"seed {self.seed}: still waiting for {what or condition} after {limit} s"
            self.step()
