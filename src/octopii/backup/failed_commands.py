"""Notices the commands that fail unexpectedly in a replay outside a node.

Such an exception is usually the result that the cluster has acknowledged. But this host may also lack a font, a package
or a variable that the nodes had, and the command's writes are then missing. Only a receipt tells these cases apart.
"""

from octopii.base.log_text import one_line
from octopii.program import call_name
from octopii.replica.apply.state_machine_errors import exception_text
from octopii.state_machine import StateMachine

MAX_TEXT_CHARACTERS = 200
"""Characters that are kept of the text of each exception. All commands of a replay may fail."""


class FailedCommands:
    """The commands of a state machine that have raised something other than a `CommandError`."""

    def __init__(self, state_machine: StateMachine) -> None:
        self._state_machine = state_machine
        # By index and position, because a replay that cannot follow a deploy begins again.
        self._failures: dict[tuple[int, int], str] = {}

    def on_failure(self, command: bytes, error: BaseException) -> None:
        """Note the command that has just run."""
        clock = self._state_machine.clock
        self._failures[clock.index, clock.octopii_environment.position] = _describe(command, error)

    def describe_after(self, checked_index: int) -> str:
        """Return a warning about the failures after the last entry that a receipt confirms; empty if there are none."""
        places = [(index, position) for index, position in self._failures if index > checked_index]
        if not places:
            return ""
        first = min(places)
        commands = "1 replayed command" if len(places) == 1 else f"{len(places):,} replayed commands"
        return (
            f"{commands} without a receipt raised something other than a CommandError, first in entry {first[0]}: "
            f"{self._failures[first]}; if that did not happen in the cluster, this state lacks acknowledged writes: "
            "give this host the packages, files and variables that the nodes had, and export again, or restore "
            "again into empty data directories"
        )


def _describe(command: bytes, error: BaseException) -> str:
    description = f"{call_name(command) or 'apply'}() raised {type(error).__name__}"
    if text := exception_text(error):
        description += f": {text[:MAX_TEXT_CHARACTERS]}"
    return one_line(description)
