"""`CommandEffects`: what commands hand to their replica besides their results, because `apply` returns only bytes.

A state machine adds to `environment.effects`, and the replica takes from there. The readers are in `replica/apply/`:

    effect                  from                        to
    hashes of writes        typed/tracking/             `WriteDigests`, which turns them into digests
    the typed command       typed/machine.py            `CommandRunner._record`, to compare its result by its type
    hashes of rows          sql/                        `CommandRunner._record`, which compares them like a result
    commits of SQL          sql/                        the tape of a pre-copy
    a look at the locks     `locks_of`                  that tape, and also `IncrementalStateMachine`
    a followed clock        `Clock`                     `IncrementalStateMachine`
    advice for a replay     sql/                        `EntryRunner`, for the message of a halt
    jobs                    `Task.enqueue`              `CommandRunner._commit_jobs`; without a replica, `jobs` below

A job exists only if its command succeeds, and a task has no clock by which to find this object. So a job first waits in
the `Outbox` of the running command (machine_api/outbox.py).
"""

from dataclasses import dataclass, field
from typing import Any

RESULT_MARK = "()/"
"""Is part of those keys of the write tally that cover the results of a command, and not a field."""


@dataclass(slots=True, eq=False)
class CommandEffects:
    """All state machines that share a clock add to one such object."""

    # The write tally: typed and SQL state machines add up here what their commands write.
    fields: set[str] = field(default_factory=set)
    """The keys of the fields whose writes this program reports, each as "<name>/<fingerprint of its type>"."""
    result_keys: dict[object, str] = field(default_factory=dict)
    """For each typed command with a result, the key "<name>()/<fingerprint of its result type>"."""
    sums: dict[str, int] | None = None
    """By key, the sum of hash(state after) - hash(state before). None while the members do not compare writes."""
    methods: dict[int, object] = field(default_factory=dict)
    """By position in the entry, the typed command that has run there. It is only filled while there are `sums`."""
    changed_rows: int = 0
    """The sum of the hashes of the rows that SQL has changed in the running batch. It counts like a result."""

    # What it takes to repeat a command.
    commits: list[int | None] | None = None
    """While a pre-copy compares a command: the `RowChanges.ordered` of each SQL commit, or None if that lacks some.
    A hash of the counters of AUTOINCREMENT follows each commit of a class with tables."""
    transactions: list[tuple[object, bytes]] | None = None
    """At the same time: pairs of a database and the encoded statements that a typed command has committed to it."""
    lock_reads: int = 0
    """How often `locks_of` has returned the locks. Only the log can repeat a command that has used them."""
    followed_clock_reads: int = 0
    """How often a part without the replica's clock has read it. Only the log can repeat such a command, too."""
    replay_advice: str = ""
    """What to try first if the commands so far have not had the acknowledged effect; empty if nothing special."""

    # What commands leave behind if no replica runs them.
    jobs: list[Any] = field(default_factory=list)
    """The `TaskCall`s of those that have succeeded, for `octopii.testing.enqueued_jobs`."""
    conversion: str = ""
    """Which argument of a direct command its conversion has changed, until a replica has warned of it."""
