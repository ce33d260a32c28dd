"""Whether the archive of an empty node has the data of a cluster.

If it has, the nodes have probably lost their volumes. An empty cluster would then tell its callers that their data does
not exist, and accept writes beside it. So the node takes no part in creating an empty cluster. It still joins a running
or a restored cluster, and never waits for the archive to do so.

A first start must not depend on the store. If the store keeps failing, or hangs, the node goes on without its
result. It keeps asking while it is empty, so a later result counts too.
"""

import enum
import shlex
from collections.abc import Callable
from typing import Protocol

from octopii.replica.core.local_node import LocalNode

RETRY_SECONDS = 5.0
"""Seconds for which an empty node waits although its archive fails. The first calls of a new cluster outlast that with
their default timeout."""

WAIT_SECONDS = 40.0
"""Seconds that it waits for a first reply. That may be slow, and a bucket fails by itself after 30 s without one."""


class Attempts(Protocol):
    """Runs one task at a time, and pauses after a failure. The archive's `Lane` does that, in a higher layer."""

    error: Exception | None

    @property
    def is_free(self) -> bool:
        """Whether a task may start."""
        ...

    def start(self, task: Callable[[], bool], on_success: Callable[[bool], None]) -> None:
        """Start a task."""
        ...


class Finding(enum.Enum):
    """What the node knows about its archive."""

    PENDING = enum.auto()
    UNREADABLE = enum.auto()
    """The store has given no result in time."""
    EMPTY = enum.auto()
    HAS_DATA = enum.auto()


class ArchiveCheck:
    """Asks the archive of one empty node; see the module's docstring."""

    def __init__(
        self,
        node: LocalNode,
        location: str,
        has_data: Callable[[], bool],
        attempts: Attempts,
        on_change: Callable[[], None],
    ) -> None:
        """`has_data` asks the store at `location`, and blocks. `on_change` is called with each new finding."""
        self._node = node
        self._location = location
        self._has_data = has_data
        self._attempts = attempts
        self._on_change = on_change
        self._started = node.clock.now
        self._finding = Finding.PENDING

    def tick(self) -> None:
        """Ask the store until it gives a result, and end the wait when its time is over."""
        if self._finding in (Finding.EMPTY, Finding.HAS_DATA):
            return
        if self._attempts.is_free:
            self._attempts.start(self._has_data, self._on_result)
        # While this process was stopped, the store had no chance to reply, so that time does not count.
        is_late = self._node.clock.running_since(self._started) >= self._patience
        if is_late and self._finding is Finding.PENDING:
            self._node.logger.warning(
                "could not read the archive %s (%s), so it may create an empty cluster. If that archive has data that "
                "you need, stop all nodes, move their data directories away, and run octopii serve --restore",
                self._location, self._failure,
            )  # fmt: skip
            self._set_finding(Finding.UNREADABLE)

    def _on_result(self, has_data: bool) -> None:
        self._set_finding(Finding.HAS_DATA if has_data else Finding.EMPTY)

    def _set_finding(self, finding: Finding) -> None:
        self._finding = finding
        self._on_change()

    @property
    def _patience(self) -> float:
        return WAIT_SECONDS if self._attempts.error is None else RETRY_SECONDS

    @property
    def _failure(self) -> str:
        return str(self._attempts.error or "no reply yet")

    @property
    def prohibition(self) -> str:
        """Why the archive rules out an empty cluster at the moment, and what to do; empty if it does not."""
        if self._finding is Finding.PENDING:
            return (
                f"it waits up to {self._patience:g} s to learn whether the archive {self._location} has the data of a "
                f"cluster ({self._failure})"
            )
        if self._finding is Finding.HAS_DATA:
            return (
                f"the archive {self._location} has the data of a cluster, so it creates no empty one. Start the "
                "members that have data, or restore the archive with octopii serve --restore "
                f"{shlex.quote(self._location)} (see docs/backups.md). To begin without data, give all nodes another "
                "prefix or directory as --archive (archive when embedded)"
            )
        return ""
