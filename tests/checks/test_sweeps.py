"""Sweeps share a budget, take their seeds from the source, and say how to repeat a failure."""

import re
import shlex
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.checks import records, sweeps
from tests.checks.tidy import ROOT

SWEEPS = """
import itertools
import pytest

@pytest.mark.parametrize("name", ["a b", "c"])
def test_failing(sweep, name):
    def check(seed):
        assert (name, seed) != ("a b", 103)
    sweep(check)

def test_minutes(sweep, monkeypatch):
    monkeypatch.setattr("tests.checks.sweeps.time", type("Clock", (), {"monotonic": itertools.count(step=60).__next__}))
    sweep(lambda seed: None)
"""


@pytest.fixture
def run_pytest(tmp_path, monkeypatch):
    """Return a function that runs `SWEEPS` with some arguments, and returns the output."""
    (tmp_path / "test_small.py").write_text(SWEEPS)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--disable-plugin-autoload",
        "-p",
        "timeout",
        "-p",
        "tests.checks.sweeps",
    ]
    return lambda *words: subprocess.run([*command, *words], cwd=tmp_path, capture_output=True, text=True).stdout


@pytest.mark.integration
def test_failed_sweep_prints_a_command_that_repeats_the_failure(run_pytest):
    """The command runs only that case and that seed."""
    output = run_pytest("-k", "failing and not [c]", "--first-seed=100", "--sweep-minutes=1")
    (arguments,) = set(re.findall(r"to repeat this: \S*pytest (.*)", output))
    assert shlex.split(arguments) == ["test_small.py::test_failing[a b]", "--first-seed=103"]
    assert "1 failed in" in run_pytest(*shlex.split(arguments))


@pytest.mark.integration
def test_sweep_ends_when_its_time_is_spent(run_pytest):
    """Each seed takes a minute on its clock. The output has the first seed and the number of runs."""
    output = run_pytest("-k", "minutes", "--sweep-minutes=7")
    assert f" runs from seed {sweeps.seed_of_source()} on: 7 " in output


@pytest.mark.integration
def test_sweep_may_outlast_the_time_limit_of_other_tests(run_pytest):
    """It runs for 0.6 s."""
    assert "1 passed" in run_pytest("-k", "failing and [c]", "--sweep-minutes=0.01", "--timeout=0.2")


@pytest.mark.parametrize(("cases", "workers", "seconds"), [(1, 2, 600), (10, 1, 60), (10, 2, 120)])
def test_budget_is_divided_between_the_sweeps(cases, workers, seconds):
    """Workers run beside each other, and other tests get no share."""
    items = [SimpleNamespace(fixturenames=names) for names in [["tmp_path"], *[["sweep"]] * cases]]
    config = SimpleNamespace(option=SimpleNamespace(sweep_minutes=10), workerinput={"workercount": workers})
    assert sweeps.seconds_per_sweep(SimpleNamespace(items=items, config=config)) == seconds


@pytest.mark.parametrize(("file", "is_same"), [("src/a.py", False), ("tests/a.py", True)])
def test_first_seed_changes_only_with_the_source(tmp_path, monkeypatch, file, is_same):
    """So a change to the tests does not make a failing seed go away."""
    files = ["src/a.py", "tests/a.py"]
    for each in files:
        (tmp_path / each).parent.mkdir()
        (tmp_path / each).touch()
    monkeypatch.setattr(records, "ROOT", tmp_path)
    monkeypatch.setattr(records, "project_files", lambda: files)
    before = sweeps.seed_of_source()
    (tmp_path / file).write_text("changed")
    assert (sweeps.seed_of_source() == before) == is_same
