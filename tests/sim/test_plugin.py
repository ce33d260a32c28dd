"""The pytest fixture `simulation` is available in every project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parent.parent.parent

TEST = """
from tests.sim.specimens import Forgetful, Transfers
from octopii.machines import CounterStateMachine

def test_right(simulation):
    reports = simulation(CounterStateMachine, workload=Transfers, profile="calm", seeds=2, seconds=1.0)
    seeds = [report.seed for report in reports]
    assert seeds == [0, 1], seeds

def test_wrong(simulation):
    simulation(Forgetful, workload=Transfers, profile="crashes")
"""


def test_a_user_s_test_gets_the_fixture(tmp_path: Path) -> None:
    """A correct state machine passes, a wrong one fails with a report, and `--sim-seed` runs one seed."""
    (tmp_path / "test_mine.py").write_text(TEST)

    def run(*arguments: str) -> str:
        ran = subprocess.run(
            [
                sys.executable,
                "-m",
                "pytest",
                "-q",
                "--assert=plain",
                "-p",
                "no:randomly",
                "-p",
                "no:cacheprovider",
                *arguments,
            ],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
        )
        return ran.stdout

    text = run()
    assert "1 failed, 1 passed" in text
    assert "to repeat this run: octopii sim --profile crashes --seed" in text
    assert "AssertionError: [5]" in run("-k", "right", "--sim-seed", "5")
