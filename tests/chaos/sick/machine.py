"""A state machine whose commands can be delayed on one node, as by a log handler that blocks."""

import os
from pathlib import Path

from tests.chaos.machine import ChaosStateMachine
from tests.chaos.sick.delays import Delay

COMMAND = "command"

DIRECTORY_VARIABLE = "CHAOS_DELAYS"


class DelayedStateMachine(ChaosStateMachine):
    """The class for `octopii serve --state-machine`."""

    def __init__(self) -> None:
        super().__init__()
        self._delay = Delay(Path(os.environ[DIRECTORY_VARIABLE]), os.getpid(), COMMAND)

    def apply(self, command: bytes) -> bytes:
        self._delay.wait()
        return super().apply(command)
