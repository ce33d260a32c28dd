"""The demo of the log works, and would report a loss."""

import subprocess
import sys
from pathlib import Path

import pytest

from octopii.cli.demo import _load
from octopii.walrus import Walrus

OCTOPII = Path(sys.executable).with_name("octopii")
program = _load("kill_the_writer")


@pytest.mark.integration
def test_the_demo_ends_well(tmp_path: Path) -> None:
    """`octopii wal demo` kills a writer, finds all of its entries, and leaves nothing behind."""
    ran = subprocess.run(
        [OCTOPII, "wal", "demo", "--rounds", "2"],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        env={"TMPDIR": str(tmp_path), "PATH": ""},
    )
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.count("all there") == 2
    assert "No acknowledged entry was lost" in ran.stdout
    assert list(tmp_path.iterdir()) == []


def test_a_lost_entry_fails_the_demo(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """A missing acknowledged entry is counted and printed, and the demo fails."""

    def write_less(directory: str, _seconds: float, acknowledged: dict[str, int]) -> None:
        with Walrus(directory) as log:
            log.append_for_topic("orders", program.entry_data("orders", 0))
        acknowledged["orders"] = 3

    monkeypatch.setattr(program, "_run_writer", write_less)
    assert not program.run(rounds=1)
    assert "2 LOST" in capsys.readouterr().out


def test_a_wrong_entry_fails_the_demo(monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry with wrong contents ends the demo at once."""

    def write_wrong(directory: str, _seconds: float, acknowledged: dict[str, int]) -> None:
        with Walrus(directory) as log:
            log.append_for_topic("orders", program.entry_data("orders", 1))
        acknowledged["orders"] = 1

    monkeypatch.setattr(program, "_run_writer", write_wrong)
    with pytest.raises(RuntimeError, match="offset 0 is not what was written"):
        program.run(rounds=1)
