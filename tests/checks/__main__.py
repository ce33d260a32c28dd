"""The program behind `.ci/run`, `make release-check` and `make shards`. It needs only the standard library."""

import argparse
import fnmatch
import os
import signal
import sys
import time

from tests.checks import records
from tests.checks.shards import NEED_ROOT, SHARDS
from tests.checks.steps import StepRunner, format_duration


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
    names = _select(patterns) or _release_shards()
    print(f"== {len(names)} of {len(SHARDS)} shards: {' '.join(names)}")
    print(f"== those that have not passed take about {_minutes_left(names)} minutes on two slow cores")
    began = time.monotonic()
    summary = []
    left = list(names)
    try:
        for name in names:
            has_passed, report = _run_shard(name)
            print(f"\n== {report}", flush=True)
            summary.append(report)
            if has_passed:
                left.remove(name)
    finally:  # also after Ctrl-C
        print(f"\n== summary after {format_duration(time.monotonic() - began)}", *summary, sep="\n")
        if left:
            print(f'these shards have not passed: make release-check SHARDS="{" ".join(left)}"')
    return not left


def _run_shard(name: str) -> tuple[bool, str]:
    """Return whether the shard has passed, now or earlier, and its part of the summary."""
    shard = SHARDS[name]
    inputs = records.hash_inputs(shard, records.hash_files())
    if records.passed_with(name) == inputs:
        return True, f"{name}: passed earlier with the same files; to run it again, delete {records.RECORDS / name}"
    if name in NEED_ROOT and os.geteuid() != 0:
        return False, f"{name}: FAILED: it needs root; run it as root in a container or a virtual machine"

    records.forget(name)
    runner = StepRunner(may_skip=shard.may_skip, may_repeat=shard.may_repeat)
    results = [runner.run(command) for command in shard.commands]
    has_passed = all(result.has_passed for result in results)
    duration = format_duration(sum(result.seconds for result in results))
    heading = f"{name}: {'passed' if has_passed else 'FAILED'} in {duration}, expected {shard.minutes}:00"
    report = "\n".join([heading, *map(str, results)])
    if has_passed:
        records.remember(name, inputs, report)
    return has_passed, report


def list_shards(patterns: list[str]) -> bool:
    """Print each shard with its expected duration, and whether it has passed."""
    hashes = records.hash_files()
    for name in _select(patterns) or SHARDS:
        shard = SHARDS[name]
        states = {None: "not passed yet", records.hash_inputs(shard, hashes): "passed"}
        state = states.get(records.passed_with(name), "passed before the last change")
        print(f"{name:18}{'nightly' if shard.is_nightly else 'release'}{shard.minutes:4} min  {state}")
    release = _release_shards()
    total = sum(SHARDS[name].minutes for name in release)
    left = _minutes_left(release)
    print(f"== the release check takes about {total} minutes on two slow cores, of which {left} are left")
    return True


def _select(patterns: list[str]) -> list[str]:
    """Return the shards that match any of these patterns."""
    names = []
    for pattern in " ".join(patterns).replace(",", " ").split():
        found = fnmatch.filter(SHARDS, pattern)
        if not found:
            sys.exit(f"there is no shard {pattern!r}; the shards are: {' '.join(SHARDS)}")
        names += found
    return list(dict.fromkeys(names))


def _release_shards() -> list[str]:
    return [name for name, shard in SHARDS.items() if not shard.is_nightly]


def _minutes_left(names: list[str]) -> int:
    hashes = records.hash_files()
    due = [name for name in names if records.passed_with(name) != records.hash_inputs(SHARDS[name], hashes)]
    return sum(SHARDS[name].minutes for name in due)


def main() -> None:
    """Run one action, and exit with 1 if a step has failed."""
    actions = {"gate": run_gate, "release": run_shards, "list": list_shards}
    parser = argparse.ArgumentParser(prog="python -m tests.checks", description=__doc__)
    parser.add_argument("action", choices=actions)
    parser.add_argument("words", nargs="*", help="the commands of the gate, or names and patterns of shards")
    options = parser.parse_args()
    # Python ignores this signal, and would print a traceback when a reader such as `head` stops early.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        sys.exit(not actions[options.action](options.words))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
