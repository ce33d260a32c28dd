"""The last release's tests run with the present source, and exactly the accepted failures may fail."""

import ast
import shutil

import pytest

from tests.releases.accepted_failures import ACCEPTED, AcceptedFailure, Reason
from tests.releases.commits import COMMITS, LAST_RELEASE, ROOT, unpack_without_source
from tests.releases.history import require_history
from tests.releases.last_release import (
    OPTIONS,
    PUBLIC_SELECTION,
    SELECTION,
    check_installation,
    find_files,
    follow_moves,
    run_tests,
)
from tests.releases.public_tests import find_public_tests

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
ACCEPTED.update(dict.fromkeys({node_ids!r}, AcceptedFailure(Reason.{reason}, "A module has moved.")))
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

PRELUDE = """
import octopii.walrus.reader as reader
from octopii import sql
from octopii.sim.filesystem import MemoryFileSystem
from octopii.walrus import Walrus
from octopii.walrus.format import SLOT_BYTES
from octopii.walrus.walrus import Walrus as Defined

SIZES = [SLOT_BYTES]

def forge():
    return forge() + SIZES

@pytest.fixture
def forged():
    return forge()

class Own:
    def get(self):
        return self._value
"""

MIXED_TESTS = """
import pytest

@pytest.mark.parametrize("number", [1])
def test_log(number):
    pass

def test_log_has_slots():
    from octopii.walrus.format import SLOT_BYTES
    assert SLOT_BYTES

@pytest.mark.integration
def test_process():
    pass
"""

ONLY_INTERNAL_TESTS = """
from octopii.a_module_that_has_moved import LIMIT

def test_limit():
    assert LIMIT
"""


@pytest.fixture(params=["alone", pytest.param("workers", marks=pytest.mark.integration)])
def run(request, tmp_path, capfd):
    """Runs a small release with some accepted failures, and returns the exit status and the output."""
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = --disable-plugin-autoload --assert=plain -ra\n")
    (tmp_path / "test_old.py").write_text(OLD_TESTS)
    (tmp_path / BROKEN).write_text("import a_module_that_has_moved")
    options = ["-p", "xdist", "-n", "1"] if request.param == "workers" else []

    def run(node_ids, *arguments, selection=("test_old.py", BROKEN), reason="USES_INTERNALS"):
        (tmp_path / "conftest.py").write_text(CONFTEST.format(node_ids=node_ids, reason=reason))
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
def test_a_break_covers_a_group_of_tests_and_files(run):
    """Some tests of a group may pass."""
    status, output = run(["test_old.py::*", "test_bro*"], reason="NAMED_BREAK")
    assert status == 0, output
    assert "1 skipped, 3 xfailed, 1 xpassed" in output


@pytest.mark.slow
def test_a_group_covers_no_other_test(run):
    status, output = run([f"{CHANGED_TOO}[*]", BROKEN], reason="NAMED_BREAK")
    assert status != 0
    assert "1 failed, 1 passed, 1 skipped, 2 xfailed" in output


@pytest.mark.slow
def test_a_group_without_a_failure_fails_the_run(run):
    status, output = run([*FAILURES, "test_old.py::test_sa*"], reason="NAMED_BREAK")
    assert status != 0
    assert "test_sa* has no test that fails" in output


@pytest.mark.slow
def test_only_a_break_can_have_a_group(run):
    status, output = run(["test_old.py::*", BROKEN])
    assert status != 0
    assert "which only a break can have" in output


def test_the_changelog_names_each_accepted_break():
    """The explanation is a quotation from what has changed since the last release."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    news = " ".join(changelog.partition(f"## [{LAST_RELEASE}.0]")[0].split())
    breaks = {each.explanation for each in ACCEPTED.values() if each.reason is Reason.NAMED_BREAK}
    assert [each for each in breaks if each not in news] == []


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
    """Only those of `Reason` count."""
    with pytest.raises(ValueError, match="needs a Reason and a sentence"):
        AcceptedFailure(reason, explanation)


def test_an_environment_with_another_source_is_refused(tmp_path):
    """The environment of another clone would test the source of that clone."""
    with pytest.raises(SystemExit, match="run `make install` in this clone"):
        check_installation(tmp_path, tmp_path / "src")


@pytest.fixture
def last_release(tmp_path):
    """The directory with the files of the last release."""
    for release in COMMITS:
        require_history(release)
    unpack_without_source(LAST_RELEASE, tmp_path)
    follow_moves(tmp_path)
    return tmp_path


@pytest.mark.integration
def test_the_old_tests_get_their_own_helpers_and_the_present_source(last_release, monkeypatch):
    """That holds in a worker and its child process, even if PYTHONPATH leads to the present tests."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (last_release / "tests/test_origins.py").write_text(ORIGINS.format(source=str(ROOT / "src")))
    assert run_tests(last_release, SELECTION, [*OPTIONS, "-n", "1", "tests/test_origins.py"], PUBLIC_SELECTION) == 0


