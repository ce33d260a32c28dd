"""Measures the working tree beside an earlier commit: `python -m bench --against COMMIT [ROW ...]`.

Both sides run today's benchmark, without the other systems. Only the package `octopii` differs. The speed of a shared
host drifts within seconds, so both processes exist at the same time, and take turns at each single measurement.
A benchmark that imports internal modules, such as `apply_loop`, runs only with commits that have them.
"""

import compileall
import contextlib
import dataclasses
import json
import os
import random
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from bench import measure
from bench.measure import Effort, Row

NOW = "now"

_ROOT = measure.WORK.parent.parent


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Yield a temporary copy of the directory `src` at a commit."""
    archive = subprocess.run(["git", "archive", commit, "src"], cwd=_ROOT, stdout=subprocess.PIPE, check=True).stdout
    with measure.scratch_directory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        yield Path(directory) / "src"


def rows(name: str, commit: str, effort: Effort) -> Iterator[Row]:
    """Yield a row for each figure of a benchmark, with the working tree and the commit as its contestants."""
    with checked_out(commit) as earlier, contextlib.ExitStack() as stack:
        sides = [stack.enter_context(_Side(name, source, effort)) for source in (_ROOT / "src", earlier)]
        # Strict alternation would let the same side go first in every round of an even number of contestants.
        running, order = sides, random.Random(0)
        while running:
            running = [side for side in order.sample(running, len(running)) if side.take_turn()]
        now, then = (side.rows() for side in sides)
    for ours, theirs in zip(now, then, strict=True):
        for contestant, figures in ours.figures.items():
            both = {NOW: figures, commit: theirs.figures[contestant]}
            yield dataclasses.replace(ours, title=f"{ours.title}: {contestant}", figures=both)


class _Side(contextlib.ExitStack):
    """A process that runs a benchmark. Its nodes, clients and workers inherit the path to the package."""

    def __init__(self, name: str, source: Path, effort: Effort) -> None:
        super().__init__()
        compileall.compile_dir(source, quiet=1)
        directory = Path(self.enter_context(measure.scratch_directory()))
        self._results, self._output = directory / "results.json", directory / "output"
        options = [f"--rounds={effort.rounds}", f"--share={effort.share}", "--no-peers", f"--json={self._results}"]
        self._turns, theirs = socket.socketpair()
        with theirs, self._output.open("wb") as output:
            self._process = self.enter_context(
                subprocess.Popen(
                    [sys.executable, "-m", "bench", *options, name],
                    cwd=_ROOT,
                    env=os.environ | {"PYTHONPATH": str(source), measure.TURNS_VARIABLE: str(theirs.fileno())},
                    stdout=output,
                    pass_fds=[theirs.fileno()],
                )
            )
        self.enter_context(self._turns)
        self._is_waiting = bool(self._turns.recv(1))

    def take_turn(self) -> bool:
        """Let it run until its next measurement; returns False at its end."""
        if self._is_waiting:
            self._turns.send(b".")
            self._is_waiting = bool(self._turns.recv(1))
        return self._is_waiting

    def rows(self) -> list[Row]:
        """What it has measured."""
        assert self._process.wait() == 0, self._output.read_text()
        return [Row(**row) for row in json.loads(self._results.read_text())["rows"]]
