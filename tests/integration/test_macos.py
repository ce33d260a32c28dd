"""The code for macOS, forced on Linux by macos/sitecustomize.py."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's system calls")]

HERE = Path(__file__).parent
TESTS = ("tests/walrus", "tests/node/test_processes.py", "tests/node/test_snapshots.py", "tests/cli/test_snapshot.py")

WITHOUT_HOLES = """
import errno, fcntl, os, sys
from octopii.walrus.filesystem import RealFileSystem, is_copy_on_write

def refuse(*_):
    raise OSError(errno.ENOTSUP, "Operation not supported")

fcntl.fcntl, files = refuse, RealFileSystem()
file = files.open(sys.argv[1], create=True)
file.allocate(8192)
print(hasattr(os, "posix_fallocate"), is_copy_on_write(files, file.path), file.release(0, 4096))
"""


def python(*arguments):
    """Run Python as on macOS, and return its output."""
    environment = {**os.environ, "PYTHONPATH": str(HERE / "macos")}
    command = [sys.executable, *arguments]
    ran = subprocess.run(command, cwd=HERE.parents[1], env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def test_a_volume_without_holes_keeps_its_space(tmp_path):
    """It answers with ENOTSUP. This also shows that the branches are forced."""
    assert python("-c", WITHOUT_HOLES, tmp_path / "file") == "False True False\n"


@pytest.mark.xdist_group("processors")
def test_logs_and_restarts_work(tmp_path):
    """The tests of Walrus pass, and those that kill, restart and restore real nodes."""
    options = ["--assert=plain", "--randomly-seed=1", f"--basetemp={tmp_path}", "-n", "2", "-m", "not heavy"]
    assert " passed" in python("-m", "pytest", *options, *TESTS)
