"""Whether the archive of an empty node has the data of a cluster.

If it has, the nodes have probably lost their volumes. An empty cluster would then tell its callers that their data does
not exist, and accept writes beside it. So the node takes no part in creating an empty cluster. It still joins a running
or a restored cluster, and never waits for the archive to do so.

The node also waits while the store fails or hangs, however long that takes. The disaster that has taken the volumes may
well have taken the way to the archive too, and only the store can tell that from a first start.
"""

import enum
import shlex
from collections.abc import Callable
from typing import Protocol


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
    """The store has failed, and is asked again."""
    EMPTY = enum.auto()
    HAS_DATA = enum.auto()


class ArchiveCheck:
    """Asks the archive of one empty node; see the module's docstring."""

    def __init__(
        self, location: str, has_data: Callable[[], bool], attempts: Attempts, on_change: Callable[[], None]
    ) -> None:
        """`has_data` asks the store at `location`, and blocks. `on_change` is called with each new finding."""
        self._location = location
        self._has_data = has_data
        self._attempts = attempts
        self._on_change = on_change
        self._finding = Finding.PENDING

    def tick(self) -> None:
        """Ask the store until it gives a result."""
        if self._finding in (Finding.EMPTY, Finding.HAS_DATA):
            return
        if self._finding is Finding.PENDING and self._attempts.error is not None:
            # A store may take long to fail. The node has then logged that it waits, but not yet the cause.
            self._set_finding(Finding.UNREADABLE)
        if self._attempts.is_free:
            self._attempts.start(self._has_data, self._on_result)

    def _on_result(self, has_data: bool) -> None:
        self._set_finding(Finding.HAS_DATA if has_data else Finding.EMPTY)

    def _set_finding(self, finding: Finding) -> None:
        self._finding = finding
        self._on_change()

    @property
    def prohibition(self) -> str:
        """Why the archive rules out an empty cluster at the moment, and what to do; empty if it does not."""
        if self._finding is Finding.EMPTY:
            return ""
        if self._finding is Finding.HAS_DATA:
            return (
                f"the archive {self._location} has the data of a cluster, so it creates no empty one. Start the "
                "members that have data, or restore the archive with octopii serve --restore "
                f"{shlex.quote(self._location)} (see docs/backups.md). To begin without data, give all nodes another "
                "prefix or directory as --archive (archive when embedded)"
            )
        return (
            f"it waits to learn whether the archive {self._location} has the data of a cluster: "
            f"{self._attempts.error or 'no reply yet; check the way to it'}"
        )
