"""The output of every scenario file is correct: states, logs and messages, line by line."""

from pathlib import Path

import pytest

from tests.raft import harness_scenario
from tests.raft.harness_scenario import replay, scenario_files
from tests.support.scenarios import REWRITE, parse, render


@pytest.mark.slow_variants
@pytest.mark.parametrize("path", scenario_files(), ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    """The core gives the same output as in the file."""
    difference = replay(path, rewrite=REWRITE)
    assert REWRITE or not difference, f"\n{difference}"


def test_there_are_scenarios() -> None:
    """The directory has files, so the test above checks something."""
    assert len(scenario_files()) >= 40


def test_a_changed_transcript_fails(tmp_path: Path) -> None:
    """Wrong and missing lines are reported."""
    source = scenario_files()[0].read_text(encoding="utf-8")
    lines = source.splitlines()
    place = next(number for number, line in enumerate(lines) if line and line[0] not in "#>!-")
    changed = tmp_path / "changed.txt"
    changed.write_text("\n".join([*lines[:place], lines[place] + "?", *lines[place + 1 :], ""]), encoding="utf-8")
    assert lines[place] + "?" in replay(changed)
    changed.write_text("\n".join([*lines[:place], *lines[place + 1 :], ""]), encoding="utf-8")
    assert "+" + lines[place] in replay(changed)


def test_rewriting_is_stable(tmp_path: Path) -> None:
    """Rewriting corrects a changed file, and a second time changes nothing."""
    original = scenario_files()[0].read_text(encoding="utf-8")
    corrupt = tmp_path / "scenario.txt"
    blocks = parse(original)
    for block in blocks:
        if block.command is not None:
            block.lines = []
    corrupt.write_text(render(blocks), encoding="utf-8")
    assert harness_scenario.replay(corrupt, rewrite=True)
    assert corrupt.read_text(encoding="utf-8") == original
    assert not harness_scenario.replay(corrupt, rewrite=True)
