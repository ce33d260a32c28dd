"""A state machine whose commands wait until the test lets them continue."""

import threading

from octopii import StateMachine
from tests.node.cluster import TIMEOUT


class Gate(StateMachine):
    """Counts commands. `hold` makes it wait until `gate` is set."""

    def __init__(self) -> None:
        self.count = 0
        self.gate = threading.Event()
        self.entered = threading.Event()

    def apply(self, command: bytes) -> bytes:
        """Count, and wait if the command says so."""
        if command == b"hold":
            self.entered.set()
            assert self.gate.wait(TIMEOUT)
        self.count += 1
        return b"%d" % self.count

    def query(self, command: bytes) -> bytes:
        """Return the count."""
        return b"%d" % self.count

    def snapshot(self) -> bytes:
        """Return the count."""
        return b"%d" % self.count

    def restore(self, data: memoryview) -> None:
        """Restore the count."""
        self.count = int(bytes(data))
