"""Which failures a step repeats, with a real make and a real pytest."""

import sys

import pytest

from tests.checks.steps import MAX_REPEATS, StepRunner
from tests.checks.tidy import ROOT

pytestmark = pytest.mark.integration

MAKEFILE = f"""
run := "{sys.executable}" -m pytest -q --disable-plugin-autoload -p xdist -n 0 $(ARGS)
integration: ; $(run) -p tests.checks.plugin --reports=$(REPORTS)
test: ; $(run)
"""

PRELUDE = """
import asyncio, atexit, os, pathlib, subprocess
import pytest
from octopii import CallTimeout
from tests.support.waiting import SlowStart, wait_until

def is_first_run(name):
    with open("runs", "a") as runs:
        print(name, file=runs)
    return pathlib.Path("runs").read_text().split().count(name) == 1

def time_out_after_a_wrong_value():
    try:
        assert 1 == 2
    finally:
        raise CallTimeout('no reply')
"""
TIMEOUT = "raise CallTimeout('no reply')"
WITH_WORKER = "make integration ARGS='-n 1 --dist loadgroup'"


@pytest.fixture
def write_tests(tmp_path, monkeypatch):
    """Write one test for each statement, which it executes only in its first run. Returns the file of the runs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "Makefile").write_text(MAKEFILE)

    def write(*statements, later="pass", mark="filterwarnings('default')"):
        tests = [
            f"@pytest.mark.{mark}\ndef test_{number}():\n    if is_first_run('{number}'): {first}\n    else: {later}\n"
            for number, first in enumerate(statements)
        ]
        (tmp_path / "test_it.py").write_text("\n".join([PRELUDE, *tests]))
        return tmp_path / "runs"

    return write


def test_timeouts_are_repeated_once_and_alone(write_tests):
    """The result names both outcomes of each test."""
    runs = write_tests(
        "wait_until(bool, seconds=0, error=SlowStart)",
        "subprocess.run(['sleep', '60'], timeout=0.01)",
        TIMEOUT,
        "pass",
    )
    result = StepRunner().run("make integration")
    assert result.has_passed
    assert runs.read_text().split() == list("0123012")
    assert result.remarks == [f"timed out, then passed alone: test_it.py::test_{number}" for number in range(3)]


def test_timeout_of_a_worker_is_repeated(write_tests):
    """A group changes the node id of the test there."""
    write_tests(TIMEOUT, mark="xdist_group('mounts')")
    assert StepRunner().run(WITH_WORKER).has_passed


def test_second_timeout_fails_the_step(write_tests):
    """There is no third run."""
    runs = write_tests(TIMEOUT, later=TIMEOUT)
    result = StepRunner().run("make integration")
    assert not result.has_passed
    assert "timed out, then FAILED alone" in str(result)
    assert runs.read_text().split() == ["0", "0"]


@pytest.mark.parametrize(
    ("statement", "command"),
    [
        ("assert 1 == 2", "make integration"),
        ("asyncio.run(asyncio.wait_for(asyncio.Event().wait(), 0))", "make integration"),
        ("time_out_after_a_wrong_value()", "make integration"),
        ("os._exit(1)", "make integration"),
        ("os._exit(1)", WITH_WORKER),
        ("wait_until(lambda: 1 == 2, seconds=0)", "make integration"),
        ("atexit.register(os._exit, 139)", "make integration"),
        ("pass", "make test"),
    ],
)
def test_other_failures_are_never_repeated(write_tests, statement, command):
    """These are wrong values, crashes, and anything in `make test`. A timeout beside them changes nothing."""
    runs = write_tests(TIMEOUT, statement)
    result = StepRunner().run(command)
    assert not result.has_passed
    assert "alone" not in str(result)
    assert runs.read_text().split()[:2] == ["0", "1"]


def test_timeout_of_a_slow_test_is_final(write_tests):
    """As in `make test`, there is no repeat."""
    runs = write_tests(TIMEOUT, mark="slow")
    assert not StepRunner().run("make integration").has_passed
    assert runs.read_text().split() == ["0"]


@pytest.mark.parametrize(("mark", "passes"), [("slow", False), ("integration", True)])
def test_longer_time_limit_of_the_gate_is_only_for_integration_tests(write_tests, tmp_path, mark, passes):
    """A slow test keeps the limit of `make test`."""
    runs = write_tests("asyncio.run(asyncio.sleep(2))", mark=mark)
    (tmp_path / "tests").mkdir()  # the gate has no other folder
    (tmp_path / "test_it.py").rename(tmp_path / "tests/test_it.py")
    result = StepRunner().run("make integration ARGS='--part=gate -p timeout -o timeout=1 --timeout=240'")
    assert result.has_passed == passes
    assert runs.read_text().split() == ["0"]


def test_timeout_is_final_where_it_can_hide_a_loss(write_tests):
    """After a power cut, nodes with corrupt data never become ready."""
    write_tests(TIMEOUT)
    result = StepRunner(may_repeat=False).run("make integration")
    assert not result.has_passed
    assert result.remarks == ["timed out, and not repeated: test_it.py::test_0"]


def test_repeats_are_limited_over_all_steps(write_tests):
    """After one repeat, a step with three timeouts fails."""
    runner = StepRunner()
    runs = write_tests(TIMEOUT)
    assert runner.run("make integration").has_passed
    runs.unlink()
    write_tests(*[TIMEOUT] * MAX_REPEATS)
    assert not runner.run("make integration").has_passed
    assert len(runs.read_text().split()) == MAX_REPEATS


@pytest.mark.parametrize("may_skip", [False, True])
def test_skipped_test_fails_a_step_that_needs_all(write_tests, may_skip):
    """So a shard that lacks root is not recorded as passed."""
    write_tests("pytest.skip('needs root')")
    assert StepRunner(may_skip=may_skip).run("make integration").has_passed is may_skip
