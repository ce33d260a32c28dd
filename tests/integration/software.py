"""The programs of others that the integration tests use, each from a Debian package.

`python -m tests.integration.software` installs the missing ones, if it may. `make integration` runs it first. A test
whose program is still missing is skipped.
"""

import os
import shutil
import subprocess
import sys

import pytest

PACKAGES = {
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "chromium": "chromium",
    "curl": "curl",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "pgrep": "procps",
}
"""Debian package of each program."""


def require(program: str) -> str:
    """Return the path of a program; skip the test if it is missing."""
    path = shutil.which(program)
    if path is None:
        pytest.skip(f"{program} is missing: install the Debian package {PACKAGES[program]}")
    return path


def install_missing() -> None:
    """Install the missing packages as root on Debian; otherwise say what is missing."""
    missing = sorted({package for program, package in PACKAGES.items() if shutil.which(program) is None})
    if not missing:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        print(f"some tests will be skipped: install the Debian packages {' '.join(missing)}", file=sys.stderr)
        return
    quietly = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}  # start no services
    subprocess.run(["apt-get", "update", "-qq"], env=quietly, check=True)
    install = ["apt-get", "install", "-qq", "--yes", "--no-install-recommends", *missing]
    subprocess.run(install, env=quietly, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    install_missing()
