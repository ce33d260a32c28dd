"""A state machine and a fixture for tests of the queries that a blocking client sends on spare connections."""

import threading

import pytest

from octopii import CommandError
from octopii.client import direct
from octopii.machines import KvStateMachine
from tests.node.cluster import TIMEOUT


class Echo(KvStateMachine):
    """Answers "ECHO text" with the text, and "WAIT" once `may_answer` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.may_answer = threading.Event()
        self.waits = 0

    def query(self, command: bytes) -> bytes:
        """Return the result."""
        if command == b"WAIT":
            self.waits += 1
            while not self.may_answer.wait(0.01):
                pass
            return b"waited"
        if command == b"LARGE":
            return bytes(1 << 20)
        if command == b"REJECT":
            raise CommandError("no")
        return command[5:] if command.startswith(b"ECHO ") else super().query(command)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Dial after two queries, and let no delay of a busy host decide anything."""
    monkeypatch.setattr(direct, "QUERIES_BEFORE_DIALLING", 2)
    for name in ("PATIENCE_SECONDS", "DIAL_SECONDS", "PAUSE_SECONDS", "REDIAL_SECONDS"):
        monkeypatch.setattr(direct, name, TIMEOUT)
