"""The last release's tests run with the present source, and exactly the accepted failures may fail."""

import pytest

from tests.releases.accepted_failures import AcceptedFailure, Reason
from tests.releases.commits import COMMITS, LAST_RELEASE, ROOT, unpack_without_source
from tests.releases.history import require_history
from tests.releases.last_release import OPTIONS, SELECTION, check_installation, run_tests

OLD_TESTS = """
import pytest

def test_same():
    pass

def test_changed():
    assert False

@pytest.mark.parametrize("number", [1, 2])
def test_changed_too(number):
    assert False
"""

CONFTEST = """
from accepted_failures import ACCEPTED, AcceptedFailure, Reason

ACCEPTED.clear()
ACCEPTED.update(dict.fromkeys({node_ids!r}, AcceptedFailure(Reason.USES_INTERNALS, "A module has moved.")))
"""

CHANGED = "test_old.py::test_changed"
CHANGED_TOO = "test_old.py::test_changed_too"
BROKEN = "test_broken.py"
FAILURES = [CHANGED, CHANGED_TOO, BROKEN]

ORIGINS = """
import subprocess, sys
from pathlib import Path

import octopii, tests
from tests.releases.commits import unpack_source

def test_origins(tmp_path):
    command = [sys.executable, "-c", "import octopii; print(octopii.__file__, end='')"]
    assert Path(octopii.__file__).resolve().is_relative_to({source!r})
    assert subprocess.check_output(command, env={{}}, text=True) == octopii.__file__
    assert set(tests.__path__) == {{str(Path(__file__).parent)}}
    unpack_source("1.1", tmp_path)
"""


@pytest.fixture(params=["alone", pytest.param("workers", marks=pytest.mark.integration)])
def run(request, tmp_path, capfd):
    """Runs a small release with some accepted failures, and returns the exit status and the output."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --disable-plugin-autoload --assert=plain -ra\n")
    (tmp_path / "test_old.py").write_text(OLD_TESTS)
    (tmp_path / BROKEN).write_text("import a_module_that_has_moved")
    options = ["-p", "xdist", "-n", "1"] if request.param == "workers" else []

    def run(node_ids, *arguments, selection=("test_old.py", BROKEN)):
        (tmp_path / "conftest.py").write_text(CONFTEST.format(node_ids=node_ids))
        status = run_tests(tmp_path, selection, [*options, *arguments])
        return status, "".join(capfd.readouterr())

    return run


@pytest.mark.slow
def test_accepted_failures_let_the_run_pass(run):
    """The output has the reason for each of the three tests, and for the file that cannot be imported."""
    status, output = run(FAILURES)
    assert status == 0, output
    assert output.count("accepted, because the test uses internals: A module has moved.") == 4


@pytest.mark.slow
def test_failures_that_are_not_listed_fail_the_run(run):
    """An entry covers neither a longer name, nor another variant, nor another file."""
    status, output = run([CHANGED, f"{CHANGED_TOO}[1]"])
    assert status != 0
    assert "1 failed, 1 passed, 2 xfailed, 1 error" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node_id", "message"),
    [
        pytest.param("test_old.py::test_same", "XPASS(strict)", id="passes"),
        pytest.param("test_old.py", "test_old.py can be imported", id="imports"),
        pytest.param("test_old.py::test_gone", "test_gone does not exist", id="no-test"),
        pytest.param("test_gone.py", "test_gone.py is in none of the selected files", id="no-file"),
    ],
)
def test_a_stale_entry_fails_the_run(run, node_id, message):
    """The list cannot keep what passes, or what does not exist."""
    status, output = run([*FAILURES, node_id])
    assert status != 0
    assert message in output


@pytest.mark.slow
def test_a_run_of_one_test_does_not_miss_the_accepted_failures(run):
    """An entry is not stale because the arguments leave it out."""
    status, output = run(FAILURES, "test_old.py::test_same")
    assert status == 0, output
    assert " 1 passed in " in output


@pytest.mark.slow
def test_a_selected_path_that_does_not_exist_fails_the_run(run):
    """A file that a release has renamed does not drop out unnoticed."""
    status, output = run(FAILURES, selection=["test_*.py", "test_gone.py"])
    assert status != 0
    assert "test_gone.py matches no file" in output


@pytest.mark.parametrize(("reason", "explanation"), [("flaky", "It fails."), (Reason.HELD_WRONG_RESULT, "")])
def test_an_accepted_failure_needs_a_reason_and_a_sentence(reason, explanation):
    """There are only two reasons."""
    with pytest.raises(ValueError, match="needs a Reason and a sentence"):
        AcceptedFailure(reason, explanation)


def test_an_environment_with_another_source_is_refused(tmp_path):
    """The environment of another clone would test the source of that clone."""
    with pytest.raises(SystemExit, match="run `make install` in this clone"):
        check_installation(tmp_path, tmp_path / "src")


@pytest.mark.integration
def test_the_old_tests_get_their_own_helpers_and_the_present_source(tmp_path, monkeypatch):
    """That holds in a worker and its child process, even if PYTHONPATH leads to the present tests."""
    for release in COMMITS:
        require_history(release)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    unpack_without_source(LAST_RELEASE, tmp_path)
    (tmp_path / "tests/test_origins.py").write_text(ORIGINS.format(source=str(ROOT / "src")))
    assert run_tests(tmp_path, SELECTION, [*OPTIONS, "-n", "1", "tests/test_origins.py"]) == 0
