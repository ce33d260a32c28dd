"""Runs the steps of the gate or of a shard, and repeats the few tests that have only run out of time.

A step is a call of make. It gets a directory in the variable REPORTS. A target whose tests may be repeated passes that
on to `plugin.py`; `make test` does not.
"""

import json
import os
import shlex
import subprocess
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

MAX_REPEATS = 3
"""Tests that the gate, or one shard, may repeat. More timeouts than these are no accident."""

OUTCOMES_FILE = "outcomes.json"
REPEAT_FILE = "repeat"
"""If this file exists, the plugin runs only the test that it names."""

_NARROWING_VARIABLES = ("ARGS", "DJANGO_MARKS", "DJANGO_PYTHON", "MAKEFLAGS", "PYTEST_ADDOPTS", "PYTHONS")
"""With these, a step could pass without having run all of its tests."""


@dataclass
class Outcomes:
    """The tests of one run of pytest that have timed out, or were skipped."""

    timed_out: list[str] = field(default_factory=list)
    skipped: int = 0


@dataclass
class StepResult:
    """How a step has ended. Its text is its part of the summary."""

    command: str
    has_passed: bool
    seconds: float = 0.0
    remarks: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        line = f"{'passed' if self.has_passed else 'FAILED'}  {format_duration(self.seconds):>6}  {self.command}"
        return "\n".join([line, *(f"{'':16}{remark}" for remark in self.remarks)])


class StepRunner:
    """Runs steps that share one limit of repeats."""

    def __init__(self, *, may_skip: bool = True, may_repeat: bool = True) -> None:
        self._may_skip = may_skip
        self._repeats_left = MAX_REPEATS if may_repeat else 0

    def run(self, command: str) -> StepResult:
        """Run a step, with its output on the terminal."""
        print(f"\n== {command}", flush=True)
        began = time.monotonic()
        has_succeeded, outcomes = _make(command)
        result = StepResult(command, has_succeeded and not outcomes.timed_out)
        if has_succeeded and 0 < len(outcomes.timed_out) <= self._repeats_left:
            self._repeat(result, outcomes.timed_out)
        else:
            result.remarks += [f"timed out, and not repeated: {test}" for test in outcomes.timed_out]
        if outcomes.skipped and not self._may_skip:
            result.has_passed = False
            result.remarks.append(f"skipped tests: {outcomes.skipped}; the lines with SKIPPED say what they need")

        result.seconds = time.monotonic() - began
        print(result, flush=True)
        return result

    def _repeat(self, result: StepResult, tests: list[str]) -> None:
        self._repeats_left -= len(tests)
        result.has_passed = True
        for test in tests:
            print(f"\n== once more, alone: {test}", flush=True)
            has_succeeded, outcomes = _make(result.command, only=test)
            has_passed = has_succeeded and outcomes == Outcomes()
            result.has_passed &= has_passed
            result.remarks.append(f"timed out, then {'passed' if has_passed else 'FAILED'} alone: {test}")


def format_duration(seconds: float) -> str:
    """Return minutes and seconds, as in 3:07."""
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def _make(command: str, *, only: str = "") -> tuple[bool, Outcomes]:
    """Return whether a command has succeeded apart from timeouts, and what its tests have reported."""
    environment = {name: value for name, value in os.environ.items() if name not in _NARROWING_VARIABLES}
    with tempfile.TemporaryDirectory() as reports:
        if only:
            Path(reports, REPEAT_FILE).write_text(only)
        arguments = [*shlex.split(command), "--no-print-directory", f"REPORTS={reports}"]
        ran = subprocess.run(arguments, env=environment, check=False)
        file = Path(reports, OUTCOMES_FILE)
        outcomes = Outcomes(**json.loads(file.read_text())) if file.exists() else Outcomes()
    return ran.returncode == 0, outcomes
