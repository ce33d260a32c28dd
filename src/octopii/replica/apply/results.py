"""Converts what a state machine returns or raises to a result."""

from typing import Final

from octopii.errors import CommandError
from octopii.replica.apply.state_machine_errors import exception_text
from octopii.wire.entries import ApplyFailedResult, CommandErrorResult, CommandResult, DeclaredErrorResult

REJECTED: Final = CommandErrorResult("")
"""What replicas compare of an error from cluster version 2 on. Two programs may word it differently."""


def command_error_result(error: CommandError) -> CommandResult:
    """Convert a `CommandError` to a result."""
    text = exception_text(error)
    return CommandErrorResult(text) if error.encoded_error is None else DeclaredErrorResult(text, *error.encoded_error)


def require_bytes(result: object) -> bytes:
    """Return a result as plain bytes. Raises `TypeError` for any other type."""
    if isinstance(result, (bytes, bytearray, memoryview)):
        return bytes(result)
    raise TypeError(f"apply() and query() have to return bytes, not {type(result).__name__}")


def without_local_texts(results: list[CommandResult]) -> list[CommandResult]:
    """Drop the texts of unexpected exceptions, which stay on this node."""
    return [ApplyFailedResult(each.exception) if type(each) is ApplyFailedResult else each for each in results]
