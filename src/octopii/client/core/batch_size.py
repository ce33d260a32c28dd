"""Keeps batches short in time. A batch runs as a whole, so all other callers wait for it, and it expires as a whole."""

from octopii.base.call_cost import CallCost

BATCH_SECONDS = 0.05
"""For how long a batch should occupy the state machine. Its overhead is then negligible."""

FIRST_BATCH_CALLS = 8
"""Calls in a batch while their cost is unknown. Further batches follow at once, so this adds no round trip."""

CHEAP_SECONDS = 0.001
"""If each of a node's thousand clients makes one such call at a time, the calls wait for only a second."""


class BatchSize:
    """The size of a client's batches of commands, or of queries."""

    def __init__(self) -> None:
        self._cost = CallCost()
        self.calls: int = FIRST_BATCH_CALLS
        self.is_cheap: bool = False
        """Whether the calls cannot overload a node as long as the client makes one at a time."""

    def on_timeout(self) -> None:
        """Begin again with single calls. If the estimate is far too low, no results ever come in time to correct it."""
        self._cost = CallCost()
        self.calls = 1
        self.is_cheap = False

    def on_results(self, calls: int, microseconds: int) -> None:
        """Learn from a batch for which the state machine has run this long."""
        self._cost.add(calls, microseconds)
        seconds = self._cost.seconds
        self.is_cheap = seconds < CHEAP_SECONDS
        # Occasional cheap calls say nothing about an import that follows them, so only a size that is used grows.
        if calls >= FIRST_BATCH_CALLS or calls >= self.calls:
            self.calls += calls
        if self.calls * seconds > BATCH_SECONDS:
            self.calls = int(BATCH_SECONDS / seconds) or 1
