"""Tells the checks of typed state machines from the user's own exceptions."""

from typing import Final

from octopii.errors import CommandError
from octopii.interpreter import error_origin
from octopii.typed import machine, method
from octopii.typed.commands import UnknownCommand
from octopii.typed.version1 import state, values

_CHECKS: Final = {
    method.__name__: CommandError,  # arguments
    machine.__name__: TypeError,  # undeclared attributes
    state.__name__: TypeError,  # the maxlen of a deque
    values.__name__: TypeError,  # stored values
}
"""Which module raises what for a failed check. A subclass would change the results, which have the type's name."""


def is_failed_check(error: BaseException) -> bool:
    """Whether Octopii has raised this exception to reject a command, under the rules of cluster version 1."""
    origin = error_origin(error)
    return type(error) is UnknownCommand or (origin is not None and type(error) is _CHECKS.get(origin.module))
