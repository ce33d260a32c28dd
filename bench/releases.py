"""Measures the working tree beside an earlier commit: `python -m bench --against COMMIT [ROW ...]`.

Both sides run today's benchmark, without the other systems. Only the package `octopii` differs. Each round is a process
of its own, and the two sides take turns at going first.
"""

import compileall
import contextlib
import json
import os
import statistics
import subprocess
import sys
from collections import defaultdict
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
    figures: dict[tuple[int, str, str, int], dict[str, list[float]]] = defaultdict(lambda: {NOW: [], commit: []})
    with checked_out(commit) as earlier:
        sides = [(NOW, _ROOT / "src"), (commit, earlier)]
        for _, source in sides:
            compileall.compile_dir(source, quiet=1)
        for _ in range(effort.rounds):
            for side, source in sides:
                for position, row in enumerate(_one_round(name, source, effort)):
                    for contestant, values in row.figures.items():
                        key = position, f"{row.title}: {contestant}", row.unit, row.digits
                        figures[key][side].append(statistics.median(values))
            sides.reverse()
    for (_, title, unit, digits), by_side in figures.items():
        if all(by_side.values()):  # a benchmark may leave out what a commit lacks
            yield Row(title=title, unit=unit, digits=digits, figures=by_side)


def _one_round(name: str, source: Path, effort: Effort) -> list[Row]:
    """Run a benchmark once. Its nodes, clients and workers inherit the path to the package."""
    with measure.scratch_directory() as directory:
        results = Path(directory) / "results.json"
        options = ["--rounds=1", f"--share={effort.share}", "--no-peers", f"--json={results}"]
        ran = subprocess.run(
            [sys.executable, "-m", "bench", *options, name],
            cwd=_ROOT,
            env=os.environ | {"PYTHONPATH": str(source)},
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        assert ran.returncode == 0, f"{name} fails with {source}:\n{ran.stdout}"
        return [Row(**row) for row in json.loads(results.read_text())["rows"]]
