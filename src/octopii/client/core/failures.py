"""Results and errors as the user gets them."""

from collections.abc import Mapping

from octopii.errors import (
    ApplyFailed,
    CallTimeout,
    CommandError,
    ConnectionLost,
    OctopiiError,
    QueryNotSupported,
    QueueEmpty,
)
from octopii.wire.entries import ApplyFailedResult, CommandErrorResult, CommandResult, DeclaredErrorResult
from octopii.wire.requests import INTERRUPTED, MEMORY_FULL, Failure, FailureKind

MAX_REASONS = 5
"""Maximum number of addresses in an error message."""


def format_reasons(unreachable: Mapping[str, str]) -> str:
    """Format unreachable addresses and their reasons in one line."""
    return "; ".join([f"{address}: {reason}" for address, reason in unreachable.items()][-MAX_REASONS:])


def lost_before(refusal: OctopiiError | None) -> ConnectionLost:
    """Return the error for a call that was sent, and that no node accepts again."""
    error = ConnectionLost(
        "the connection was lost before the reply arrived, and no node accepts the call again"
        + (f": {refusal}" if refusal else "")
    )
    error.__cause__ = refusal
    return error


def may_pass_alone(failure: Failure) -> bool:
    """Whether some calls of a refused batch may be accepted by themselves: they are smaller, or they clean up."""
    if failure.kind is FailureKind.DISK_FULL or failure.detail == MEMORY_FULL:
        return failure.size > 0
    return failure.kind is FailureKind.TOO_LARGE


def unwrap_result(result: CommandResult) -> bytes | CommandError | ApplyFailed | QueryNotSupported | CallTimeout:
    """Convert a result from the wire to the bytes, or the exception, that the user gets."""
    if isinstance(result, bytes):
        return result
    if isinstance(result, CommandErrorResult):
        return QueueEmpty(result.text) if result.text == QueueEmpty.TEXT else CommandError(result.text)
    if isinstance(result, DeclaredErrorResult):
        rejection = CommandError(result.text)
        rejection.encoded_error = (result.name, result.arguments)
        return rejection
    assert isinstance(result, ApplyFailedResult)
    if result.exception == QueryNotSupported.__name__:
        return QueryNotSupported(result.text)
    if result.exception == INTERRUPTED:
        return CallTimeout(result.text)
    text = f"{result.exception}: {result.text}" if result.text else result.exception
    return ApplyFailed(text, exception=result.exception)
