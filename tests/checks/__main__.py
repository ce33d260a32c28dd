"""The program behind `.ci/run`, `make release-check` and `make shards`. It needs only the standard library."""

import argparse
import fnmatch
import hashlib
import os
import signal
import sys

from tests.checks.shards import NEED_ROOT, SHARDS
from tests.checks.steps import StepRunner, format_duration
from tests.tidy import ROOT, project_files

RECORDS = ROOT / "build" / "release-check"
"""Has a file for each shard that has passed: the hash of its inputs, and then the results of its steps."""


def run_gate(commands: list[str]) -> bool:
    """Run all steps, also after a failure, and return whether all have passed."""
    runner = StepRunner()
    results = [runner.run(command) for command in commands]
    has_passed = all(result.has_passed for result in results)
    total = format_duration(sum(result.seconds for result in results))
    print(f"\n== the gate has {'passed' if has_passed else 'FAILED'} in {total}", *results, sep="\n")
    return has_passed


def run_shards(patterns: list[str]) -> bool:
    """Run the shards that have not passed with the present files, and return whether all have passed now."""
    names = _select(patterns)
    print(f"== {len(names)} of {len(SHARDS)} shards: {' '.join(names)}")
    summary = []
    left = list(names)
    try:
        for name in names:
            has_passed, report = _run_shard(name)
            summary.append(f"{name}:\n{report}")
            if has_passed:
                left.remove(name)
    finally:  # also after Ctrl-C
        print("\n== summary", *summary, sep="\n")
        if left:
            print(f'these shards have not passed: make release-check SHARDS="{" ".join(left)}"')
    return not left


def _run_shard(name: str) -> tuple[bool, str]:
    """Return whether the shard has passed, now or earlier, and its part of the summary."""
    shard = SHARDS[name]
    record = RECORDS / name
    inputs = _hash_inputs()
    if _passed_with(name) == inputs:
        return True, f"passed earlier with the same files; to run it again, delete {record}"
    if name in NEED_ROOT and os.geteuid() != 0:
        return False, "FAILED: it needs root; run it as root in a container or a virtual machine"

    record.unlink(missing_ok=True)
    runner = StepRunner(may_skip=shard.may_skip, may_repeat=shard.may_repeat)
    results = [runner.run(command) for command in shard.commands]
    report = "\n".join(map(str, results))
    has_passed = all(result.has_passed for result in results)
    if has_passed:
        RECORDS.mkdir(parents=True, exist_ok=True)
        record.write_text(f"{inputs}\n{report}\n")
    return has_passed, report


def list_shards(patterns: list[str]) -> bool:
    """Print the name of each shard, and whether it has passed."""
    states = {None: "not passed yet", _hash_inputs(): "passed"}
    for name in _select(patterns):
        print(f"{name:18}{states.get(_passed_with(name), 'passed before the last change')}")
    return True


def _select(patterns: list[str]) -> list[str]:
    """Return the shards that match any of these patterns, or all shards if there is no pattern."""
    names = []
    for pattern in " ".join(patterns).replace(",", " ").split() or ["*"]:
        found = fnmatch.filter(SHARDS, pattern)
        if not found:
            sys.exit(f"there is no shard {pattern!r}; the shards are: {' '.join(SHARDS)}")
        names += found
    return list(dict.fromkeys(names))


def _passed_with(name: str) -> str | None:
    """Return the hash of the inputs with which a shard has passed."""
    record = RECORDS / name
    return record.read_text().partition("\n")[0] if record.exists() else None


def _hash_inputs() -> str:
    digests = [(path, hashlib.sha256((ROOT / path).read_bytes()).hexdigest()) for path in project_files()]
    choices = [os.environ.get(name) for name in ("PYTHON", "SEED")]
    return hashlib.sha256(repr([digests, choices]).encode()).hexdigest()


def main() -> None:
    """Run one action, and exit with 1 if a step has failed."""
    actions = {"gate": run_gate, "release": run_shards, "list": list_shards}
    parser = argparse.ArgumentParser(prog="python -m tests.checks", description=__doc__)
    parser.add_argument("action", choices=actions)
    parser.add_argument("words", nargs="*", help="the commands of the gate, or names and patterns of shards")
    options = parser.parse_args()
    try:
        sys.exit(not actions[options.action](options.words))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
