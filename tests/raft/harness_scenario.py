"""Runs the scenario files of Raft. `tests/support/scenarios.py` has their format, and `harness_commands` the commands.

`OCTOPII_REWRITE_SCENARIOS=1 pytest tests/raft/test_scenarios.py`, or `python -m tests.raft.harness_scenario FILE...`,
writes what happens now into the files.
"""

import sys
from pathlib import Path

from tests.raft.harness import Cluster
from tests.raft.harness_commands import execute
from tests.support import scenarios

SCENARIOS = Path(__file__).with_name("scenarios")


def replay(path: Path, *, rewrite: bool = False) -> str:
    """Run a scenario file with a new cluster, and return the difference to its output, or ""."""
    cluster = Cluster()

    def execute_and_trace(line: str) -> list[str]:
        cluster.trace = []
        execute(cluster, line)
        return cluster.trace

    return scenarios.replay(path, execute_and_trace, rewrite=rewrite)


def scenario_files() -> list[Path]:
    """Return all scenario files by name."""
    return sorted(SCENARIOS.glob("*.txt"))


def main(arguments: list[str]) -> None:
    """Rewrite some files, or all of them, and print the changes."""
    for path in [Path(argument) for argument in arguments] or scenario_files():
        print(replay(path, rewrite=True) or f"{path.name}: unchanged")


if __name__ == "__main__":
    main(sys.argv[1:])
