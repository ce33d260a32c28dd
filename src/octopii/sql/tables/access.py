"""Who is using the tables of an object at the moment. That decides which way a statement of `self.db` takes."""

import enum
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import get_ident
from typing import Final

from octopii.machine_api.outbox import ACTIVE
from octopii.sql.tables.database import Tables
from octopii.sql.tables.transaction import CommandTransaction
from octopii.state_machine import environment_of
from octopii.typed.leniency import is_creating
from octopii.typed.method import is_in_query
from octopii.typed.tracking.state import TrackedState
from octopii.typed.version1.state import Version1State


class Mode(enum.Enum):
    """The situation in which a statement is run."""

    COMMAND = enum.auto()
    """A command or compaction of this object. The statement is part of its transaction."""
    QUERY_IN_COMMAND = enum.auto()
    """A query that such a command has called. The statement may only read, and sees the command's rows."""
    QUERY = enum.auto()
    """Any other query, or a method such as `next_wakeup`. The statement reads what is committed."""
    REPLICATED_QUERY = enum.auto()
    """The same, but the rows go into the command of another class, or into a digest, so members must get equal ones."""
    PLAIN_OBJECT = enum.auto()
    """A test uses `db` outside a cluster, and outside any method. The statement becomes a command of its own."""
    FORBIDDEN = enum.auto()
    """`__init__`, a migration or a cached property, none of which has a place in the log."""
    OTHER_THREAD = enum.auto()
    """The statement would run between those of a command, on a connection that is not made for two threads."""
    VERSION_1 = enum.auto()
    """A command of cluster version 1, whose fields could not be undone together with its rows."""


# Each statement compares with these, and a global name is cheaper to read than a member of an enum.
COMMAND: Final = Mode.COMMAND
QUERY: Final = Mode.QUERY

REFUSALS: Final = {
    Mode.FORBIDDEN: "a cached_property, __init__ and migrations cannot use db: write a property, a script or a command",
    Mode.OTHER_THREAD: (
        "db can be used only on the thread that runs commands and queries: call a query through the node, or use "
        "octopii.sql.connect"
    ),
    Mode.VERSION_1: "a command can use db only after all members have been upgraded from Octopii 1.0",
}
"""The modes without a way to the tables. A command may store such a text, so it is replicated state."""


@dataclass(slots=True)
class Access:
    """The tables of one object, and what is using them."""

    tables: Tables
    transaction: CommandTransaction | None = None
    """That of the running command."""
    command_thread: int = 0
    """The thread of that command. A plain object has no apply thread."""
    is_forbidden: bool = False
    """Whether a migration or a cached property is running."""
    rows_only_class: type | None = None
    """The class of `self` in concurrent queries; None if there are no such queries."""

    def mode(self, tracker: TrackedState | Version1State) -> Mode:
        """Return the mode of a statement that is run here and now. `tracker` is that of the object's fields."""
        if self.is_forbidden or is_creating():
            return Mode.FORBIDDEN
        if self.transaction is not None:
            if self.command_thread != get_ident():
                return Mode.OTHER_THREAD
            return Mode.QUERY_IN_COMMAND if is_in_query() else COMMAND

        environment = environment_of(self.tables.clock)
        if environment.apply_thread and environment.apply_thread != get_ident():
            return Mode.OTHER_THREAD
        if tracker.is_version_1 and tracker.is_running:  # such a command has begun no transaction
            return Mode.VERSION_1
        if not environment.is_replicated and not is_in_query():
            return Mode.PLAIN_OBJECT
        return QUERY if ACTIVE.outbox is None else Mode.REPLICATED_QUERY

    @contextmanager
    def forbidden(self) -> Iterator[None]:
        """Refuse statements within the block."""
        was_forbidden = self.is_forbidden
        self.is_forbidden = True
        try:
            yield
        finally:
            self.is_forbidden = was_forbidden

    def require_no_command(self) -> None:
        """Raise `RuntimeError` within a command, whose transaction a snapshot or a client's statement would end."""
        if self.transaction is not None:
            raise RuntimeError("a command can reach the tables only through self.db")
