"""The gate and the release check, with a small Makefile in place of the project's."""

import os
import re
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.checks import __main__ as checks
from tests.checks import records
from tests.checks.shards import Shard
from tests.checks.steps import StepResult, StepRunner


@pytest.fixture(autouse=True)
def runs(tmp_path, monkeypatch):
    """Return a function for the targets that have run. The target `two` fails until the file `repaired` exists."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "Makefile").write_text(
        "one three night: ; echo $@ $(ARGS) >> runs\ntwo: ; echo $@ >> runs; ls repaired\n"
    )
    files = ["source.py", "CHANGELOG.md", "manual.md"]
    for file in files:
        (tmp_path / file).touch()
    monkeypatch.setattr(records, "ROOT", tmp_path)
    monkeypatch.setattr(records, "RECORDS", tmp_path / "records")
    monkeypatch.setattr(records, "project_files", lambda: files)
    shards = {
        "one": Shard(("make one",), minutes=1),
        "two": Shard(("make two",), minutes=2),
        "three": Shard(("make three",), minutes=3, pages=("man*",)),
        "night": Shard(("make night",), minutes=40, is_nightly=True),
    }
    monkeypatch.setattr(checks, "SHARDS", shards)
    return lambda: (tmp_path / "runs").read_text().split()


def test_gate_continues_after_a_failed_step_and_then_fails(capsys):
    """Its summary has the result and the time of each step."""
    assert not checks.run_gate(["make two", "make three"])
    summary = [line.split() for line in capsys.readouterr().out.splitlines()[-2:]]
    assert [(words[0], words[-1]) for words in summary] == [("FAILED", "two"), ("passed", "three")]
    assert all(":" in words[1] for words in summary)


def test_release_check_resumes_with_the_shards_that_have_not_passed(runs, tmp_path):
    """A failure does not keep the later shards from running."""
    assert not checks.run_shards([""])
    (tmp_path / "repaired").touch()
    assert checks.run_shards([""])
    assert runs() == ["one", "two", "three", "two"]


def test_shard_runs_again_after_a_file_has_changed(runs, tmp_path, capsys):
    """Until then, the list says that its result is old."""
    assert checks.run_shards(["one"])
    (tmp_path / "source.py").write_text("changed")
    checks.list_shards(["one"])
    assert capsys.readouterr().out.splitlines()[-2].endswith("passed before the last change")
    assert checks.run_shards(["one"])
    assert runs() == ["one", "one"]


@pytest.mark.parametrize(("page", "repeated"), [("CHANGELOG.md", []), ("manual.md", ["three"])])
def test_shard_runs_again_only_for_markdown_that_it_reads(runs, tmp_path, page, repeated):
    """One of the two shards reads the manual, and neither reads the changelog."""
    assert checks.run_shards(["one three"])
    (tmp_path / page).write_text("changed")
    assert checks.run_shards(["one three"])
    assert runs() == ["one", "three", *repeated]


def test_nightly_shard_runs_only_if_it_is_chosen(runs):
    """The release check leaves it out."""
    checks.run_shards([""])
    assert "night" not in runs()
    assert checks.run_shards(["night"])
    assert "night" in runs()


def test_summary_has_the_duration_of_each_shard(capsys):
    """The expected duration stands beside it."""
    checks.run_shards(["two three"])
    summary = capsys.readouterr().out.partition("== summary")[2]
    found = re.findall(r"^(\w+): (\w+) in \d+:\d\d, expected (\S+)$", summary, re.MULTILINE)
    assert found == [("two", "FAILED", "2:00"), ("three", "passed", "3:00")]


def test_list_has_the_expected_durations(capsys):
    """Its total leaves out the nightly shards."""
    checks.run_shards(["one"])
    capsys.readouterr()
    checks.list_shards([""])
    *rows, total = capsys.readouterr().out.splitlines()
    assert [row.split()[:3] for row in rows[-2:]] == [["three", "release", "3"], ["night", "nightly", "40"]]
    assert re.findall(r"\d+", total) == ["6", "5"]


def test_list_prints_no_traceback_when_its_reader_has_gone(pytestconfig):
    """A reader such as `head` can close the pipe before the last line."""
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-S", "-m", "tests.checks", "list"]
    with open(writer, "wb") as output:
        ran = subprocess.run(command, cwd=pytestconfig.rootpath, stdout=output, stderr=subprocess.PIPE, check=False)
    assert ran.stderr == b""
    assert ran.returncode == -signal.SIGPIPE


def test_shards_are_chosen_by_name_or_pattern(runs):
    """A mistyped name stops the run before its first shard."""
    with pytest.raises(SystemExit, match="no shard 'tow'; the shards are: one two three"):
        checks.run_shards(["one tow"])
    assert checks.run_shards(["th*,one three"])
    assert runs() == ["three", "one"]


def test_shard_ignores_arguments_that_would_leave_out_tests(runs, monkeypatch):
    """They can come from the shell, or from an outer make."""
    monkeypatch.setenv("ARGS", "tests/raft")
    monkeypatch.setenv("MAKEFLAGS", " -- ARGS=tests/raft")
    assert checks.run_shards(["one"])
    assert runs() == ["one"]


def test_shard_that_needs_root_says_so_before_it_starts(runs, monkeypatch, capsys):
    """The other shards still run."""
    monkeypatch.setattr(checks, "NEED_ROOT", ("one",))
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert not checks.run_shards(["one three"])
    assert "it needs root" in capsys.readouterr().out
    assert runs() == ["three"]


def test_interrupted_run_names_the_shards_that_are_left(monkeypatch, capsys):
    """Ctrl-C ends the second shard here."""
    monkeypatch.setattr(StepRunner, "run", Mock(side_effect=[StepResult("make one", True), KeyboardInterrupt]))
    with pytest.raises(KeyboardInterrupt):
        checks.run_shards([""])
    assert capsys.readouterr().out.endswith('SHARDS="two three"\n')
