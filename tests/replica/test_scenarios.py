"""The output of every scenario file of deploys and receipts is correct: entries, roles and results, line by line."""

from pathlib import Path

import pytest

from tests.replica.harness_scenario import replay, scenario_files
from tests.support.scenarios import REWRITE

each_scenario = pytest.mark.parametrize("path", scenario_files(), ids=lambda path: path.stem)


@each_scenario
def test_scenario(path: Path) -> None:
    """The replicas give the same output as in the file."""
    difference = replay(path, rewrite=REWRITE)
    assert REWRITE or not difference, f"\n{difference}"


@pytest.mark.slow
@pytest.mark.skipif(REWRITE, reason="the files are changing")
@each_scenario
def test_scenario_is_the_same_with_another_schedule(path: Path) -> None:
    """A transcript that shows the outcome of a race would change with unrelated code."""
    difference = replay(path, seed=2)
    assert not difference, f"\n{difference}"


def test_both_protocols_have_scenarios() -> None:
    """The directory has files, so the tests above check something."""
    assert {path.stem.partition("_")[0] for path in scenario_files()} == {"deploy", "receipt"}
