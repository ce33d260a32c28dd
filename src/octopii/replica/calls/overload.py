"""The decisions of `Throttle`: who is busy, and which calls are refused. They depend only on their arguments.

No forecast can tell a burst from the beginning of an overload. So nothing is refused until a call has waited for nearly
all of its timeout. That proves an overload, and from then on a `Shedder` keeps the queue short.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

OCCASIONAL_SECONDS = 1.0
"""A client whose recent calls need more time of the state machine than this is not an occasional one."""

RESERVE_SHARE = 0.1
"""The largest share of its timeout that a call loses to a wrong estimate, as after one long command."""

KEPT_SHARE = 0.1
"""Shedding leaves work for this share of the callers' timeout. It is also the time between two looks at the queue."""

BURST_SHARE = 0.01
"""Calls that arrive within this share of their timeout are one burst. The next may be far off, so it is kept whole."""

GROWTH_FACTOR = 1.1
"""A queue that grows by less between two looks only fluctuates."""

CALM_ROUNDS = 3
"""Rounds without growth that end the shedding. Refused callers try again soon, and would fill the queue once more."""

RETURN_SHARE = 0.2
"""If less of a queue is back one look after a cut, its callers may be pausing before they all try again."""


class Demand(NamedTuple):
    """The seconds of work in one call of a client, and in all of its recent calls."""

    per_call: float
    recent: float


def find_busy(demands: list[Demand]) -> list[bool]:
    """Return for each waiting client whether it is busy. An occasional one needs little, and far less than the mean."""
    per_call = sum(each.per_call for each in demands)
    recent = sum(each.recent for each in demands)
    factor = 2 * len(demands)
    return [
        each.recent > OCCASIONAL_SECONDS or (factor * each.recent > recent and factor * each.per_call > per_call)
        for each in demands
    ]


def is_hopeless(*, left: float, timeout: float, expected: float) -> bool:
    """Whether a call that has waited would end too late, if it has `left` seconds and probably needs `expected`."""
    return left <= min(expected, RESERVE_SHARE * timeout)


class Shedder:
    """Cuts off the old end of the queue of calls with one timeout, so that no backlog outlasts the overload.

    It sheds at every second look, and finds out in between whether the queue still grows. If it shed all the time, a
    fixed number of callers that each wait for their answer would look like an overload for ever.
    """

    def __init__(self, timeout: float, now: float) -> None:
        self._timeout = timeout
        self._calls_before: int | None = 0  # at the last look; None if that one has shed
        self._has_shed = False
        self._calls_at_cut = 0  # if the last round has cut the queue
        self.rounds_left: int = CALM_ROUNDS
        self.next_look: float = now

    def look(self, waiting: Iterable[tuple[float, float]], calls: int, now: float) -> float:
        """Return the time of arrival before which requests are refused.

        `waiting` has the time of arrival and the seconds of work of each request. Together they have `calls` calls.
        """
        self.next_look = now + KEPT_SHARE * self._timeout
        if not (calls or self._has_shed):  # a burst was only a little too long, so few callers will try again
            self.rounds_left = 0
            return -math.inf
        if self._calls_before is None:
            if calls < RETURN_SHARE * self._calls_at_cut:
                self.rounds_left = CALM_ROUNDS
            self._calls_at_cut = 0
            self._calls_before = calls
            return -math.inf

        has_grown = calls > GROWTH_FACTOR * self._calls_before
        self._calls_before = None
        self.rounds_left -= 1
        kept = 0.0
        for arrival, seconds in sorted(waiting, reverse=True):
            kept += seconds
            if kept > KEPT_SHARE * self._timeout:
                self._has_shed = True
                self._calls_at_cut = calls
                if has_grown:
                    self.rounds_left = CALM_ROUNDS
                return arrival - BURST_SHARE * self._timeout
        return -math.inf
