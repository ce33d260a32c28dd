"""Scenario files: a transcript of commands and of what they led to, run again and compared line by line.

    # What the scenario shows, with its source.                    comments, kept

    > cluster 1 2 3                                                a command
    1: follower, term 0                                            what it led to, up to the next blank line
    2: follower, term 0

    > campaign 1
    ...

A `!` instead of `>` runs a command whose output is of no interest: nothing follows it.

Each directory of scenarios has its own commands, which the `harness_scenario.py` beside it runs.

With `OCTOPII_REWRITE_SCENARIOS=1`, the tests write what happens now into the files. A transcript is right only once a
person has read it against the paper or the manual: read the diff.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

REWRITE = os.environ.get("OCTOPII_REWRITE_SCENARIOS") == "1"

Execute = Callable[[str], list[str]]
"""Runs one command, and returns the lines of its output."""


@dataclass(slots=True)
class Block:
    """Comment lines, or one command with its output."""

    lines: list[str] = field(default_factory=list)
    command: str | None = None
    quiet: bool = False

    def text(self) -> str:
        """The block as in the file."""
        if self.command is None:
            return "\n".join(self.lines)
        return "\n".join([f"{'!' if self.quiet else '>'} {self.command}", *self.lines])


def parse(source: str) -> list[Block]:
    """Split a file into blocks. Several commands without output may be in one paragraph."""
    blocks: list[Block] = []
    for paragraph in source.strip().split("\n\n"):
        lines = paragraph.strip("\n").split("\n")
        if lines[0].startswith(">"):
            blocks.append(Block(lines[1:], lines[0][1:].strip()))
        elif lines[0].startswith("!"):
            for line in lines:
                if not line.startswith("!"):
                    raise ValueError(f"output after a quiet command: {line!r}")
                blocks.append(Block([], line[1:].strip(), quiet=True))
        else:
            stray = [line for line in lines if not line.startswith("#")]
            if stray:
                raise ValueError(f"neither comment nor command: {stray[0]!r}")
            blocks.append(Block(lines))
    return blocks


def run(blocks: list[Block], execute: Execute) -> list[Block]:
    """Run the commands, and return the blocks with the new output."""
    done: list[Block] = []
    for block in blocks:
        if block.command is None:
            done.append(block)
            continue
        lines = execute(block.command)
        output = [] if block.quiet else (lines or ["-"])
        done.append(Block(output, block.command, block.quiet))
    return done


def render(blocks: list[Block]) -> str:
    """Return a file with these blocks."""
    parts: list[str] = []
    for before, block in zip([None, *blocks], blocks):
        if before is not None:
            parts.append("\n" if before.quiet and block.quiet else "\n\n")
        parts.append(block.text())
    return "".join(parts) + "\n"


def replay(path: Path, execute: Execute, *, rewrite: bool = False) -> str:
    """Run a scenario file, and return the difference to its output, or ""."""
    expected = path.read_text(encoding="utf-8")
    actual = render(run(parse(expected), execute))
    if rewrite and actual != expected:
        path.write_text(actual, encoding="utf-8")
    difference = difflib.unified_diff(
        expected.splitlines(), actual.splitlines(), f"{path.name} (file)", f"{path.name} (this run)", lineterm=""
    )
    return "\n".join(difference)
