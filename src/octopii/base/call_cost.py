"""Estimates how long the state machine needs for a call of one client. Clients and nodes use the same estimate."""

import msgspec

HISTORY_CALLS = 8
"""The weight of all earlier calls against new ones. It is small, because a client's work can change at any time."""


class CallCost(msgspec.Struct):
    """A moving average of the `seconds` per call. Until the first measurement, that is a guess."""

    seconds: float = 0.0
    weight: int = 0

    def add(self, calls: int, microseconds: int) -> None:
        """Record that the state machine has run for this long, for these calls together."""
        total = self.weight + calls
        self.seconds = (self.seconds * self.weight + microseconds / 1e6) / total
        self.weight = total if total < HISTORY_CALLS else HISTORY_CALLS
