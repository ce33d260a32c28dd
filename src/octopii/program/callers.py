"""Refuses the calls of callers whose types this program would misread, or that would misread its results."""

import functools
from collections.abc import Callable
from typing import Final

from octopii.errors import CommandError
from octopii.state_machine import StateMachine
from octopii.typed import typed_methods
from octopii.typed.call_marks import CHECKED, MARK_BYTES, REFUSED, plain_calls, split_checked
from octopii.typed.commands import called_name, split_prefix
from octopii.typed.evolution.numbering import Numbering
from octopii.typed.evolution.shape_changes import changes_text
from octopii.version import CALLER_CHECKS_VERSION

MAX_REMEMBERED_NUMBERINGS = 1024
"""Numberings of callers that are not compared again: one for each method in each version of a caller."""


class CallerChecks:
    """Compares the numbering in a call with that of the method. It calls nothing of the state machine."""

    def __init__(self, state_machine: StateMachine) -> None:
        self._methods = typed_methods(state_machine)
        self._conflict: Final = functools.lru_cache(MAX_REMEMBERED_NUMBERINGS)(self._find_conflict)

    def guard(self, commands: list[bytes], cluster_version: Callable[[], int]) -> list[bytes]:
        """Return the commands as a leader logs them: each is a plain call, or a refused one."""
        for command in commands:
            if command[:MARK_BYTES] == CHECKED:
                break
        else:
            return commands
        if cluster_version() < CALLER_CHECKS_VERSION:
            return plain_calls(commands)
        return [self._guarded(command) for command in commands]

    def _guarded(self, command: bytes) -> bytes:
        try:
            return self.open_call(command)
        except CommandError as error:
            return REFUSED + str(error).encode(errors="replace")

    def open_call(self, command: bytes) -> bytes:
        """Return a call without its numbering. Raises `CommandError` if that conflicts with the method's."""
        numbering, plain = split_checked(command)
        if numbering:
            prefix, call = split_prefix(plain)
            name = prefix + (called_name(call) or "")
            if name in self._methods and (conflict := self._conflict(name, numbering)):
                raise CommandError(conflict)
        return plain

    def _find_conflict(self, name: str, numbering: bytes) -> str:
        conflicts = Numbering(self._methods[name]).conflicts(numbering)
        if not conflicts:
            return ""
        return (
            f"{name} was not run, because the caller's types differ from the cluster's, and values would be misread: "
            f"{changes_text(conflicts)}. Give the caller the types of the program that the cluster runs"
        )
