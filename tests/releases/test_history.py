"""Without the git history, tests and commands that need it name the cause and the remedy."""

import os
import subprocess

import pytest

from tests.releases import commits, last_release, write_data
from tests.releases.commits import LAST_RELEASE, MissingHistory, check_history
from tests.releases.history import require_history
from tests.support.mixed_releases import unpack

OUTCOMES = (pytest.skip.Exception, pytest.fail.Exception)
"""Tests catch both, because a skip that escaped would hide their failure."""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty directory in place of the project."""
    directory = tmp_path / "project"
    directory.mkdir()
    monkeypatch.setattr(commits, "ROOT", directory)
    return directory


@pytest.fixture
def shallow_clone(request, tmp_path, monkeypatch):
    """The project is a clone that lacks the first of two commits, which is the last release."""
    require_history(LAST_RELEASE)
    project = request.getfixturevalue("project")
    origin = tmp_path / "origin"
    git(tmp_path, "init", origin)
    git(origin, "commit", "--allow-empty", "--message=Release")
    monkeypatch.setitem(commits.COMMITS, LAST_RELEASE, git(origin, "rev-parse", "HEAD"))
    git(origin, "commit", "--allow-empty", "--message=Continue")
    git(tmp_path, "clone", "--depth=1", origin.as_uri(), project)
    return project


def git(directory, *arguments):
    """Run git without the user's settings, and return its output."""
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.check_output(command, cwd=directory, env={"PATH": os.environ["PATH"]}, text=True).strip()


@pytest.mark.parametrize(
    ("ci", "expected"), [("", pytest.skip.Exception), ("false", pytest.skip.Exception), ("true", pytest.fail.Exception)]
)
def test_an_upgrade_test_without_history_skips_except_in_ci(project, monkeypatch, ci, expected):
    """The skip and the failure both name the cause and the remedy."""
    monkeypatch.setenv("CI", ci)
    with pytest.raises(OUTCOMES, match=r"has no \.git; get the project with `git clone`") as outcome:
        unpack(LAST_RELEASE, project)
    assert outcome.type is expected


def test_a_host_without_git_is_told_to_install_it(project, monkeypatch):
    """The clone itself may be complete."""
    (project / ".git").mkdir()
    monkeypatch.setenv("PATH", str(project))
    with pytest.raises(MissingHistory, match="git is not in PATH; install git"):
        check_history(LAST_RELEASE)


@pytest.mark.integration
def test_a_shallow_clone_is_told_a_command_that_helps(shallow_clone):
    """After that command, git can read the release."""
    with pytest.raises(MissingHistory, match="is shallow; run `git fetch --unshallow`"):
        check_history(LAST_RELEASE)
    git(shallow_clone, "fetch", "--unshallow")
    check_history(LAST_RELEASE)


@pytest.mark.integration
def test_a_clone_with_another_history_is_told_which_commit_it_lacks(shallow_clone):
    """Git would refuse the remedy for a shallow clone there."""
    git(shallow_clone, "fetch", "--unshallow")
    with pytest.raises(MissingHistory, match=f"lacks commit {commits.COMMITS['1.0']}; fetch it"):
        check_history("1.0")


@pytest.mark.integration
def test_a_clone_that_git_cannot_read_gets_the_error_of_git(shallow_clone):
    """It is not mistaken for a clone that lacks a commit."""
    (shallow_clone / ".git/config").write_text("[")
    with pytest.raises(MissingHistory, match=r"git says .*\.git/config"):
        check_history(LAST_RELEASE)


def test_write_data_without_history_exits_before_it_writes(project, monkeypatch):
    """A directory with half of the data would be in the way of the next attempt."""
    monkeypatch.setattr(write_data, "__file__", str(project / "write_data.py"))
    (project / "data").mkdir()
    with pytest.raises(SystemExit, match=r"has no \.git; get the project"):
        write_data.write_all()
    assert not list((project / "data").iterdir())


def test_last_release_without_history_exits_with_an_error(project):
    """A run without any test must not count as passed, even outside CI."""
    with pytest.raises(SystemExit, match=r"has no \.git; get the project"):
        last_release.main([])


@pytest.mark.integration
def test_last_release_refuses_a_shallow_clone_that_has_only_that_release(shallow_clone, monkeypatch):
    """The tests of that release start nodes of earlier releases."""
    monkeypatch.setitem(commits.COMMITS, LAST_RELEASE, git(shallow_clone, "rev-parse", "HEAD"))
    with pytest.raises(SystemExit, match="is shallow"):
        last_release.main([])
