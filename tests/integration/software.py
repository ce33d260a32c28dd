"""The programs of others that the integration tests use, each from Debian or from conda-forge.

`python -m tests.integration.software PROGRAM...` installs those that are missing, and fails if it may not.
With `all`, as in `make integration`, it installs what it can. A test whose program is still missing is skipped.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = {
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "chromium": "chromium",
    "curl": "curl",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "nginx": "nginx",
    "openssl": "openssl",
    "pgrep": "procps",
    "sqlite3": "sqlite3",
    "systemd-analyze": "systemd",
    "bwrap": "bubblewrap",
    "ip": "iproute2",
    "initdb": "postgresql",
}
"""Debian package of each program."""

CONDA_PACKAGES = {
    "actionlint": "actionlint",
    "docker-compose": "docker-compose",
    "etcd": "etcd",
    "helm": "kubernetes-helm",
    "kube-apiserver": "kubernetes-server=1.34",
    "kube-controller-manager": "kubernetes-server=1.34",
    "kube-scheduler": "kubernetes-server=1.34",
    "kubectl": "kubernetes-client=1.34",
    "weed": "seaweedfs",
}
"""Package on conda-forge of each program that Debian lacks, or has in too old a version."""

CONDA_PREFIX = Path(sys.prefix) / "conda"
"""Where these are installed: in the virtual environment, so that `make clean` removes them."""


def find(program: str) -> str | None:
    """Return the path of a program, or None if it is missing."""
    # Debian keeps these off a user's PATH.
    servers = os.pathsep.join(["/usr/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))])
    return (
        shutil.which(program, path=CONDA_PREFIX / "bin") or shutil.which(program) or shutil.which(program, path=servers)
    )


def require(program: str) -> str:
    """Return the path of a program; skip the test if it is missing."""
    path = find(program)
    if path is None and program in CONDA_PACKAGES:
        pytest.skip(f"{program} is missing: put it on PATH, or install micromamba and run make integration")
    if path is None:
        pytest.skip(f"{program} is missing: install the Debian package {PACKAGES[program]}")
    return path


def install_missing_from_conda(programs: list[str]) -> None:
    """Install the missing packages with micromamba; without it, say what is missing."""
    missing = [program for program in programs if find(program) is None]
    if not missing:
        return
    if shutil.which("micromamba") is None:
        print(f"some tests cannot run: install micromamba, or put {', '.join(missing)} on PATH", file=sys.stderr)
        return
    action = "install" if (CONDA_PREFIX / "conda-meta").exists() else "create"
    options = ["--quiet", "--yes", "--prefix", str(CONDA_PREFIX), "--override-channels", "--channel", "conda-forge"]
    subprocess.run(["micromamba", action, *options, *sorted({CONDA_PACKAGES[each] for each in missing})], check=True)


def install_missing(programs: list[str]) -> None:
    """Install the missing packages as root on Debian; otherwise say what is missing."""
    missing = sorted({PACKAGES[program] for program in programs if find(program) is None})
    if not missing:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        print(f"some tests cannot run: install the Debian packages {' '.join(missing)}", file=sys.stderr)
        return
    quietly = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}  # start no services
    subprocess.run(["apt-get", "update", "-qq"], env=quietly, check=True)
    install = ["apt-get", "install", "-qq", "--yes", "--no-install-recommends", *missing]
    subprocess.run(install, env=quietly, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    wants_all = sys.argv[1:] == ["all"]
    wanted = [*PACKAGES, *CONDA_PACKAGES] if wants_all else sys.argv[1:]
    install_missing([program for program in wanted if program not in CONDA_PACKAGES])
    install_missing_from_conda([program for program in wanted if program in CONDA_PACKAGES])
    sys.exit(not wants_all and not all(map(find, wanted)))
