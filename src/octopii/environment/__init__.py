"""What a state machine of this package shares with the node or the test that runs it, apart from the time.

Each `Clock` carries one `Environment`, because the clock is the one object that reaches every state machine inside
composites and wrappers. It also keeps these fields off the base classes, where they could collide with users' names.
Users need nothing of this package.

    what                                            where                          lives as long as
    facts: where a command is, which rules hold,    the fields of `Environment`    the clock
    and what the host provides
    the effects of commands, besides results        effects.py                     the clock; the replica takes them
    what queries get and report                     query_run.py                   one work item of queries
    the options of a snapshot, restore or wake-up   call_options.py                that call
    the script of a schema that is running          scripts.py                     the clock
    the time and the seed of new scripts            scripts.py                     the restore that runs them
"""

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from octopii.environment.effects import CommandEffects
from octopii.environment.query_run import QueryRun
from octopii.environment.scripts import ScriptWatch
from octopii.version import CLUSTER_VERSION

__all__ = ["MAX_WAKEUP_SECONDS", "RUNNING", "SLOW_STATEMENTS", "Environment", "ReplicatedLocks"]

MAX_WAKEUP_SECONDS = 1e9
"""About 32 years. A wake-up that is further away is most likely a date, which counts from 1970."""


class ReplicatedLocks(Protocol):
    """The locks of the built-in store, for the state machines of this package. All replicas get the same results."""

    def holder(self, kind: str, name: str) -> str:
        """Return what the holder of a lock calls itself; empty if the lock is free."""
        ...

    def is_held_by(self, kind: str, name: str, lease: int) -> bool:
        """Whether the attempt with this lease holds the lock."""
        ...

    def end_leases(self, leases: list[int]) -> object:
        """End the leases of attempts, and so release their locks. Only a command may do this."""
        ...


@dataclass(slots=True, eq=False)
class Environment:
    """The defaults are those of a state machine outside a cluster. Only the thread that applies commands writes."""

    # Where the running command is, and which rules apply to it. `ClockDriver` moves these fields along the log.
    is_replicated: bool = False
    """Whether a replica runs the state machine. From then on, only commands may change the state."""
    apply_thread: int = 0
    """The thread on which a node runs the state machine; 0 without such a node, as in a simulation or an export."""
    cluster_id: bytes = b""
    secret: bytes = field(default=b"", repr=False)
    """The key of the commands' random seeds; empty until the log has one."""
    position: int = 0
    """The position of the running command in its entry, from 0."""
    active_version: int = 0
    """The active version of the commands; 0 outside a cluster."""
    cluster_version: int = CLUSTER_VERSION
    transactional: dict[tuple[str, str], bool] | None = None
    """By class, whether `transactional=True` is in effect; None means as declared. It is replaced, never changed."""
    has_lost_clock: bool = False
    """Whether a `restore` has dropped this clock, and an older cluster version forbids giving it back yet."""

    # What the host provides.
    locks: ReplicatedLocks | None = None
    create_scratch_dir: Callable[[], str] | None = None
    is_disk_low: Callable[[], bool] = bool
    """Whether the node is short of disk space. That differs between members, so no result may depend on it."""
    on_snapshot_step: Callable[[], None] = lambda: None
    """Tells the node of the progress of a restore, or of a snapshot that has no chunk yet. Any thread may call it."""
    skipped_seconds: Callable[[], float] = float
    """By how much `LocalCluster.advance` has put the date ahead of the wall clock. Nothing else sets this."""
    on_warning: Callable[[str], None] | None = None

    call_options: dict[object, Any] = field(default_factory=dict)
    """The values that are given for the running call. Only `CallOption` uses this."""

    # The ways back to the replica.
    effects: CommandEffects = field(default_factory=CommandEffects)
    query_run: QueryRun | None = None
    """None unless a replica is running queries."""
    scripts: ScriptWatch = field(default_factory=ScriptWatch)

    def warn(self, text: str) -> None:
        """Let the node log a warning, each text once. Does nothing outside a cluster."""
        if self.on_warning is not None:
            self.on_warning(text)

    def check_wakeup(self, wakeup: float | None, monotonic: float) -> None:
        """Warn if a result of `next_wakeup` seems to be on the wrong clock."""
        if wakeup and monotonic + MAX_WAKEUP_SECONDS < wakeup < math.inf:
            self.warn(
                "next_wakeup() returned a time that is decades away, so compact() will run late: "
                "return a time of clock.monotonic(), not of clock.now()"
            )


class _Running(threading.local):  # a context variable would slow down every typed command
    clock: Any = None


RUNNING: Final = _Running()
"""Has the `Clock` of the replica that is running commands or queries on this thread."""


class _SlowStatements(threading.local):
    report: Callable[[str, float], None] | None = None
    """Gets the text of a slow SQL statement, without values, and its seconds. It must not block."""


SLOW_STATEMENTS: Final = _SlowStatements()
"""A real node sets `report` on each of its threads that runs statements. In a simulation, the time has no effect."""
