"""`ScriptWatch`: lets a node name, time and end the scripts of a class with tables, which may run for minutes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple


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
