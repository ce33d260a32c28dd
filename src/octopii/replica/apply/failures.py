"""The reasons for which the apply thread stops its replica."""

from octopii.environment.scripts import ScriptError
from octopii.errors import CallTimeout, CommandError
from octopii.program import is_failed_check, is_input_error
from octopii.replica.apply.state_machine_errors import exception_text
from octopii.replica.apply.work import FailureCause, LocalFailure
from octopii.state_machine import StateMachine, unwrap


def local_failure(index: int, error: BaseException, skip_entries: frozenset[int]) -> LocalFailure:
    """Return why a replica stops at an error for which `is_local_error` holds."""
    reason = f"{type(error).__name__}: {exception_text(error)}"
    if isinstance(error, CallTimeout):
        reason += (
            " (a command must not use a client, because a call to its own cluster waits for that command; in place of "
            "client.enqueue(task, ...), write task.enqueue(...))"
        )
    elif is_input_error(error):
        reason += (
            " (such an error is a result only where transactional=True is in effect; in other classes, check the "
            "input or catch the error, and raise CommandError)"
        )
    return LocalFailure(index, reason, skip_entries=skip_entries, exception=type(error).__name__)


def describe_restore_error(error: BaseException) -> str:
    """Say what a restore has raised, with advice if the user's code may have taken its argument for bytes."""
    if isinstance(error, ScriptError):  # a class with tables has no `restore` of its own to correct
        return exception_text(error)
    text = f"restore() raised {type(error).__name__}: {exception_text(error)}"
    if isinstance(error, TypeError) or (isinstance(error, AttributeError) and isinstance(error.obj, memoryview)):
        text += " (restore() and migrate() get a memoryview; if your code needs bytes, change it to use bytes(data))"
    return text


def migrated_failure(index: int, error: BaseException | None) -> LocalFailure | None:
    """Return why a replica has to stop at this exception from an entry of 0.1; None if it is a result.

    The log does not say whether 0.1 applied the command. If a check of Octopii rejects it now, a write may be lost.
    """
    while error is not None:
        if is_failed_check(error):
            reason = f"Octopii 0.1 may have applied a command that is rejected now: {exception_text(error)}"
            return LocalFailure(index, reason, FailureCause.MIGRATED, exception=type(error).__name__)
        error = error.__context__  # the command may have caught it, and raised its own
    return None


def version_failure(index: int, needed: int, own: int) -> LocalFailure:
    """Return why a replica stops at a version of the commands that its program lacks."""
    text = (
        f"the cluster uses version {needed} of the state machine's commands from this entry on, but this program has "
        f"version {own}"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def cluster_version_failure(index: int, needed: int, own: int) -> LocalFailure:
    """Return why a replica stops at a cluster version that its release lacks."""
    text = (
        f"the cluster uses version {needed} of Octopii's formats from this entry on, but this program has version {own}"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def keyword_failure(index: int, name: str) -> LocalFailure:
    """Return why a replica stops if the log has activated `transactional=True` for a class that lacks it here."""
    text = (
        f"the commands of {name} are transactions from this entry on, but this program has no class with "
        "transactional=True in its place; the keyword cannot be removed, so a class that was Replicated needs it too"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def missing_command_failure(index: int, state_machine: StateMachine, error: CommandError) -> LocalFailure:
    """Return why a replica stops at a command that its leader had, and its own program lacks."""
    name = type(unwrap(state_machine)).__name__
    reason = f"the other members apply a command that {name} lacks on this node: {error}"
    return LocalFailure(index, reason, FailureCause.COMMAND, exception=type(error).__name__)
