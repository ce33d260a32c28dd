"""What a node tells the state machines of this package about one snapshot, or one restore."""

import enum
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from octopii.environment.call_options import CallOption
from octopii.environment.scripts import Moment, ScriptRun

MAY_CHANGE_CODE: Final = CallOption("octopii.may_change_code", bool)
"""Whether other code may restore the snapshot that is being taken, as after a deploy.

Read it in `snapshot` itself. The function of a frozen snapshot runs later, on another thread, and does not get it.
"""


class NewScripts(enum.Enum):
    """Which of the scripts that its snapshot lacks a class with tables runs. The others are then *due*."""

    ALL = enum.auto()
    AHEAD = enum.auto()
    """Only those that take long and change no row, because the class is going to follow a pre-copy."""
    NONE = enum.auto()
    """For the replay of a pre-copy. Nobody waits for that, and it could not fall back on a later snapshot."""


class Rebuild(enum.Enum):
    """Which of its partial indexes, and those on expressions, a database rebuilds (`sql/engine/rebuild.py`)."""

    NOTHING = enum.auto()
    FOR_OTHER_SQLITE = enum.auto()
    """All of them, if another SQLite has taken the snapshot."""
    FOR_OTHER_PROGRAM = enum.auto()
    """In addition, those that call one of the `sql_functions`, because its code or its packages may have changed."""


@dataclass(slots=True, eq=False, kw_only=True)
class RestoreOptions:
    """The options of one restore, and what it has found. The defaults are those of a restore outside a node."""

    # The checks of typed state. They protect the data, so they hold even in a part that has not been given the clock.
    is_before_switch: bool = False
    """Whether the state is being loaded for a program that is not active yet, so that a migration may be refused."""
    is_strict_deploy: bool = False
    """Whether that is so, and the cluster version gives the strict checks to `transactional=True`.

    Each typed class decides this by its own clock, for the time in which it loads its fields.
    """
    is_same_code: bool = False
    """Whether a node restores a snapshot of its own code. An error could then keep a whole cluster from restarting.

    Code whose source cannot be read counts as the same, unless the program has another name.
    """
    needs_enum_choice: bool = False
    """Whether a migration without `enums` is refused. If not, it may have run on this snapshot before, with names."""

    # What new scripts get. That decides their rows, so it too holds in a part that has not been given the clock.
    is_of_replica: bool = False
    """Whether a node or an export restores the state. Otherwise scripts get the time of the object's own clock."""
    moment: Moment | None = None
    """None if members may know of different ones. A script then runs as it did in release 1.8, without a clock."""

    # How a standby loads the state.
    is_ahead: bool = False
    """Whether other members serve meanwhile, so that sparing the disk beats speed."""
    will_restore_again: bool = False
    """Whether a typed class should prepare to reuse the records of this snapshot."""
    skips_stored_commands: bool = False
    """Whether the snapshot is of another program, so that commands in it must not run."""
    new_scripts: NewScripts = NewScripts.ALL
    rebuild: Rebuild = Rebuild.FOR_OTHER_SQLITE

    has_stored_commands: bool = False
    """Set by a state machine that has found commands in the snapshot, in place of their effect."""
    has_due_scripts: bool = False
    """Set by a class with tables that has left scripts for `ClassDatabase.run_due_scripts`."""
    script_runs: list[ScriptRun] = field(default_factory=list)
    index_warnings: dict[str, str] = field(default_factory=dict)
    """By the path of a database, the warning about its indexes that have lost UNIQUE. The replica owns this dictionary,
    and a database keeps its own item up to date after the restore."""

    @property
    def may_refuse_scripts(self) -> bool:
        """Whether a deploy can still stop for what its new scripts do, and release 1.8 cannot have accepted them."""
        return self.is_before_switch and self.moment is not None and self.moment.follows_version_10


RESTORE: Final = CallOption("octopii.restore", RestoreOptions)

RESTORED_PART: Final = ContextVar("octopii.restored_part", default="")
"""The place of the part that a composite is restoring, such as "outer:inner:". Its scripts get their own numbers."""
