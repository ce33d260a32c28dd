"""Logs the slow SQL statements of a node, each with the method or the script that has run it."""

import asyncio
from collections.abc import Callable
from typing import Final

from octopii.base.log_text import one_line
from octopii.program import call_name
from octopii.replica.apply.applier import Applier
from octopii.replica.core.node_logger import INTERVAL_SECONDS, NodeLogger

_CLIENT: Final = "an SQL client"


class SlowStatementLog:
    """Create it on the node's thread. `from_thread(function, *arguments)` calls a function there."""

    def __init__(self, node_id: int, applier: Applier, from_thread: Callable[..., None]) -> None:
        self._applier = applier
        self._from_thread = from_thread
        self._loop = asyncio.get_running_loop()
        # Each text is a kind of line. In the node's own logger, many different texts would bury its warnings.
        self._logger = NodeLogger(node_id, self._loop.time)

    def report(self, text: str, seconds: float) -> None:
        """The apply thread calls this for a statement of whatever it is running."""
        self._from_thread(self._log, self._running_caller(), text, seconds)

    def report_background(self, method: str, text: str, seconds: float) -> None:
        """Another thread calls this for a statement of the `BackgroundQuery` with this `method`."""
        self._from_thread(self._log, _caller("query", method), text, seconds)

    def _running_caller(self) -> str:
        running = self._applier.running
        script = self._applier.state_machine.clock.octopii_environment.scripts.running
        if script is not None:  # this comes first, because the first call of a new cluster runs the scripts
            return f"the script {script.name}"
        if running.queries is not None:
            work, results = running.queries
            return _caller("query", call_name(work.commands[len(results)]))
        if running.command is not None:
            return _caller("command", call_name(running.command))
        return "the state machine"

    def _log(self, caller: str, text: str, seconds: float) -> None:
        line = "a statement of %s took %.1f s: %s"
        self._logger.info(line, caller, seconds, text, kind=f"{caller}: {text}", seconds=seconds)
        self._loop.call_later(INTERVAL_SECONDS + 1, self._logger.tick)  # for the count of the lines that are left out


def _caller(kind: str, method: str | None) -> str:
    return f"the {kind} {one_line(method)}()" if method else _CLIENT