@pytest.fixture
def small_release(tmp_path):
    """A release without tests, whose interface is `Walrus` and `octopii.sql`. It has the present table of shards."""
    files = {
        "pytest.ini": "[pytest]\naddopts = --disable-plugin-autoload --import-mode=importlib\nmarkers = integration\n",
        "conftest.py": CONFTEST.format(node_ids=[], reason="USES_INTERNALS"),
        "tests/releases/interfaces/1.0.0/python.txt": "octopii.walrus:Walrus(path)\noctopii.sql:connect()\n",
    }
    for file, text in files.items():
        write(tmp_path / file, text)
    (tmp_path / "tests/checks").mkdir()
    for file in ("tests/checks/shards.py", "tests/releases/commits.py"):
        shutil.copy(ROOT / file, tmp_path / file)
    return tmp_path


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def is_public(release, definition):
    write(release / "test_file.py", f"{PRELUDE}\n{definition}\n")
    return bool(find_public_tests(release, "test_file.py"))


@pytest.mark.parametrize(
    "definition",
    [
        pytest.param("def test_x(tmp_path): Walrus(tmp_path).close()", id="public name"),
        pytest.param("def test_x(): sql.connect()", id="public module"),
        pytest.param("def test_x(): Defined()", id="public name from its own module"),
        pytest.param("def test_x(): MemoryFileSystem()", id="tool"),
        pytest.param("def test_x(): Own().get()", id="private attribute of self"),
        pytest.param("def test_x(): Walrus.__name__", id="special attribute"),
        pytest.param("def test_x(caplog): caplog.set_level(10, 'octopii.walrus')", id="logger"),
        pytest.param("class TestX:\n    def test_x(self): Walrus()", id="class"),
    ],
)
def test_a_test_with_only_public_names_is_chosen(small_release, definition):
    """It does not matter that its file imports internals for other tests."""
    assert is_public(small_release, definition)


@pytest.mark.parametrize(
    "definition",
    [
        pytest.param("def test_x(): SLOT_BYTES", id="name"),
        pytest.param("def test_x(): reader.read()", id="module"),
        pytest.param("def test_x():\n    from octopii.cli import kv\n    kv.run()", id="local import"),
        pytest.param("def test_x(): Walrus()._log", id="private attribute"),
        pytest.param("def test_x(monkeypatch): monkeypatch.setattr('octopii.walrus.reader.LIMIT', 1)", id="patch"),
        pytest.param("def test_x(): forge()", id="helper"),
        pytest.param("def test_x(forged): pass", id="fixture"),
        pytest.param("@pytest.mark.parametrize('size', SIZES)\ndef test_x(size): pass", id="parameters"),
    ],
)
def test_a_test_that_uses_an_internal_name_is_left_out(small_release, definition):
    """That holds too if it reaches the name through other definitions of its file."""
    assert not is_public(small_release, definition)


def find_passed(release, capfd, public_selection, selection=()):
    """Run a release, which has to pass, and return the tests that have run."""
    status = run_tests(release, selection, ["-rp"], public_selection)
    output = "".join(capfd.readouterr())
    assert status == 0, output
    return {line.removeprefix("PASSED ") for line in output.splitlines() if line.startswith("PASSED ")}


@pytest.mark.slow
def test_a_run_has_only_the_public_tests_of_the_gate_and_of_the_command_line(small_release, capfd):
    """The integration tests of the recipes have another shard."""
    for file in ("cli/test_new.py", "cli/test_data_recipes.py", "walrus/test_new.py"):
        write(small_release / "tests" / file, MIXED_TESTS)
    assert find_passed(small_release, capfd, ["tests/cli/test_*.py", "tests/walrus/test_*.py"]) == {
        "tests/cli/test_data_recipes.py::test_log[1]",
        "tests/cli/test_new.py::test_log[1]",
        "tests/cli/test_new.py::test_process",
        "tests/walrus/test_new.py::test_log[1]",
        "tests/walrus/test_new.py::test_process",
    }


@pytest.mark.slow
def test_a_file_in_both_selections_keeps_all_its_tests(small_release, capfd):
    """The tests of workers in tests/cli are such files."""
    write(small_release / "tests/cli/test_worker_processes.py", MIXED_TESTS)
    assert len(find_passed(small_release, capfd, ["tests/cli/test_*.py"], ["tests/cli/test_worker*.py"])) == 3


@pytest.mark.slow
def test_a_file_without_a_public_test_is_not_imported(small_release, capfd):
    """So it needs no accepted failure when a module moves."""
    write(small_release / "tests/typed/test_mixed.py", MIXED_TESTS)
    write(small_release / "tests/typed/test_internals.py", ONLY_INTERNAL_TESTS)
    assert len(find_passed(small_release, capfd, ["tests/typed/test_*.py"])) == 2


def test_a_pattern_without_a_public_test_fails_the_run(small_release):
    """A folder that a release has renamed does not drop out unnoticed."""
    with pytest.raises(SystemExit, match=r"tests/gone/test_\*\.py matches no public test"):
        run_tests(small_release, [], [], ["tests/gone/test_*.py"])


@pytest.mark.integration
@pytest.mark.parametrize("pattern", PUBLIC_SELECTION)
def test_most_released_tests_of_each_area_count_as_public(last_release, pattern):
    """Otherwise the release has a new helper that most tests use, and `TOOLS` should name it."""
    files = find_files(last_release, pattern)
    statements = [each for file in files for each in ast.parse((last_release / file).read_text()).body]
    tests = [each for each in statements if getattr(each, "name", "").startswith("test_")]
    assert sum(len(find_public_tests(last_release, file)) for file in files) > len(tests) / 2
