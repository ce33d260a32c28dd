"""A state machine that finishes its queries in the background."""

from octopii.machine_api.background import BackgroundQuery, background_queries
from octopii.machines import CounterStateMachine


class Echo(BackgroundQuery):
    """Returns its query, and notes why it was interrupted."""

    def __init__(self, command: bytes) -> None:
        self.command, self.reason = command, ""

    def run(self, *, has_deadline: bool) -> bytes:
        """Return the query."""
        return self.command

    def interrupt(self, reason: str) -> None:
        """Note the reason."""
        self.reason = reason


class Echoing(CounterStateMachine):
    """Finishes every query in the background."""

    @background_queries
    def query(self, command: bytes) -> BackgroundQuery:
        """Begin to return the query."""
        return Echo(command)
