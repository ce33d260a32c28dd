"""The jobs that the running command has enqueued. They exist once the command has succeeded.

The code that applies commands makes its outbox the `ACTIVE` one of its thread. That is how `task.enqueue` finds it.
Jobs are one of the effects of a command; environment/effects.py lists them all, and says where each one goes.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from octopii.environment import Environment

T = TypeVar("T")


class Outbox:
    """Collects the jobs of one command. `environment` is that of its state machine."""

    commit_from: Callable[[int], None] | None = None
    """On a replica, makes the jobs from a position on at once, so that a later exception cannot drop them."""

    def __init__(self, environment: Environment) -> None:
        self.environment: Final = environment
        self.calls: Final[list[Any]] = []
        """The `TaskCall`s, until the owner has taken or dropped them."""
        self.rejections: int = 0
        """How often `add` has raised. A command that it raised in cannot be replayed without the cluster's jobs."""

    def add(self, call: Any) -> None:
        """Add a job. The outbox of a replica raises `CommandError` if the cluster cannot take it."""
        self.calls.append(call)

    def check(self, messages: Sequence[Any]) -> None:
        """Raise `CommandError` unless the cluster can take these `Enqueue` messages, besides the added jobs."""
        raise NotImplementedError("only the outbox of a replica has a table of jobs")

    def make(self, messages: Sequence[Any]) -> list[int]:
        """Make jobs that were checked, and return their ids. They stay even if the command fails afterwards."""
        raise NotImplementedError("only the outbox of a replica has a table of jobs")

    def discard(self, keep: int = 0) -> None:
        """Forget all jobs but the first ones."""
        del self.calls[keep:]


class _Active(threading.local):
    outbox: Outbox | None = None


ACTIVE: Final = _Active()


def is_in_effect(cluster_version: int) -> bool:
    """Whether the running command follows the rules of this version. Outside a command, the newest rules hold."""
    outbox = ACTIVE.outbox
    return outbox is None or outbox.environment.cluster_version >= cluster_version


def run_with_outbox(
    kept: list[Any], function: Callable[..., T], *arguments: Any, environment: Environment | None = None
) -> T:
    """Run a command outside a cluster, and add its jobs to `kept` if it succeeds."""
    if ACTIVE.outbox is not None:  # another command has called this one
        return function(*arguments)
    ACTIVE.outbox = outbox = Outbox(environment or Environment())
    try:
        result = function(*arguments)
    finally:
        ACTIVE.outbox = None
    kept += outbox.calls
    return result
