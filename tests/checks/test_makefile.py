"""The Makefile recovers from an installation that has failed, and refuses costly mistakes."""

import subprocess
import sys
import venv

import pytest

from tests.checks.tidy import ROOT


@pytest.mark.integration
@pytest.mark.parametrize("is_active", [False, True])
def test_make_repairs_an_environment_without_pip(tmp_path, is_active):
    """Debian leaves one if python3-venv is missing. If it is active, its own Python is the one that make finds."""
    venv.create(tmp_path, symlinks=True)
    python = tmp_path / "bin/python"
    variables = [f"VENV={tmp_path}", f"PYTHON={python if is_active else sys.executable}"]
    assert " -m venv " in subprocess.check_output(["make", "--dry-run", "install", *variables], cwd=ROOT, text=True)
    subprocess.run(["make", tmp_path / "bin/pip", *variables], cwd=ROOT, check=True)
    assert str(tmp_path) in subprocess.check_output([python, "-m", "pip", "--version"], text=True)


@pytest.mark.parametrize("mistake", ["ARGS=orms", "SHARD=orms", "shards=orms", "orms"])
def test_release_check_refuses_a_shard_that_is_named_in_the_wrong_way(mistake):
    """It would run all shards, for hours."""
    command = ["make", "--dry-run", "release-check", mistake]
    assert "choose shards with SHARDS=" in subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stderr
