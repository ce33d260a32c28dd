"""The source of each release, from the history of this clone."""

import subprocess
from pathlib import Path

COMMITS = {"0.1": "79d0913", "1.0": "739aa14", "1.1": "a854e58", "1.2": "a5ac11b1"}


def unpack_source(release, directory):
    """Put the package `octopii` of a release into a directory."""
    archive = subprocess.check_output(["git", "archive", f"{COMMITS[release]}:src"], cwd=Path(__file__).parents[2])
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
