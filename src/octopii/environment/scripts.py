"""What a node shares with the scripts of a class with tables.

It gives them a `Moment`. With its `ScriptWatch`, it names, times and ends them, because they may run for minutes.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from octopii.base.seeds import SECRET_BYTES, SQL_SEED_BITS, derive


class Moment(NamedTuple):
    """The time and the seed of new scripts. They come from the last command or compaction, which all members share."""

    time: float
    seed: int
    follows_version_10: bool
    """False for a restored backup of 1.8. The scripts may have run on it before, and have to give the same rows."""

    def for_script(self, name: str) -> "Moment":
        """Return this moment with a seed for SQL that belongs to one script, and says nothing about any other."""
        derived = derive(self.seed.to_bytes(SECRET_BYTES), name.encode())
        return self._replace(seed=int.from_bytes(derived) % (1 << SQL_SEED_BITS))


class RunningScript(NamedTuple):
    """`name` is a text such as "Shop.schema[2]". Any thread may call `stop`, after which the script fails."""

    name: str
    stop: Callable[[], None]


class ScriptRun(NamedTuple):
    """A script that a restore has run. `can_run_ahead` says that a pre-copy runs it while the old program serves."""

    name: str
    seconds: float
    can_run_ahead: bool


@dataclass(slots=True, eq=False)
class ScriptWatch:
    """The thread that applies commands sets `running`, and the node's thread reads it."""

    timer: Callable[[], float] = float
    running: RunningScript | None = None


class ScriptError(ValueError):
    """A script fails, or is not the one that has run. The text names it, and says what to do."""
