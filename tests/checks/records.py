"""Remembers which shards have passed, and with which files."""

import fnmatch
import hashlib
import os

from tests.checks.shards import Shard
from tests.checks.tidy import ROOT, project_files

RECORDS = ROOT / "build" / "release-check"
"""Has a file for each shard that has passed: the hash of its inputs, and then the results of its steps."""


def hash_files(folder: str = "") -> dict[str, str]:
    """Return the hash of each file of the project, or of each file in one folder."""
    paths = [path for path in project_files() if path.startswith(folder)]
    return {path: hashlib.sha256((ROOT / path).read_bytes()).hexdigest() for path in paths}


def is_input(path: str, shard: Shard) -> bool:
    """Whether a file can change the result of a shard. Only Markdown that the shard does not read cannot."""
    return not path.endswith(".md") or any(fnmatch.fnmatch(path, pattern) for pattern in shard.pages)


def hash_inputs(shard: Shard, hashes: dict[str, str]) -> str:
    """Return a hash of all that decides the result of a shard, given the result of `hash_files`."""
    files = [(path, digest) for path, digest in hashes.items() if is_input(path, shard)]
    choices = [os.environ.get(name) for name in ("PYTHON", "SEED")]
    return hashlib.sha256(repr([files, choices]).encode()).hexdigest()


def passed_with(name: str) -> str | None:
    """Return the hash of the inputs with which a shard has passed."""
    record = RECORDS / name
    return record.read_text().partition("\n")[0] if record.exists() else None


def remember(name: str, inputs: str, report: str) -> None:
    """Record that a shard has passed."""
    RECORDS.mkdir(parents=True, exist_ok=True)
    (RECORDS / name).write_text(f"{inputs}\n{report}\n")


def forget(name: str) -> None:
    """Delete the record of a shard, if there is one."""
    (RECORDS / name).unlink(missing_ok=True)
