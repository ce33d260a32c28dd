"""Downloads the test suite of another project, and reads the outcomes of a run."""

import json
import os
import subprocess
import sys
import tarfile
from importlib import metadata

MIN_SHARE = 0.995


def download(package, directory):
    """Return the directory with the source distribution of an installed package."""
    version = metadata.version(package)
    options = ["--quiet", "--no-deps", f"--no-binary={package}", f"--dest={directory}"]
    subprocess.run([sys.executable, "-m", "pip", "download", *options, f"{package}=={version}"], check=True)
    (archive,) = directory.glob("*.tar.gz")
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # from Python 3.11.4 on
        for member in tar.getmembers():  # without that filter, root would give the files to their author's user id
            member.uid, member.gid, member.uname, member.gname = os.getuid(), os.getgid(), "", ""
        tar.extractall(directory)
    return directory / archive.name.removesuffix(".tar.gz")


def read_outcomes(results):
    """Return the names of the tests that have passed, and the errors of those that have failed."""
    outcomes = [json.loads(line) for line in results.read_text(encoding="utf-8").splitlines()]
    errors = {name: error for name, outcome, error in outcomes if outcome == "failed"}
    return {name for name, outcome, _ in outcomes if outcome == "passed"} - errors.keys(), errors
